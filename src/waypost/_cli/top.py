"""The ``waypost top`` command, a terminal version of the console's overview page."""

import asyncio
from collections.abc import Iterable, Sequence

import click
import msgspec
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command
from waypost._cli.history import HEADINGS, newest_first, rows_of
from waypost._cli.output import styled
from waypost._client.registry import core_of
from waypost._protocol.diagnostics import Overview, PastChange, PastSplit, decode_history
from waypost._protocol.json_views import status_json_view
from waypost._protocol.wire import Inspect
from waypost.errors import Overloaded, Unavailable


@click.command(short_help="Show a live overview of the cluster and its services.")
@client_command("get the overview")
async def top(registry: "waypost.Registry") -> None:
    """Show a live view of the members, the least healthy services and the latest changes.

    Press Ctrl-C to exit. When the output is piped, the overview is printed once as JSON.
    """
    first = await core_of(registry).inspect(Inspect("overview", limit=100))
    if not output.is_for_people():
        output.print_json(msgspec.Raw(status_json_view(first)))
        return
    with Live(screen=True, auto_refresh=False) as live:
        while True:
            rows = max(2, (live.console.height - 12) // 2)
            try:
                async with asyncio.timeout(2):
                    now = await core_of(registry).inspect(Inspect("overview", limit=rows))
                    past = await core_of(registry).inspect(Inspect("history", limit=rows))
                changes = newest_first(decode_history(past))[:rows]
                screen = _screen(msgspec.json.decode(now, type=Overview), changes)
            except (Unavailable, Overloaded, TimeoutError) as error:
                screen = styled(f"The registry is not responding. {error}", "bold red")
            live.update(screen, refresh=True)
            await asyncio.sleep(1)


def _screen(now: Overview, changes: Sequence[PastChange | PastSplit]) -> RenderableType:
    status = now.status
    state = (
        styled(f"Not accepting writes. {status.unready_reason}", "bold white on red")
        if status.unready_reason
        else styled("Accepting writes", "green")
    )
    counts = f"{now.matching} services, {now.down} down, {now.degraded} degraded"
    head = f"{output.time_text(status.wall_ms)}  {status.engine}"
    if now.quorum:
        head += f", quorum {now.quorum} of {len(status.members)}"
    members = [
        (
            each.name,
            styled(each.role, "red" if each.role == "away" else ""),
            "" if each.lag is None else str(each.lag),
        )
        for each in now.members
    ]
    services = [
        (
            each.service,
            styled(
                f"{each.pickable} of {each.instances}",
                "red"
                if not each.pickable
                else "yellow"
                if each.pickable < each.instances
                else "green",
            ),
            ", ".join(f"{count} {health}" for health, count in each.by_health.items())
            or "no instances left",
        )
        for each in now.services
    ]
    return Group(
        styled(f"{head}  {counts}", "bold"),
        state,
        *(
            styled(each.message, output.problem_color(each))
            for each in status.all_problems()
            if each.message != status.unready_reason
        ),
        _table(("MEMBER", "ROLE", "LAG"), members),
        _table(("SERVICE", "USABLE", "HEALTH"), services),
        _table(HEADINGS, rows_of(changes[::-1], with_service=True)[::-1]),
    )


def _table(headings: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> RenderableType:
    table = Table(box=None, pad_edge=False)
    for heading in headings:
        table.add_column(heading, no_wrap=heading in output.WHOLE, overflow="fold")
    for row in rows:
        table.add_row(*(styled(cell, "") if isinstance(cell, str) else cell for cell in row))
    return Group("", table)
