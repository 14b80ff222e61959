"""The lists of services and checks."""

from typing import TYPE_CHECKING

import click
import msgspec

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command, in_namespace, namespace_notes
from waypost._client.registry import core_of
from waypost._os.terminal import warn
from waypost._protocol.native.diagnostics import (
    ServiceHealth,
    TrafficList,
    TrafficSummary,
)
from waypost._protocol.native.wire import Inspect, ServiceSummary

if TYPE_CHECKING:
    from rich.text import Text


@click.command(short_help="List the services, with their states and traffic.")
@click.option("--site", default="", metavar="NAME", help="List the services of another site.")
@client_command("list the services")
async def services(registry: "waypost.Registry", site: str) -> None:
    """List the services that have instances or are declared, with their states and traffic.

    The rate, the errors and the latency cover the attempts of the last 30 seconds. The latency
    omits failed attempts. A dash means that the figure was not measured, so calls may be failing.

    Any other service that is down, because it has crashed or clients call it, is listed too.
    """
    listed = await registry.services(site)
    healths = [] if site else await _states(registry)
    health_by_service = {health.service: health for health in healths}
    summaries = _with_empty_services(in_namespace(registry, listed.services), healths)

    traffic = {} if site else await _traffic(registry)
    age_ms = round(listed.age * 1000)
    note = output.freshness_text(listed.revision, age_ms, listed.source)

    views = [
        _service_view(summary, health_by_service.get(summary.service), traffic.get(summary.service))
        for summary in summaries
    ]
    rows = (
        _service_row(summary, health_by_service.get(summary.service), traffic.get(summary.service))
        for summary in summaries
    )

    notes = namespace_notes(registry)
    output.print_list(
        {"revision": listed.revision, "age_ms": age_ms, "source": listed.source, "services": views},
        ("SERVICE", "STATE", "USABLE", "REQ/S", "ERRORS", "P50", "P99"),
        rows,
        *_traffic_notes(summaries, traffic, site),
        note,
        *notes,
        if_empty=" ".join((f"No services are registered yet ({note}).", *notes)),
    )

    for health in healths:
        is_missing_undeclared = _is_down_and_empty(health) and not _is_declared(health)
        is_partly_failing = health.pickable and (health.cause or health.faulty)
        if is_missing_undeclared or is_partly_failing:
            warn(f"{health.service} is {health.state}. {health.why}")


def _is_declared(health: ServiceHealth) -> bool:
    # Every declaration has a minimum number of instances, even if it is 0.
    return health.min_instances is not None


def _is_down_and_empty(health: ServiceHealth) -> bool:
    return health.state == "down" and not health.instances


def _with_empty_services(
    summaries: list[ServiceSummary], healths: list[ServiceHealth]
) -> list[ServiceSummary]:
    """Add the services that are declared or down but have no instances, and sort all by name.

    The registry's own list has only the services with instances.
    """
    by_name = {summary.service: summary for summary in summaries}
    for health in healths:
        if _is_declared(health) or _is_down_and_empty(health):
            by_name.setdefault(health.service, ServiceSummary(health.service, 0, 0, 0))
    return [by_name[name] for name in sorted(by_name)]


def _service_view(
    summary: ServiceSummary, health: ServiceHealth | None, traffic: TrafficSummary | None
) -> dict[str, object]:
    return {
        "service": summary.shown_service,
        "instances": summary.instances,
        "pickable": summary.pickable,
        "revision": summary.revision,
        "state": None if health is None else health.state,
        "min_instances": None if health is None else health.min_instances,
        "since_ms": summary.since_ms,
        "traffic": traffic,
    }


def _service_row(
    summary: ServiceSummary, health: ServiceHealth | None, traffic: TrafficSummary | None
) -> "list[str | Text]":
    return [
        summary.shown_service,
        "-" if health is None else output.state_text(health.state),
        _usable_text(summary, health),
        *_traffic_cells(traffic),
    ]


async def _states(registry: "waypost.Registry") -> list[ServiceHealth]:
    body = await core_of(registry).inspect(Inspect("states"))
    return in_namespace(registry, msgspec.json.decode(body, type=list[ServiceHealth]))


async def _traffic(registry: "waypost.Registry") -> dict[str, TrafficSummary]:
    body = await core_of(registry).inspect(Inspect("traffic"))
    return msgspec.json.decode(body, type=TrafficList).services


def _usable_text(summary: ServiceSummary, health: ServiceHealth | None) -> str:
    counts = f"{summary.pickable}/{summary.instances}"
    if health is None or not health.is_below_minimum:
        return counts
    rejected = f" ({health.rejected} rejected)" if health.rejected else ""
    return f"{counts}{rejected}, needs {health.min_instances}"


def _traffic_cells(figures: TrafficSummary | None) -> tuple[str, str, str, str]:
    if figures is None:
        return "-", "-", "-", "-"
    return (
        _number_text(figures.rate),
        "-" if figures.error_rate is None else f"{_number_text(figures.error_rate * 100)}%",
        _latency_text(figures.p50_ms),
        _latency_text(figures.p99_ms),
    )


def _number_text(number: float) -> str:
    """Format a number briefly. Rare calls or errors are never rounded to zero."""
    if 0 < number < 0.1:
        return "<0.1"
    return f"{number:.0f}" if number >= 100 else f"{number:.1f}"


def _latency_text(ms: float | None) -> str:
    if ms is None:
        return "-"
    return f"{_number_text(ms)}ms" if ms < 1000 else f"{_number_text(ms / 1000)}s"


def _traffic_notes(
    summaries: list[ServiceSummary], traffic: dict[str, TrafficSummary], site: str
) -> list[str]:
    if site:
        return [f"To see the states and the traffic, connect to a node at site {site}."]
    # The columns omit open attempts, so a service that hangs would seem to have no errors.
    hangs: list[str] = []
    for summary in summaries:
        figures = traffic.get(summary.service)
        if figures and figures.hang_level:
            overdue = output.count_text(figures.overdue, "overdue call")
            hangs.append(f"{summary.shown_service} has {overdue}.")
    return [*hangs, "The traffic covers the last 30 s. A dash means not measured."]


@click.command(short_help="List the health checks of a service.")
@click.argument("name")
@client_command("show the checks of {name!r}")
async def checks(registry: "waypost.Registry", name: str) -> None:
    """List the health checks of the service NAME and their last output, worst status first.

    \b
    Exit codes: 0 success, 3 registry unavailable.
    """
    listed = await registry.checks(name)
    views = list(map(output.check_view, listed.checks))
    rows = (
        (
            state.id or f"node {state.node}",
            state.check.id,
            output.status_text(state.status),
            output.check_output(state),
        )
        for state in listed.checks
    )

    output.print_list(
        {"service": name, "revision": listed.revision, "count": listed.count, "checks": views},
        ("INSTANCE", "CHECK", "STATUS", "LAST OUTPUT"),
        rows,
        f"revision {listed.revision}, {len(views)} of {output.count_text(listed.count, 'check')}",
        if_empty=f"{name!r} has no health checks. Add one with 'waypost register --check', or "
        "check the name with 'waypost list services'.",
    )
