"""The commands that remove an agent's machine: ``waypost leave`` and ``force-leave``."""

import asyncio
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Final

import click

import waypost
from waypost._cli import output
from waypost._cli.client_calls import client_command, run
from waypost._cli.options import address_option, json_option
from waypost._cli.terminal import echo
from waypost._client.connect import connect
from waypost._client.registry import core_of
from waypost._protocol.connection_string import parse_connection_string
from waypost.errors import Denied, Rejected, Unavailable

_TIMEOUT_S: Final = 30.0
"""The timeout for the agent's response. An agent stops waiting for the registry sooner."""


@click.command(short_help="Remove this machine from the catalog, and stop its agent.")
@address_option
@click.option(
    "--http-port",
    type=click.IntRange(1, 65_535),
    default=8500,
    show_default=True,
    help="The HTTP port of the agent on this machine.",
)
@json_option
def leave(server: str, http_port: int) -> int | None:
    """Remove this machine and its services from the catalog, and stop its agent.

    Run this command before a machine is shut down for good. It needs a token with the --agent
    grant for the machine, so pass the same --server as to the agent.

    \b
    Exit codes: 0 success, 3 the agent or the registry is unreachable, 4 not allowed.
    """
    return run(_leave(server, http_port), "make the agent leave", f"127.0.0.1:{http_port}")


async def _leave(server: str, port: int) -> None:
    parsed = parse_connection_string(server)
    token = parsed.token
    if parsed.jwt_file is not None:
        async with connect(server, namespace="") as registry:
            await registry.status()
            token = core_of(registry).channel.identity.login.token
    await asyncio.to_thread(_request_leave, port, token)
    _print_result("This machine has left, and its agent is stopping.")


def _request_leave(port: int, token: str) -> None:
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=_TIMEOUT_S)) as connection:
            connection.request("PUT", "/v1/agent/leave", headers={"X-Consul-Token": token})
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
    except (OSError, HTTPException) as error:
        raise Unavailable(
            f"The agent does not respond ({error}). If it has stopped, use 'waypost force-leave'."
        ) from None
    if response.status != 200:
        raise {403: Denied, 500: Unavailable}.get(response.status, Rejected)(text)


@click.command(name="force-leave", short_help="Remove a dead machine from the catalog.")
@click.argument("machine")
@client_command("remove the machine {machine}", has_namespace=False)
async def force_leave(registry: "waypost.Registry", machine: str) -> None:
    """Remove a dead machine and its services from the catalog.

    The command needs an admin, or a token with the --agent grant for the machine. An agent that is
    still running adds its machine again.

    \b
    Exit codes: 0 success, 1 unknown machine, 4 not allowed.
    """
    await core_of(registry).remove_machine(machine)
    _print_result(f"Removed the machine {machine}.", machine=machine)


def _print_result(message: str, **details: str) -> None:
    if output.is_for_people():
        echo(message)
    else:
        output.print_json({"event": "left", **details})
