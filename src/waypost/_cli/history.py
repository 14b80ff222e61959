"""The ``waypost history`` command."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

import click
import msgspec
lazy from rich.text import Text

import waypost
from waypost._apps.file.entries import calls_text
from waypost._base.net.host_port import join_host_port
from waypost._base.os.terminal import warn
from waypost._base.protocol.native.diagnostics import (
    LIMIT_MAX,
    InstanceEvent,
    PastCallSettings,
    PastChange,
    PastChanges,
    PastEvent,
    PastSplit,
)
from waypost._base.protocol.native.wire import Inspect
from waypost._base.protocol.routing.rules import shares_text, witnesses_of
from waypost._cli import output
from waypost._cli.client_commands import client_command
from waypost._cli.options import parse_local_time
from waypost._client.registry import core_of

HEADINGS: Final = ("TIME", "INSTANCE", "EVENT", "REASON", "ACTOR")

_DEFAULT_LIMIT: Final = 20  # This many changes fit on one screen.

# A limit that is far above the number of changes that the registry retains.
_NO_LIMIT: Final = 1 << 30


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
    registry: waypost.Registry, name: str, only_id: str, since_ms: int | None, limit: int | None
) -> None:
    """Show recent changes to the instances, split and call settings of NAME, or of all services.

    Each change is listed with its time, reason and actor, oldest first. The registry retains the
    last 100,000 changes. When the output is piped, each change is printed as a line of JSON.

    The names of actors, and of the witnesses of a rollout's decisions, are shown only to viewers
    and to identities that may operate the service.
    """
    if limit is None:
        limit = _DEFAULT_LIMIT if since_ms is None else _NO_LIMIT

    # Read the pages from the newest to the oldest. `before` is the revision at which the next page
    # continues. It is 0 for the first request, and again after the last page.
    changes = list[PastEvent]()
    before = 0
    while len(changes) < limit:
        request = Inspect(
            "history",
            service=name,
            id=only_id,
            time_ms=since_ms or 0,
            before=before,
            limit=min(limit, LIMIT_MAX),
        )
        page = msgspec.json.decode(await core_of(registry).inspect(request), type=PastChanges)
        changes += newest_first(page)
        if not page.is_complete:
            warn("The history is incomplete because older changes are no longer retained.")
        before = page.before
        if not before:
            break

    changes = list(reversed(changes[:limit]))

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


def rows_of(changes: Sequence[PastEvent], *, with_service: bool) -> list[list[str | Text]]:
    rows: list[list[str | Text]] = []
    for change in changes:
        if isinstance(change, PastSplit):
            subject = change.split.service if with_service else ""
            event, reason = _split_cells(change)
        elif isinstance(change, PastCallSettings):
            subject = change.service if with_service else ""
            event = output.styled("calls", "blue")
            reason = calls_text(change.calls)
        else:
            view = change.instance
            subject = f"{view.service} {view.id}" if with_service else view.id
            event = _event_text(change.event)
            reason = _instance_reason(change)

        actor = " ".join(filter(None, (change.by, change.address, change.protocol))) or "registry"
        rows.append([output.time_text(change.time_ms), subject, event, reason, actor])
    return rows


def _instance_reason(change: PastChange) -> str:
    """Describe what has changed about an instance, and why."""
    now = change.instance
    reasons: list[str] = []
    if change.kind == "up":
        version = f" with version {now.version}" if now.version else ""
        reasons.append(f"registered at {join_host_port(now.host, now.port)}{version}")

    why = now.why if change.kind == "down" else output.reason_text(now)
    if why:
        reasons.append(why)
    if change.kind == "down" and now.version:
        reasons.append(f"had version {now.version}")

    differences = change.differences or []
    reasons += [
        f"{each.field} {each.old or '-'} → {each.new or '-'}"
        for each in differences
        if each.field != "health"
    ]
    if not why:
        reasons += [f"was {each.old}" for each in differences if each.field == "health"]
    if change.kind == "changed" and change.differences is None:
        reasons.append("its earlier state is unknown")
    return "; ".join(reasons)


def _event_text(event: InstanceEvent) -> Text:
    match event:
        case "removed":
            return output.styled(event, "")
        case "suspect":
            return output.styled(event, "yellow")
        case "lost":
            return output.styled(event, "red")
        case _:
            return output.status_text(event)


def _split_cells(change: PastSplit) -> tuple[Text, str]:
    """Return the event and the reason for a change to a split."""
    split = change.split
    is_by_rollout = bool(change.why)  # The field is empty if an operator has set the shares.
    if is_by_rollout:
        event = "rollout"
        reasons = [change.why]
    else:
        event = "split"
        reasons = [shares_text(split.shares) or "removed"]

    for role, names in witnesses_of(split).items():
        reasons.append(f"{role.replace('_', ' ')}: {', '.join(names)}")

    color = "red" if change.event == "rolled_back" else "blue"
    return output.styled(event, color), "; ".join(reason.removesuffix(".") for reason in reasons)
