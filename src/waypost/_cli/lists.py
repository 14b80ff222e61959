"""The ``waypost list`` command, which has one subcommand for each kind of list.

A list that belongs to another command, such as that of the splits, is in that command's module.
"""

from collections.abc import Iterator
from typing import Final

import click
import msgspec
lazy from rich.text import Text

import waypost
from waypost._base.net.host_port import join_host_port
from waypost._base.os.terminal import warn
from waypost._base.protocol.native.diagnostics import (
    ServiceHealth,
    TrafficList,
    TrafficSummary,
)
from waypost._base.protocol.native.programs import ProgramHealth
from waypost._base.protocol.native.search import SearchResults
from waypost._base.protocol.native.wire import Inspect, ServiceSummary
from waypost._cli import output
from waypost._cli.allow import list_identities
from waypost._cli.client_commands import client_command, in_namespace, is_listed, namespace_notes
from waypost._cli.overrides import list_overrides
from waypost._cli.requests_ahead import requests_ahead
from waypost._cli.rollout import list_rollouts
from waypost._cli.split import list_splits
from waypost._cli.trust import list_rules
from waypost._client.registry import ServiceList, core_of

_PROGRAM_STYLES: Final = {
    "running": "green",
    "succeeded": "green",
    "degraded": "yellow",
    "down": "red",
    "failed": "red",
    "overdue": "red",
}


@click.group("list")
def list_group() -> None:
    """List the objects of one kind, or search the registry."""


# Services and checks


@click.command(short_help="List the services, with their states and traffic.")
@click.option("--site", default="", metavar="NAME", help="List the services of another site.")
@client_command("list the services")
async def services(registry: waypost.Registry, site: str) -> None:
    """List the services that have instances or are declared, with their states and traffic.

    The rate, the errors and the latency cover the attempts of the last 30 seconds. The latency
    omits failed attempts. A dash means that the figure was not measured, so calls may be failing.

    Any other service that is down, because it has crashed or clients call it, is listed too.
    """
    listed, healths, traffic = await _read_services(registry, site)
    health_by_service = {health.service: health for health in healths}
    summaries = _with_empty_services(in_namespace(registry, listed.services), healths)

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
) -> list[str | Text]:
    return [
        summary.shown_service,
        "-" if health is None else output.state_text(health.state),
        _usable_text(summary, health),
        *_traffic_cells(traffic),
    ]


async def _read_services(
    registry: waypost.Registry, site: str
) -> tuple[ServiceList, list[ServiceHealth], dict[str, TrafficSummary]]:
    if site:  # A node knows neither the states nor the traffic of another site.
        return await registry.services(site), [], {}

    async with requests_ahead() as ahead:
        listed = ahead.start(registry.services())
        healths = ahead.start(_states(registry))
        traffic = ahead.start(_traffic(registry))
        return await listed, await healths, await traffic


async def _states(registry: waypost.Registry) -> list[ServiceHealth]:
    body = await core_of(registry).inspect(Inspect("states"))
    return in_namespace(registry, msgspec.json.decode(body, type=list[ServiceHealth]))


async def _traffic(registry: waypost.Registry) -> dict[str, TrafficSummary]:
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
async def checks(registry: waypost.Registry, name: str) -> None:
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


# Workers and jobs


@click.command("workers", short_help="List the declared workers, with their replicas.")
@client_command("list the workers")
async def list_workers(registry: waypost.Registry) -> None:
    """List the workers that 'waypost apply' has declared, with their states and replicas.

    A replica counts while it runs under 'waypost run --file'. The versions and the hosts are those
    of the five latest replicas.
    """
    workers = await _programs_of_kind(registry, "worker")
    rows = (
        (
            worker.name,
            output.styled(worker.label, _PROGRAM_STYLES.get(worker.label, "")),
            _running_text(worker),
            _of_running(worker, "version"),
            _hosts_text(worker),
        )
        for worker in workers
    )

    output.print_list(
        {"workers": workers},
        ("WORKER", "STATE", "RUNNING", "VERSIONS", "HOSTS"),
        rows,
        *_program_notes(registry, workers),
        if_empty=_no_programs_text(registry, "workers"),
    )


@click.command("jobs", short_help="List the declared jobs, with their latest runs.")
@client_command("list the jobs")
async def list_jobs(registry: waypost.Registry) -> None:
    """List the jobs that 'waypost apply' has declared, each with its latest run that has ended.

    A run is recorded if it uses 'waypost run --file'.
    """
    jobs = await _programs_of_kind(registry, "job")
    rows = (
        (
            job.name,
            output.styled(_job_state_text(job), _PROGRAM_STYLES.get(job.state, "")),
            str(job.running),
            *_latest_cells(job),
        )
        for job in jobs
    )

    output.print_list(
        {"jobs": jobs},
        ("JOB", "STATE", "RUNNING", "LATEST RUN", "EXIT CODE", "VERSION", "HOST"),
        rows,
        *_program_notes(registry, jobs),
        if_empty=_no_programs_text(registry, "jobs"),
    )


