"""The ``waypost run`` command, which gives a program the hooks and adapters.

Every Python process of the program is instrumented through ``sitecustomize``. The command replaces
itself with the program if there is nothing to register, or if ``detect`` finds a server that has a
hook. Otherwise, it stays as the wrapper.
"""

import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from waypost._cli import client_calls
from waypost._cli.options import Word, duration, is_given
from waypost._cli.run import child
from waypost._cli.run.detect import parse_python
from waypost._cli.run.provider import DRAIN_S, Provider
from waypost._cli.run.register import instance_details, instance_options
from waypost._cli.run.supervisor import die_of
from waypost._cli.terminal import warn
from waypost._client.options import connect_options
from waypost._client.variables import (
    LANE_VARIABLE,
    NAMESPACE_VARIABLE,
    NO_NAMESPACE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
)
from waypost._connection_files import ADDRESS_VARIABLE, in_private_file
from waypost._protocol.connection_string import may_have_token
from waypost.integrations._hook_messages import RECEIVER_VARIABLE
from waypost.integrations._instrument.program import (
    ARGUMENTS_VARIABLE,
    MAIN_VARIABLE,
    python_path,
)
from waypost.integrations._options import service_of

STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
_VARIABLES: Final = {"lane": LANE_VARIABLE, "zone": ZONE_VARIABLE, "version": VERSION_VARIABLE}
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
    "clients that poll (see docs/how-to/instances.md).",
)
@click.option(
    "--stop-signal",
    type=Word(STOP_SIGNALS, case_sensitive=False),
    metavar="SIGNAL",
    help="The signal that stops the program gracefully, if not TERM. Use QUIT for nginx and "
    "php-fpm, or WINCH for Apache. Any value selects the wrapper instead of a hook.",
)
@click.option(
    "--drain",
    type=duration,
    default=f"{DRAIN_S:g}s",
    show_default=True,
    help="On shutdown, how long to wait for consumers to confirm the drain and for the "
    "program's requests in flight to finish.",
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
@instance_options
def run(
    name: str | None,
    command: tuple[str, ...],
    drain: float,
    linger: float,
    stop_signal: str | None,
    load_from: str,
    namespace: str | None,
    server: str,
    **options: Any,
) -> int | None:
    """Run the program CMD, and register it as an instance of the service NAME.

    The instance is registered once it accepts connections, and drained before the program stops. A
    Python program can also call hosts such as orders.waypost. Without NAME, it only calls.

    A supported Python server gets its hook, with the hook's default for --drain. For any other
    program, and with --load-from or --stop-signal, this command registers the instance itself.

    \b
    Exit codes: that of the program, or 126 or 127 if it cannot be run.
    If signal N kills the program, it also ends this command (128 + N as PID 1).
    """
    if stop_signal not in (None, "TERM") and sys.platform == "win32":
        raise click.UsageError(
            "Windows has no such signals, so the program is stopped with Ctrl-Break. Remove "
            "--stop-signal."
        )
    details = instance_details(**options)
    env = _environment(server, namespace, details)
    if (python := parse_python(command)) and python.skips_sitecustomize:
        warn(
            "With -I, -E or -S, Python runs without hooks and cannot call services by name. Remove "
            "the option, or call waypost.instrument() in the program."
        )
    if name is None:
        return _replace(command, env)
    provider = Provider(name, namespace, details, drain_s=drain, load_from=load_from)
    provider.validate()
    env["WAYPOST_SERVICE"] = name
    if not (load_from or stop_signal):  # Only the wrapper implements these options.
        values = details | {"drain": drain, "linger": linger}
        chosen = {key: values[key] for key in values if is_given(key) and key not in _VARIABLES}
        env[ARGUMENTS_VARIABLE] = msgspec.json.encode([name, chosen]).decode()
        # Windows has no exec, so a second process stays in any case.
        if sys.platform != "win32" and python and python.find_server():
            connect_options(server)  # A hook would only log an invalid address.
            return _replace(command, env | {MAIN_VARIABLE: f"{os.getpid()} {service_of(name)}"})
    provider.wrap(command, {ADDRESS_VARIABLE: server} | env, stop_signal, linger)
    client_calls.log_warnings()
    code = client_calls.run(provider.run(server), f"register {name!r}", server)
    if sys.platform != "win32" and provider.fatal_signal:
        die_of(provider.fatal_signal)  # Shells and systemd treat an exit code differently.
    return code


def _environment(server: str, namespace: str | None, details: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables to add to the program's environment."""
    env = {variable: details[key] for key, variable in _VARIABLES.items() if details[key]}
    if namespace is not None:  # The program finds any other source by itself.
        env[NAMESPACE_VARIABLE] = namespace or NO_NAMESPACE
    if is_given("server"):  # The default would take precedence over the program's .env file.
        env[ADDRESS_VARIABLE] = _without_secret(server.strip())
    # An enclosing 'waypost run' may have set these variables.
    env[ARGUMENTS_VARIABLE] = env[RECEIVER_VARIABLE] = env[MAIN_VARIABLE] = ""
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
        return child.report_failed_start(command[0], error)
