"""The ``waypost run`` command, which gives a program the hooks and adapters.

Every Python process of the program is instrumented through ``sitecustomize``. Without a service
name, the command replaces itself with the program. With one, it stays as the program's parent.

The time before the program starts prolongs every restart, so the client is imported afterward.
"""

import os
import signal
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from waypost._cli.options import Word, duration, is_given
from waypost._cli.run.register import instance_options, settings_of
from waypost._cli.run.supervisor import die_of, fork_supervisor
from waypost._client.variables import (
    LANE_VARIABLE,
    NAMESPACE_VARIABLE,
    NO_NAMESPACE,
    NO_PATCH_VARIABLE,
    READY_PORT_VARIABLE,
    VERSION_VARIABLE,
)
from waypost._connection_files import ADDRESS_VARIABLE, in_private_file
from waypost._protocol.connection_string import may_have_token
from waypost._serving import channel
from waypost._serving.settings import DRAIN_S, STREAM_S, Settings, service_of
from waypost._serving.sockets import open_ready_port
from waypost.integrations._instrument.program import RUN_VARIABLE, python_path
from waypost.integrations._patches import CLIENT_PATCHES, SERVER_PATCHES, library_of

_LIBRARIES: Final = sorted(set(map(library_of, SERVER_PATCHES | CLIENT_PATCHES)))
STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
_VARIABLES: Final = {"lane": LANE_VARIABLE, "version": VERSION_VARIABLE}
"""These settings are passed as variables, so that they also apply to the program's own clients."""


def _json_file(path: str) -> dict[str, Any]:
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=dict[str, Any])
    except (OSError, msgspec.DecodeError) as error:
        raise click.BadParameter(
            f"Cannot read the file ({error}). It must contain a single JSON object."
        ) from None


