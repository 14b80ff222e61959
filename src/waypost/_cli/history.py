"""The ``waypost history`` command."""

from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import click
import msgspec

import waypost
from waypost._application.toml_text import calls_text
from waypost._cli import output
from waypost._cli.client_calls import client_command
from waypost._cli.options import parse_local_time
from waypost._client.registry import core_of
from waypost._net.host_port import join_host_port
from waypost._os.terminal import warn
from waypost._protocol.json_views import InstanceView
from waypost._protocol.native.diagnostics import (
    LIMIT_MAX,
    InstanceEvent,
    PastCallSettings,
    PastChanges,
    PastEvent,
    PastSplit,
)
from waypost._protocol.native.wire import Inspect
from waypost._protocol.routing.rules import shares_text, witnesses_of

if TYPE_CHECKING:
    from rich.text import Text

HEADINGS: Final = ("TIME", "INSTANCE", "EVENT", "REASON", "ACTOR")
_COMPARED: Final = ("host", "port", "weight", "zone", "version", "tags", "meta", "incarnation")


@click.command()
@click.argument("name", default="")
@click.option("--id", "only_id", default="", help="Only show changes to the instance with this id.")
@click.option(
    "--since",
    "since_ms",
    type=parse_local_time,
    metavar="TIME",
    help="Only show changes since this time, such as 2h (ago), 02:50 or 2026-12-24T02:50.",
)
@click.option(
    "--limit",
    type=click.IntRange(1),
    help="Show at most this many recent changes. [default: 20, or unlimited with --since]",
)
@client_command("read the history")
async def history(
    registry: "waypost.Registry", name: str, only_id: str, since_ms: int | None, limit: int | None
) -> None:
    """Show recent changes to the instances, split and call settings of NAME, or of all services.

    Each change is listed with its time, reason and actor, oldest first. The registry retains the
    last 100,000 changes. When the output is piped, each change is printed as a line of JSON.

    The names of actors, and of the witnesses of a rollout's decisions, are shown only to viewers
    and to identities that may operate the service.
    """
    limit = limit or (20 if since_ms is None else 1 << 30)
    changes = list[PastEvent]()
    before = 0
    while len(changes) < limit:
        request = Inspect("history", name, only_id, since_ms or 0, before, min(limit, LIMIT_MAX))
        page = msgspec.json.decode(await core_of(registry).inspect(request), type=PastChanges)
        changes += newest_first(page)
        if not page.is_complete:
            warn("The history is incomplete because older changes are no longer retained.")
        if not (before := page.before):
            break

    changes = changes[:limit][::-1]

    if not output.is_for_people():
        for change in changes:
            output.print_json(change)
    elif changes:
        output.print_table(HEADINGS, rows_of(changes, with_service=not name))
    else:
        click.echo("No matching changes were found.")


def newest_first(page: PastChanges) -> list[PastEvent]:
    """Merge a page's changes to instances, splits and call settings."""
    events: list[PastEvent] = [*page.changes, *page.splits, *page.call_settings]
    return sorted(events, key=attrgetter("revision"), reverse=True)


def rows_of(changes: Sequence[PastEvent], *, with_service: bool) -> "list[list[str | Text]]":
    """Format changes as table rows. The changes must be in chronological order."""
    rows: list[list[str | Text]] = []
    last: dict[tuple[str, str], InstanceView] = {}
    for change in changes:
        who = " ".join(filter(None, (change.by, change.address, change.protocol))) or "registry"
        if isinstance(change, PastSplit):
            of = change.split.service if with_service else ""
            rows.append([output.time_text(change.time_ms), of, *_split_cells(change), who])
            continue
        if isinstance(change, PastCallSettings):
            of = change.service if with_service else ""
            what = output.styled("calls", "blue")
            rows.append([output.time_text(change.time_ms), of, what, calls_text(change.calls), who])
            continue
        now = change.instance
        before = last.get((now.service, now.id), now)
        last[now.service, now.id] = now
        why = now.why if change.kind == "down" else output.reason_text(now)
        whys = [why] if why else []
        if change.kind == "up":
            whys.insert(0, f"registered at {join_host_port(now.host, now.port)}")
        elif change.kind == "changed":
            whys += [
                f"{field} {getattr(now, field)}"
                for field in _COMPARED
                if getattr(before, field) != getattr(now, field)
            ]
        if not whys and before.health != now.health:
            whys.append(f"was {before.health}")
        of = f"{now.service} {now.id}" if with_service else now.id
        what = _event_text(change.event)
        rows.append([output.time_text(change.time_ms), of, what, "; ".join(whys), who])
    return rows


def _event_text(event: InstanceEvent) -> "Text":
    match event:
        case "removed":
            return output.styled(event, "")
        case "suspect":
            return output.styled(event, "yellow")
        case "lost":
            return output.styled(event, "red")
        case _:
            return output.status_text(event)


def _split_cells(change: PastSplit) -> "tuple[Text, str]":
    """Return the event and the reason for a change to a split."""
    split = change.split
    whys = [change.why or shares_text(split.shares) or "removed"]
    for role, names in witnesses_of(split).items():
        whys.append(f"{role.replace('_', ' ')}: {', '.join(names)}")
    event = "rollout" if change.why else "split"
    what = output.styled(event, "red" if change.event == "rolled_back" else "blue")
    return what, "; ".join(why.removesuffix(".") for why in whys if why)
