"""The ``waypost top`` command, a terminal version of the console's overview page."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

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
from waypost._protocol.diagnostics import (
    Overview,
    PastChange,
    PastChanges,
    PastSplit,
    ServiceDetails,
    ServiceHealth,
    ServiceTraffic,
    TrafficFigures,
)
from waypost._protocol.rollouts import VersionShare
from waypost._protocol.traffic import ERROR_RATE_HIGH, sources_text
from waypost._protocol.wire import Inspect
from waypost.errors import Overloaded, Unavailable

_FIGURES: Final = ("REQ/S", "ERRORS", "P99")
_DETAILS: Final = (*_FIGURES, "STATUSES", "SOURCES")
_STATUSES_MAX: Final = 3
"""The number of statuses in a row. The totals above the tables have all of them."""
_CONSUMERS_MAX: Final = 8
"""The number of consumers to show, which leaves room for the instances."""
_INSTANCES_MAX: Final = 200
"""The number of instances to render. No terminal has more lines."""
_UNMEASURED: Final = (
    "This service is not measured, because no consumer or provider reports its calls. Reports "
    "take 20 s to appear."
)
_STRAY_CALLS: Final = (
    "These versions have no share, but receive calls: {}. If this lasts over a minute, a caller "
    "has an old list of instances. Check the logs of the gateways."
)


@click.command(short_help="Show a live overview of the cluster and its services.")
@click.argument("service", default="")
@client_command("get the overview")
async def top(registry: "waypost.Registry", service: str) -> None:
    """Show a live view of the members, the least healthy services and the latest changes.

    With SERVICE, show the traffic of that service by status, version, consumer and instance. Press
    Ctrl-C to exit. When the output is piped, the view is printed once as JSON.
    """
    core = core_of(registry)
    request = Inspect("traffic", service) if service else Inspect("overview", limit=100)
    first = await core.inspect(request)
    if not output.is_for_people():
        output.print_json(msgspec.Raw(first))
        return
    with Live(screen=True, auto_refresh=False) as live:
        while True:
            rows = max(2, (live.console.height - 12) // 2)
            try:
                async with asyncio.timeout(2):
                    if service:
                        traffic = msgspec.json.decode(
                            await core.inspect(request), type=ServiceTraffic
                        )
                        body = await core.inspect(Inspect("service", service))
                        versions = msgspec.json.decode(body, type=ServiceDetails).versions
                        screen = _traffic_screen(service, traffic, versions)
                    else:
                        now = await core.inspect(Inspect("overview", limit=rows))
                        past = await core.inspect(Inspect("history", limit=rows))
                        changes = newest_first(msgspec.json.decode(past, type=PastChanges))[:rows]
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
    counts = (
        f"{output.count_text(now.matching, 'service')}, {now.down} down, {now.degraded} degraded"
    )
    if now.with_bad_calls is not None:
        counts += f", {now.with_bad_calls} with bad calls"
    if now.without_reports:
        counts += f", {now.without_reports} without reports"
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
            styled(f"{each.pickable} of {each.instances}", _color(each)),
            *_cells(each.traffic, with_cause=True),
            _sources(each.traffic),
            _health_text(each),
        )
        for each in now.services
    ]
    return Group(
        styled(f"{head}  {counts}", "bold"),
        state,
        *(
            styled(each.message, output.problem_color(each))
            for each in status.problems
            if each.message != status.unready_reason
        ),
        *([_table(("MEMBER", "ROLE", "LAG"), members)] if members else []),
        _table(("SERVICE", "USABLE", *_FIGURES, "SOURCES", "HEALTH"), services),
        _table(HEADINGS, rows_of(changes[::-1], with_service=True)[::-1]),
    )


def _health_text(service: ServiceHealth) -> str:
    parts = [f"{count} {health}" for health, count in service.by_health.items()] or ["no instances"]
    if service.cause:
        parts.append(f"down ({service.cause})")
    elif service.pickable < (service.min_instances or 0):
        parts.append(f"{service.state} (minimum {service.min_instances})")
    return ", ".join(parts)


def _color(service: ServiceHealth) -> str:
    if service.state in ("down", "degraded"):
        return "yellow" if service.pickable else "red"
    # Usable instances do not prove that calls succeed.
    return "green" if service.traffic and not service.traffic.has_bad_calls else ""


def _traffic_screen(
    service: str, traffic: ServiceTraffic, shares: Sequence[VersionShare] = ()
) -> RenderableType:
    now = traffic.current
    notes = [styled(f"Traffic to {service} during the last 30 seconds", "bold")]
    if not traffic.is_collected:
        notes.append(styled("This node runs with --no-traffic, so it has no figures.", "yellow"))
    elif now is None:
        notes.append(styled(_UNMEASURED, "yellow"))
    if traffic.is_partial:
        notes.append(styled("Some data is missing, because it exceeds the limits.", "yellow"))
    if now is None:
        return Group(*notes)
    if strays := _called_without_share(traffic, shares):
        notes.append(styled(_STRAY_CALLS.format(", ".join(strays)), "yellow"))
    notes.append(styled(_coverage(now), ""))
    if now.statuses:
        notes.append(styled(f"Statuses: {_statuses(now, len(now.statuses))}", ""))
    versions = [
        (each.version or "(none)", *_details(each.current))
        for each in traffic.versions
        if each.current
    ]
    consumers = [
        (each.consumer, *_details(each.current))
        for each in sorted(traffic.consumers or (), key=lambda each: _rank(each.current))
    ]
    instances = [
        (each.id, each.version, *_details(each.current))
        for each in sorted(traffic.instances, key=lambda each: _rank(each.current))
    ]
    if traffic.providers and len(now.sources) > 1:
        # The providers may know a cause that the consumers' side does not, such as "exception".
        versions.append(("(providers)", *_details(traffic.providers)))
    return Group(
        *notes,
        _table(("VERSION", *_DETAILS), [("(all)", *_details(now)), *versions]),
        *([_table(("CONSUMER", *_DETAILS), consumers[:_CONSUMERS_MAX])] if consumers else []),
        *([f"and {len(consumers) - _CONSUMERS_MAX} more"] if consumers[_CONSUMERS_MAX:] else []),
        *(
            [_table(("INSTANCE", "VERSION", *_DETAILS), instances[:_INSTANCES_MAX])]
            if instances
            else []
        ),
    )


def _called_without_share(traffic: ServiceTraffic, versions: Sequence[VersionShare]) -> list[str]:
    unused = {each.version for each in versions if not each.share}
    return [
        each.version or "(none)"
        for each in traffic.versions
        if each.current and each.current.requests and each.version in unused
    ]


def _rank(figures: TrafficFigures) -> tuple[float, float]:
    return -figures.errors, -figures.rate


def _coverage(figures: TrafficFigures) -> str:
    sources = f"Sources: {', '.join(figures.sources)}."
    if figures.unaccounted is None:
        return f"{sources} No provider reports, so the calls of other consumers are missing."
    return f"{sources} Callers that do not report send {figures.unaccounted:.0%} of the requests."


def _sources(figures: TrafficFigures | None) -> str | Text:
    if figures is None:
        return styled("not measured", "yellow")
    return sources_text(figures.sources, figures.unaccounted)


def _statuses(figures: TrafficFigures, limit: int) -> str:
    return ", ".join(f"{name} ({count:,})" for name, count in [*figures.statuses.items()][:limit])


def _details(figures: TrafficFigures) -> list[str | Text]:
    return [*_cells(figures), _statuses(figures, _STATUSES_MAX), _sources(figures)]


def _cells(figures: TrafficFigures | None, *, with_cause: bool = False) -> list[str | Text]:
    if figures is None:
        return ["-"] * len(_FIGURES)
    errors = f"{figures.error_rate:.1%}"
    if with_cause and figures.main_error:
        errors += f" {figures.main_error}"
    color = "red" if figures.error_rate >= ERROR_RATE_HIGH else ""
    p99: str | Text = "-" if figures.p99_ms is None else f"{_number(figures.p99_ms)} ms"
    if figures.has_hangs:
        p99 = styled(f"{p99} ({figures.overdue:,} overdue)", "yellow")
    return [_number(figures.rate), styled(errors, color) if figures.requests else "-", p99]


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def _table(headings: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> RenderableType:
    table = Table(box=None, pad_edge=False)
    for heading in headings:
        table.add_column(heading, no_wrap=heading in output.WHOLE, overflow="fold")
    for row in rows:
        table.add_row(*(styled(cell, "") if isinstance(cell, str) else cell for cell in row))
    return Group("", table)