class _RunCommand(click.Command):
    """Splits the arguments at ``--``. Click alone would take the program for the optional NAME."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        ctx.params["command"] = command = tuple(args[end + 1 :])
        if (rest or not any(command[:1])) and not ctx.resilient_parsing:
            ctx.fail("Put the program after --, as in 'waypost run orders -- uvicorn orders:app'.")
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- CMD..."]


@click.command(
    cls=_RunCommand,
    short_help="Run a program that serves or calls services.",
    context_settings={"allow_extra_args": True},
)
@click.argument("name", required=False)
@click.option(
    "--port", type=int, help="The port to register. [default: the one that the program listens on]"
)
@click.option(
    "--linger",
    type=duration,
    default="500ms",
    show_default=True,
    help="The minimum time that the program keeps running after the drain, to serve "
    "clients that poll (see docs/how-to/instances.md). The last instance skips the default.",
)
@click.option(
    "--stop-signal",
    type=Word(STOP_SIGNALS, case_sensitive=False),
    metavar="SIGNAL",
    help="The signal that stops the program gracefully, if not TERM. Use QUIT for nginx and "
    "php-fpm, or WINCH for Apache.",
)
@click.option(
    "--drain",
    type=duration,
    default=f"{DRAIN_S:g}s",
    show_default=True,
    help="How long a stop waits for the requests in flight. Without this option or --load-from, a "
    f"response that is streaming gets {STREAM_S:g}s.",
)
@click.option(
    "--load-from",
    metavar="PATH",
    default="",
    help="The path of the llama.cpp, vLLM or SGLang metrics, such as /metrics. Instances "
    "with long queues then receive less traffic, and a shutdown waits until the queue is "
    "empty.",
)
@click.option(
    "--mcp",
    type=_json_file,
    metavar="FILE",
    help="The server.json file, if the instance is an MCP server.",
)
@click.option(
    "--a2a",
    type=_json_file,
    metavar="FILE",
    help="The agent card, if the instance is an A2A agent.",
)
@click.option(
    "--no-patch",
    type=Word([*_LIBRARIES, "all"]),
    multiple=True,
    metavar="LIBRARY",
    help=f"Leave a Python library unchanged: {', '.join(_LIBRARIES)} or all. Can be repeated. "
    f"[default: ${NO_PATCH_VARIABLE}]",
)
@instance_options
def run(
    name: str | None,
    command: tuple[str, ...],
    stop_signal: str | None,
    load_from: str,
    no_patch: tuple[str, ...],
    **options: Any,
) -> int | None:
    """Run the program CMD, and register it as an instance of the service NAME.

    The instance is registered once it accepts connections, and drained before the program stops. A
    Python program can also call hosts such as orders.waypost. Without NAME, it only calls.

    \b
    Exit codes: that of the program, or 126 or 127 if it cannot be run.
    If signal N kills the program, it also ends this command (128 + N as PID 1).
    """
    if stop_signal not in (None, "TERM") and sys.platform == "win32":
        raise click.UsageError(
            "Windows has no such signals, so the program is stopped with Ctrl-Break. Remove "
            "--stop-signal."
        )
    env = _environment(options, no_patch)
    if name is None:
        return _replace(command, env)
    settings = settings_of(name, options)
    if load_from:  # The streams of a model server end, so they get the whole drain.
        settings.options.setdefault("drain", DRAIN_S)
    number = signal.Signals[f"SIG{stop_signal}"] if stop_signal else 0
    return _supervise(command, env, settings, number, load_from)


def _supervise(
    command: tuple[str, ...],
    env: dict[str, str],
    settings: Settings,
    stop_signal: int,
    load_from: str,
) -> int:
    """Run the program as a child, keep it registered, and return its exit code."""
    ready_socket = open_ready_port(port) if (port := settings.ready_port()) else None
    os.environ.pop(READY_PORT_VARIABLE, None)
    listener, address = channel.listen()
    env |= {"WAYPOST_SERVICE": settings.name, RUN_VARIABLE: settings.name}
    env |= channel.variable_for(service_of(settings.name), address)
    if sys.platform != "win32":
        supervisor = fork_supervisor(command, env, filter(None, (listener, ready_socket)))

    import asyncio

    from waypost._cli.client_calls import log_warnings
    from waypost._cli.run import child
    from waypost._cli.run.program_server import ProgramServer
    from waypost._cli.run.provider import RunCommand, Start

    if sys.platform == "win32":
        from waypost._cli.run.windows import start_program

        start: Start = lambda _: start_program(command, env)  # noqa: E731
    else:
        start: Start = partial(child.follow_program, supervisor)
    log_warnings()
    server = ProgramServer(settings, listener, address.secret, load_from)
    program = asyncio.run(RunCommand(server, ready_socket, stop_signal).run(start))
    if isinstance(program, OSError):
        return child.report_failed_start(command[0], program)
    if sys.platform != "win32" and (status := program.ended.result()) < 0:
        die_of(-status)  # Shells and systemd treat an exit code differently.
    return program.exit_code


def _environment(options: Mapping[str, Any], no_patch: Sequence[str]) -> dict[str, str]:
    """Return the variables to add to the program's environment."""
    env = {variable: options[key] for key, variable in _VARIABLES.items() if options[key]}
    if options["namespace"] is not None:  # The program finds any other source by itself.
        env[NAMESPACE_VARIABLE] = options["namespace"] or NO_NAMESPACE
    if is_given("server"):  # The default would take precedence over the program's .env file.
        env[ADDRESS_VARIABLE] = _without_secret(options["server"].strip())
    if no_patch:
        env[NO_PATCH_VARIABLE] = ",".join(no_patch)
    # An enclosing 'waypost run' may have set these variables.
    env |= {RUN_VARIABLE: " ", channel.CHANNEL_VARIABLE: ""}
    return env | {"PYTHONPATH": python_path()}


def _without_secret(server: str) -> str:
    """Return the program's ``$WAYPOST``. Debug pages and error reports show the environment."""
    if server.startswith("@"):
        return f"@{Path(server[1:]).absolute()}"  # The program may change its directory.
    return in_private_file(server) if may_have_token(server) else server


def _replace(command: Sequence[str], env: Mapping[str, str]) -> int:
    """Replace this process with the program. Return an exit code on Windows or after an error."""
    try:
        if sys.platform == "win32":
            from waypost._cli.run.windows import run_in_foreground

            return run_in_foreground(command, env)
        for number in signal.SIGPIPE, signal.SIGXFSZ:  # Python ignores them, which is inherited.
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(command[0], list(command), {**os.environ, **env})
    except OSError as error:
        from waypost._cli.run.child import report_failed_start

        return report_failed_start(command[0], error)
