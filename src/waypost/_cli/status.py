"""The ``waypost status`` command."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable
from typing import Final, cast

import click
import msgspec

import waypost
from waypost._base.os.client_thread import client_loop_of
from waypost._base.os.terminal import visible
from waypost._base.protocol.native.diagnostics import FailingRoute
from waypost._base.protocol.native.wire import (
    STATUS,
    Inspect,
    NodeStatus,
    SiteStatus,
    decode_status,
)
from waypost._cli import exits, output
from waypost._cli.client_commands import client_command, shown_server
from waypost._cli.output import echo
from waypost._cli.requests_ahead import requests_ahead
from waypost._client.registry import core_of
from waypost.errors import Unavailable, WaypostError
from waypost.model._names import command_argument

# How long the command waits for the failing routes, which a working node sends at once.
_ROUTES_S: Final = 2.0


@click.command()
@click.option("--details", is_flag=True, help="Also show the node's version, ports and counters.")
@client_command("get the status", has_namespace=False)
async def status(registry: waypost.Registry, details: bool) -> int:
    """Show the problems of all nodes and of the services, followed by a summary of the node.

    The most severe problems come first, with the routes that fail most if the token may operate
    their services. JSON output always includes the details.

    \b
    Exit codes: 0 nothing is broken (there may be warnings), 5 a node does not accept writes
    or reports an error.
    """
    core = core_of(registry)
    async with requests_ahead() as ahead:
        routes_response = ahead.start(core.inspect(Inspect("routes")))
        node = decode_status(
            await client_loop_of(core).run(core.requests.send(STATUS, lambda: "cluster"))
        )
        routes = await _routes_in(routes_response)

    if output.is_for_people():
        _print_problems(node, routes or [])
        if routes is None:
            echo("Whether routes fail is unknown, because the node did not send them.")
        echo("")
        if details:
            _print_details(node)
        else:
            _print_summary(node)
    else:
        output.print_json(_fields(node) | {"routes": routes or []})

    return exits.NOT_AS_WANTED if any(problem.is_failure for problem in node.problems) else exits.OK


async def _routes_in(response: Awaitable[bytes]) -> list[FailingRoute] | None:
    """Return the failing routes, or None if a node with problems fails to send them."""
    try:
        async with asyncio.timeout(_ROUTES_S):
            return msgspec.json.decode(await response, type=list[FailingRoute])
    except Unavailable, TimeoutError:
        return None
    except WaypostError:  # The token may not see routes.
        return []


def _fields(node: NodeStatus) -> dict[str, object]:
    fields = msgspec.structs.asdict(node)
    if not node.sites:
        del fields["site"], fields["sites"]
    return fields


def _print_problems(node: NodeStatus, routes: list[FailingRoute]) -> None:
    """Print each route beside the first problem of its service, or else after all problems."""
    if not node.problems:
        echo("No problems found.")

    unprinted = defaultdict[str, list[str]](list)
    for route in routes:
        unprinted[route.service].append(output.route_text(route))
    for service, more in {route.service: route.more for route in routes if route.more}.items():
        command = f"waypost describe {command_argument(service)}"
        unprinted[service].append(f"and {more} more, which '{command}' lists")

    for problem in node.problems:
        label = click.style(f"{problem.severity}:", fg=output.problem_color(problem), bold=True)
        click.echo(f"{label} {visible(problem.message)}")

        for line in unprinted.pop(problem.service, ()):
            echo(f"  {line}")

        if problem.command:
            echo(f"  {problem.command}")

    if unprinted:
        echo("", "Routes that have failed recently:")
        echo(*(f"  {service}: {line}" for service, lines in unprinted.items() for line in lines))


def _print_summary(node: NodeStatus) -> None:
    writes = "accepts writes" if node.writable else "rejects writes"
    members = output.count_text(len(node.members), "member")
    services = output.count_text(node.services, "service")
    instances = output.count_text(node.instances, "instance")
    # A node that applies no writes may have missed changes.
    has = "The registry has" if node.writable else "As far as this node knows, the registry has"
    echo(
        f"Node {node.node} {writes}. Authentication is in {node.mode} mode.",
        f"{has} {members}, {services} and {instances}.",
        "For more, run 'waypost list services' or 'waypost status --details'.",
    )


def _print_details(node: NodeStatus) -> None:
    versions = dict.fromkeys(node.members, "unknown")
    versions |= {name: build.version for name, build in node.builds.items()}
    shown = _fields(node) | {
        "without_token": ", ".join(node.without_token),
        "https_port": node.https_port or "",
        "builds": ", ".join(f"{name} {version}" for name, version in versions.items()),
        "uptime_s": f"{node.uptime_s:.0f} s",
        "age_ms": f"{node.age_ms} ms",
    }
    for key in "unready_reason", "problems", "wall_ms", "has_users_certificate", "sites":
        shown.pop(key, None)

    labels = {"uptime_s": "uptime", "age_ms": "data age"}
    rows = [(labels.get(key, key.replace("_", " ")), _text(shown[key])) for key in shown]
    rows += [(f"site {site.site}", _site_text(site)) for site in node.sites]
    output.print_table(("", shown_server(click.get_current_context().params["server"])), rows)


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
