"""The read-only commands ``waypost list services``, ``checks`` and ``status``."""

from typing import Final, cast

import click
import msgspec

import waypost
from waypost._cli import exits, output
from waypost._cli.client_calls import client_command, in_namespace, namespace_notes, shown_server
from waypost._cli.terminal import echo, visible
from waypost._protocol.wire import SiteStatus

OUTPUT_CHARS: Final = 160
"""The maximum length of a health check's output in the table.

Longer output is truncated in the table, but not in JSON.
"""


@click.command()
@click.option("--site", default="", metavar="NAME", help="List the services of another site.")
@client_command("list the services")
async def services(registry: "waypost.Registry", site: str) -> None:
    """List all services that have instances."""
    listed = await registry.services(site)
    shown = in_namespace(registry, listed.services)
    age_ms = round(listed.age * 1000)
    note = output.freshness_text(listed.revision, age_ms, listed.source)
    if not output.is_for_people():
        output.print_json(
            {
                "revision": listed.revision,
                "age_ms": age_ms,
                "source": listed.source,
                "services": [
                    {
                        "service": each.shown_service,
                        "instances": each.instances,
                        "pickable": each.pickable,
                        "revision": each.revision,
                    }
                    for each in shown
                ],
            }
        )
    elif not shown:
        echo(" ".join((f"No services are registered yet ({note}).", *namespace_notes(registry))))
    else:
        rows = [
            (
                each.shown_service,
                str(each.instances),
                str(each.pickable),
                output.time_text(each.since_ms) if each.since_ms else "-",
            )
            for each in shown
        ]
        output.print_table(
            ("SERVICE", "INSTANCES", "USABLE", "LAST CHANGE"),
            rows,
            note,
            *namespace_notes(registry),
        )


@click.command(short_help="List the health checks of a service.")
@click.argument("name")
@client_command("show the checks of {name!r}")
async def checks(registry: "waypost.Registry", name: str) -> None:
    """List the health checks of the service NAME and their last output, worst status first.

    \b
    Exit codes: 0 success, 3 registry unavailable.
    """
    found = await registry.checks(name)
    if not output.is_for_people():
        output.print_json(
            {
                "service": name,
                "revision": found.revision,
                "count": found.count,
                "checks": [
                    {
                        "id": state.id,
                        "node": state.node,
                        "check": msgspec.structs.asdict(state.check),
                        "status": state.status,
                        "output": state.output,
                        "since_ms": state.since_ms,
                    }
                    for state in found.checks
                ],
            }
        )
    elif not found.checks:
        echo(
            f"{name!r} has no health checks. Add one with 'waypost register --check', or check "
            "the name with 'waypost list services'."
        )
    else:
        rows = [
            (
                state.id or f"node {state.node}",
                state.check.id,
                output.status_text(state.status),
                " ".join(state.output.split())[:OUTPUT_CHARS] or "no output yet",
            )
            for state in found.checks
        ]
        note = (
            f"revision {found.revision}, {len(rows)} of {output.count_text(found.count, 'check')}"
        )
        output.print_table(("INSTANCE", "CHECK", "STATUS", "LAST OUTPUT"), rows, note)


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