async def _programs_of_kind(registry: waypost.Registry, kind: str) -> list[ProgramHealth]:
    programs = await core_of(registry).programs()
    return [
        program
        for program in programs
        if program.kind == kind and is_listed(registry, program.name)
    ]


def _job_state_text(job: ProgramHealth) -> str:
    return "first run" if job.state == "never ran" and job.running else job.label


def _running_text(worker: ProgramHealth) -> str:
    if worker.running < (worker.min_instances or 0):
        return f"{worker.running}, needs {worker.min_instances}"
    return str(worker.running)


def _hosts_text(worker: ProgramHealth) -> str:
    if not worker.is_singleton:
        return _of_running(worker, "host")

    running = [run for run in worker.runs if run.state == "running"]
    running.sort(key=lambda run: (run.is_standby, run.host))
    hosts = [f"{run.host} ({run.role})" for run in running]
    return ", ".join(hosts) or "-"


def _of_running(worker: ProgramHealth, field: str) -> str:
    values = {getattr(run, field) for run in worker.runs if run.state == "running"}
    return ", ".join(sorted(values - {""})) or "-"


def _latest_cells(job: ProgramHealth) -> tuple[str, str, str, str]:
    ended_runs = [run for run in job.runs if run.state != "running"]
    if not ended_runs:
        return "-", "-", "-", "-"

    run = ended_runs[0]
    code = run.state if run.exit_code is None else str(run.exit_code)
    return output.time_text(run.time_ms), code, run.version or "-", run.host


def _program_notes(registry: waypost.Registry, programs: list[ProgramHealth]) -> list[str]:
    reasons = [f"{program.name}: {program.why}" for program in programs if program.why]
    return reasons + namespace_notes(registry)


def _no_programs_text(registry: waypost.Registry, table: str) -> str:
    text = f"No {table} are declared. Add [{table}.NAME] to a file, and run 'waypost apply'."
    return " ".join((text, *namespace_notes(registry)))


# The search


@click.command("matches", short_help="Search the services, instances, addresses, tags and keys.")
@click.argument("text")
@click.option(
    "--limit",
    type=click.IntRange(1, 1000),
    default=50,
    show_default=True,
    metavar="N",
    help="List at most this many services, instances and keys each.",
)
@client_command("search for {text!r}")
async def list_matches(registry: waypost.Registry, text: str, limit: int) -> None:
    """List the services, instances and keys that contain TEXT, exact matches first.

    The search covers the names of services and keys, and the ids, addresses (HOST:PORT) and tags of
    instances. It ignores case, omits what your token may not read, and never reads a key's value.

    \b
    Exit codes: 0 success (also without a match), 3 registry unavailable.
    """
    body = await core_of(registry).inspect(Inspect("search", limit=limit, text=text))
    found = msgspec.json.decode(body, type=SearchResults)

    notes = namespace_notes(registry, "searched")
    output.print_list(
        found,
        ("KIND", "NAME", "ID", "ADDRESS", "DETAILS"),
        _match_rows(found),
        *_omissions(found),
        *notes,
        if_empty=" ".join((f"Nothing that you may read contains {text.strip()!r}.", *notes)),
    )


def _match_rows(found: SearchResults) -> Iterator[tuple[str, str, str, str, str]]:
    for service in found.services:
        yield "service", service.service, "", "", output.count_text(service.instances, "instance")
    for each in found.instances:
        health = f"{each.health} (suspect)" if each.suspect else each.health
        details = f"{health}, tags {' '.join(each.tags)}" if each.tags else health
        yield "instance", each.service, each.id, join_host_port(each.host, each.port), details
    for key in found.keys:
        yield "key", key.key, "", "", key.namespace and f"namespace {key.namespace}"


def _omissions(found: SearchResults) -> Iterator[str]:
    for kind, shown, count in (
        ("services", len(found.services), found.service_count),
        ("instances", len(found.instances), found.instance_count),
        ("keys", len(found.keys), found.key_count),
    ):
        if shown < count:
            yield f"Showing {shown} of {count} {kind}. Use a longer text, or raise --limit."


list_group.add_command(services)
list_group.add_command(list_workers)
list_group.add_command(list_jobs)
list_group.add_command(checks)
list_group.add_command(list_overrides)
list_group.add_command(list_splits)
list_group.add_command(list_rollouts)
list_group.add_command(list_identities)
list_group.add_command(list_rules)
list_group.add_command(list_matches)
