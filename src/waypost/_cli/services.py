"""The lists of services, lanes and checks, and the command ``waypost status``."""

from typing import cast

import click
import msgspec

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import client_command, in_namespace, namespace_notes, shown_server
from waypost._cli.terminal import echo, visible, warn
from waypost._client.registry import core_of
from waypost._protocol.diagnostics import ServiceHealth, ServiceState, state_of
from waypost._protocol.wire import Inspect, ServiceSummary, SiteStatus
from waypost.model import is_lane, split_lane


@click.command()
@click.option("--site", default="", metavar="NAME", help="List the services of another site.")
@client_command("list the services")
async def services(registry: "waypost.Registry", site: str) -> None:
    """List the services that have instances or are declared, and their states.

    Any other service that is down, because it has crashed or clients call it, causes a warning.
    """
    listed = await registry.services(site)
    expected = [] if site else await _expected(registry, of_lanes=False)
    minimums = {e.service: e.min_instances for e in expected if e.min_instances is not None}
    by_name = {name: ServiceSummary(name, 0, 0, 0) for name in minimums}
    by_name |= {each.service: each for each in in_namespace(registry, listed.services)}
    summaries = [by_name[name] for name in sorted(by_name)]
    states: dict[str, ServiceState] = {
        each.service: state_of(each.instances, each.pickable) for each in listed.services
    }
    states |= {each.service: each.state for each in expected}
    age_ms = round(listed.age * 1000)
    note = output.freshness_text(listed.revision, age_ms, listed.source)
    views = [
        {
            "service": each.shown_service,
            "instances": each.instances,
            "pickable": each.pickable,
            "revision": each.revision,
            "state": states[each.service],
            "min_instances": minimums.get(each.service),
        }
        for each in summaries
    ]
    rows = (
        (
            each.shown_service,
            output.state_text(states[each.service]),
            str(each.instances),
            str(each.pickable),
            str(minimums.get(each.service, "-")),
            output.time_text(each.since_ms) if each.since_ms else "-",
        )
        for each in summaries
    )
    notes = namespace_notes(registry)
    output.print_list(
        {"revision": listed.revision, "age_ms": age_ms, "source": listed.source, "services": views},
        ("SERVICE", "STATE", "INSTANCES", "USABLE", "MINIMUM", "LAST CHANGE"),
        rows,
        note,
        *notes,
        if_empty=" ".join((f"No services are registered yet ({note}).", *notes)),
    )
    for health in expected:
        if health.cause and (health.pickable or health.service not in by_name):
            warn(f"{health.service} is {health.state}. {health.why}")


async def _expected(registry: "waypost.Registry", *, of_lanes: bool) -> list[ServiceHealth]:
    body = await core_of(registry).inspect(Inspect("expected"))
    found = in_namespace(registry, msgspec.json.decode(body, type=list[ServiceHealth]))
    return [each for each in found if is_lane(each.service) == of_lanes]


@click.command(short_help="List the lanes that have instances.")
@client_command("list the lanes")
async def lanes(registry: "waypost.Registry") -> None:
    """List the lanes that have instances, with one row for each service in a lane."""
    body = await core_of(registry).inspect(Inspect("lanes"))
    summaries = in_namespace(registry, msgspec.json.decode(body, type=list[ServiceSummary]))
    rows = sorted(
        (lane, service, each.instances, each.pickable)
        for each in summaries
        for service, lane in [split_lane(each.service)]
    )
    notes = namespace_notes(registry)
    fields = "lane", "service", "instances", "pickable"
    output.print_list(
        {"lanes": [dict(zip(fields, row, strict=True)) for row in rows]},
        ("LANE", "SERVICE", "INSTANCES", "USABLE"),
        [tuple(map(str, row)) for row in rows],
        *notes,
        if_empty=" ".join(("No lane has an instance.", *notes)),
    )
    for health in await _expected(registry, of_lanes=True):
        warn(f"{health.service} is {health.state}. {health.why}")


@click.command(short_help="List the health checks of a service.")
@click.argument("name")
@client_command("show the checks of {name!r}")
async def checks(registry: "waypost.Registry", name: str) -> None:
    """List the health checks of the service NAME and their last output, worst status first.

    \b
    Exit codes: 0 success, 3 registry unavailable.
    """
    found = await registry.checks(name)
    views = list(map(output.check_view, found.checks))
    rows = (
        (
            state.id or f"node {state.node}",
            state.check.id,
            output.status_text(state.status),
            output.check_output(state),
        )
        for state in found.checks
    )
    output.print_list(
        {"service": name, "revision": found.revision, "count": found.count, "checks": views},
        ("INSTANCE", "CHECK", "STATUS", "LAST OUTPUT"),
        rows,
        f"revision {found.revision}, {len(views)} of {output.count_text(found.count, 'check')}",
        if_empty=f"{name!r} has no health checks. Add one with 'waypost register --check', or "
        "check the name with 'waypost list services'.",
    )


@click.command(short_help="Show the status of a node.")
@client_command("get the status", has_namespace=False)
async def status(registry: "waypost.Registry") -> int:
    """Show the status of a node, including its leader, catalog size and any problems.

    \b
    Exit codes: 0 nothing is broken (there may be warnings), 5 the node does not accept writes
    or reports an error.
    """
    node = await registry.status()
    problems, shown = node.problems, msgspec.structs.asdict(node)
    if not node.sites:
        del shown["site"], shown["sites"]
    if output.is_for_people():
        del (
            shown["unready_reason"],
            shown["problems"],
            shown["wall_ms"],
            shown["has_users_certificate"],
        )
        shown |= {
            "without_token": ", ".join(node.without_token),
            "https_port": node.https_port or "",
            "builds": ", ".join(f"{name} {build.version}" for name, build in node.builds.items()),
            "uptime_s": f"{node.uptime_s:.0f} s",
            "age_ms": f"{node.age_ms} ms",
        }
        shown.pop("sites", None)
        labels = {"uptime_s": "uptime", "age_ms": "data age"}
        rows = [(labels.get(key, key.replace("_", " ")), _text(shown[key])) for key in shown]
        rows += [(f"site {each.site}", _site_text(each)) for each in node.sites]
        output.print_table(("", shown_server(click.get_current_context().params["server"])), rows)
        for problem in problems:
            click.secho(visible(problem.message), fg=output.problem_color(problem), bold=True)
            if problem.command:
                echo(f"  {problem.command}")
    else:
        output.print_json(msgspec.Raw(msgspec.json.encode(shown)))
    return exits.NOT_AS_WANTED if any(each.is_failure for each in problems) else exits.OK


def _site_text(site: SiteStatus) -> str:
    if site.age_ms is None:
        return f"never reached at {site.address}"
    return (
        f"{'up' if site.up else 'DOWN'}, {output.count_text(site.instances, 'instance')}, "
        f"revision {site.revision}, {site.age_ms / 1000:.1f} s old"
    )


def _text(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return " ".join(cast("list[str]", value))
    return str(value) or "-"
