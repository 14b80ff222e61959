"""The ``waypost ready`` command, which gives the verdict on a version to scripts and probes."""

import time
from contextlib import aclosing
from typing import Final

import click
from msgspec.structs import replace

import waypost
from waypost._base.os.terminal import warn
from waypost._base.protocol.routing.readiness import ReadyRequest, ReadyState, ReadyStatus
from waypost._cli import exits, output
from waypost._cli.client_commands import client_command
from waypost._cli.options import duration
from waypost._client.readiness import follow_readiness
from waypost._client.registry import core_of
from waypost._client.settings.variables import VERSION_VARIABLE
from waypost.model._names import command_argument

_EXIT_CODES: Final[dict[ReadyState, int]] = {
    "ready": exits.OK,
    "unregistered": exits.UNKNOWN,
    "unhealthy": exits.NONE_HEALTHY,
    "circular": exits.NONE_HEALTHY,
    "rejected": exits.NOT_AS_WANTED,
    "canary": exits.PAUSED,
}


@click.command()
@click.argument("name")
@click.option(
    "--version",
    envvar=VERSION_VARIABLE,
    default="",
    help=f"Wait for an instance of this version. [env: {VERSION_VARIABLE}]",
)
@click.option("--instance", default="", help="Wait for the instance with this ID or HOST[:PORT].")
@click.option(
    "--timeout",
    type=duration,
    default="15m",  # A canary can run for ten minutes after its first healthy instance.
    show_default=True,
    metavar="DURATION",
    help="How long to keep trying, also while the registry is down. 0 sends one request.",
)
@client_command("get the readiness of {name}")
async def ready(
    registry: waypost.Registry, name: str, version: str, instance: str, timeout: float
) -> int:
    """Wait until an instance of the service NAME is healthy and its version is accepted.

    The command needs --version or --instance, so that an old instance cannot make a deploy
    succeed. To wait for any instance, repeat 'waypost resolve NAME' until it succeeds. Start the
    registry first, or 'resolve' may answer from its cache.

    If the version was accepted without being measured, a warning says why.

    \b
    Exit codes: 0 ready, 5 rejected. After the timeout: 1 not registered,
    2 not healthy, 3 no response from the registry, 6 still a canary.
    """
    if not (version or instance):
        raise click.UsageError(
            "The command must know what to wait for. Add --version or --instance."
        )

    request = ReadyRequest(name, version, instance)
    ends_s = time.monotonic() + timeout
    shown_state = ""

    # follow_readiness() polls the registry, and sleeps between the requests. If a request fails, it
    # yields the error together with a status whose state is "unreachable".
    async with aclosing(follow_readiness(core_of(registry), request)) as states:
        while True:
            status, error = await anext(states)
            state = status.state
            is_late = time.monotonic() >= ends_s

            if error:
                is_registry_down = exits.exit_code_of(error) == exits.NO_RESPONSE
                if is_late or not is_registry_down:
                    raise error
                status = replace(status, why=error.message)

            if state != shown_state:
                await _show(registry, request.service, status)
                shown_state = state

            if is_late or state in ("ready", "rejected"):
                return _EXIT_CODES[state]


async def _show(registry: waypost.Registry, name: str, status: ReadyStatus) -> None:
    if status.state in ("unhealthy", "canary", "rejected"):
        service = command_argument(await core_of(registry).full_name(name))
        status = replace(status, why=f"{status.why} See 'waypost describe {service}'.")
    output.print_result(status, status.why)
    if status.warning:
        warn(status.warning)
