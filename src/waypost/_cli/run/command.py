"""The ``waypost run`` command, which gives a program the hooks and adapters.

Every Python process of the program is instrumented through ``sitecustomize``. With a service name
or an upstream, the command stays as the program's parent. Otherwise, the program replaces it.

The time before the program starts prolongs every restart, so the client is imported afterward.
"""

import os
import re
import signal
import socket
import sys
from collections.abc import Awaitable, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import click

from waypost._cli.options import Word, duration, is_given
from waypost._cli.proxy import access_log_variables, announcement, proxy_options, serving
from waypost._cli.run.register import instance_options, settings_of
from waypost._cli.run.supervisor import die_of, fork_supervisor
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import (
    LANE_VARIABLE,
    NAMESPACE_VARIABLE,
    NO_NAMESPACE,
    NO_PATCH_VARIABLE,
    READY_PORT_VARIABLE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
)
from waypost._connection_files import ADDRESS_VARIABLE, in_private_file
from waypost._protocol.access.connection_string import may_have_token
from waypost._proxy.outbound.upstreams import (
    Upstream,
    loopback_exemptions,
    open_fixed,
    open_in_variable,
)
from waypost._serving import channel
from waypost._serving.settings import DRAIN_S, STREAM_S, InstanceSettings, service_of
from waypost._serving.sockets import open_ready_port
from waypost.integrations._instrument.program import RUN_VARIABLE, python_path
from waypost.integrations._patches import CLIENT_PATCHES, SERVER_PATCHES, library_of
from waypost.model import validate_lane

if TYPE_CHECKING:
    from concurrent.futures import Future

    from waypost._cli.run.child import Program, Start

    _Follow = Coroutine[Any, Any, Program | OSError]
    """Returns the program after it has ended, or the error if it cannot be run."""

_T = TypeVar("_T")
_Sockets = Iterable[socket.socket]
_LIBRARIES: Final = sorted(set(map(library_of, SERVER_PATCHES | CLIENT_PATCHES)))
STOP_SIGNALS: Final = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
_VARIABLES: Final = {"lane": LANE_VARIABLE, "version": VERSION_VARIABLE, "zone": ZONE_VARIABLE}
"""These settings are passed as variables, so that they also apply to the program's own clients."""


class _Inbound(NamedTuple):
    """The options of the inbound proxy."""

    port: int | None
    open_paths: Sequence[str]


def _validate_paths(_: click.Context, _option: object, paths: tuple[str, ...]) -> tuple[str, ...]:
    for path in paths:
        if not re.fullmatch(r"/[!-)+-~]{0,1000}", path):
            raise click.BadParameter(
                f"{path!r} is not a path. Write one exact path without wildcards, such as /metrics."
            )
    return paths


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
    "--upstream",
    multiple=True,
    metavar="VARIABLE|SERVICE:PORT",
    help="Let the program call a service through a local port. In a variable, a free port replaces "
    "a host such as orders.waypost. For fixed ports, see 'waypost proxy'. Can be repeated.",
)
@proxy_options
@click.option(
    "--mtls",
    is_flag=True,
    help="Accept calls with mutual TLS, through a proxy at the instance's address. The program "
    "should listen on 127.0.0.1. Every caller is admitted until 'waypost secure NAME --enforce'.",
)
@click.option(
    "--mtls-port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="The port of that proxy, or 0 for a free one. A program that listens on all addresses "
    "needs it. [default: the program's port]",
)
@click.option(
    "--open",
    "open_paths",
    multiple=True,
    metavar="PATH",
    callback=_validate_paths,
    help="A path, such as /metrics, that anyone may GET in plaintext while mutual TLS is enforced. "
    "Can be repeated.",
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
    upstream: tuple[str, ...],
    mtls: bool,
    mtls_port: int | None,
    open_paths: tuple[str, ...],
    **options: Any,
) -> int | None:
    """Run the program CMD, and register it as an instance of the service NAME.

    The instance is registered once it accepts connections, and drained before the program stops. A
    Python program can also call hosts such as orders.waypost, and any other program can with
    --upstream. Without NAME, the program only calls.

    \b
    Exit codes: that of the program, or 126 or 127 if it cannot be run.
    If signal N kills the program, it also ends this command.
    As PID 1, the code is then 128 + N, or 0 if this command sent N to stop the program.
    """
    if stop_signal not in (None, "TERM") and sys.platform == "win32":
        raise click.UsageError(
            "Windows has no such signals, so the program is stopped with Ctrl-Break. Remove "
            "--stop-signal."
        )
    os.environ |= access_log_variables(options)  # This covers the proxy and the program.
    env = _environment(options, no_patch)
    if name is None and not upstream:
        return _replace(command, env)
    for_proxy = {
        key: options.pop(key) for key in ("allow_host", "upstream_ca", "access_log")
    } | options
    settings = None if name is None else settings_of(name, options)
    if mtls:
        require_proxy()
        if options["ttl"] == 0:
            raise click.UsageError("A permanent instance would outlive --mtls. Remove --ttl 0.")
    upstreams = _open_upstreams(upstream, env)
    sockets = [each for opened in upstreams for each in opened.sockets]
    if settings is None:
        follow = _start_caller(command, env, sockets)
    else:
        number = signal.Signals[f"SIG{stop_signal}"] if stop_signal else 0
        inbound = _Inbound(mtls_port, open_paths) if mtls else None
        follow = _start_provider(command, env, sockets, settings, number, load_from, inbound)
    caller = name or os.environ.get("WAYPOST_SERVICE") or Path(command[0]).stem

    import asyncio

    from waypost._cli.client_log import log_warnings
    from waypost._cli.run.child import report_failed_start

    log_warnings()
    with serving(upstreams, caller, for_proxy) if upstreams else nullcontext() as proxy:
        program = asyncio.run(follow if proxy is None else _follow_beside(proxy.ended, follow))
    if isinstance(program, OSError):
        return report_failed_start(command[0], program)
    if sys.platform != "win32" and (status := program.ended.result()) < 0:
        die_of(-status)  # Shells and systemd treat an exit code differently.
    return program.exit_code


async def _follow_beside(proxy_ended: "Future[None]", follow: Awaitable[_T]) -> _T:
    """Follow the program. If its proxy fails, drain and stop it, because it can make no calls."""
    import asyncio

    loop = asyncio.get_running_loop()

    def stop(_: object) -> None:
        with suppress(RuntimeError):  # The loop closes when the program has ended.
            loop.call_soon_threadsafe(signal.raise_signal, signal.SIGTERM)

    proxy_ended.add_done_callback(stop)
    return await follow


def _open_upstreams(texts: Sequence[str], env: dict[str, str]) -> list[Upstream]:
    """Open the proxy's ports, and add the variables that lead to them to ``env``."""
    upstreams: list[Upstream] = []
    if texts:
        require_proxy()
        if lane := env.get(LANE_VARIABLE) or os.environ.get(LANE_VARIABLE):
            validate_lane(lane)
        env |= loopback_exemptions(os.environ)
    for text in dict.fromkeys(texts):
        if "=" in text:
            raise click.UsageError(
                "--upstream takes only the name of a variable. Set the variable before the "
                "command, as in 'URL=http://orders.waypost waypost run --upstream URL -- CMD'."
            )
        if ":" in text:
            upstreams.append(open_fixed(text))
        else:
            env[text], opened = open_in_variable(text, os.environ)
            upstreams += opened
    for each in upstreams:
        with suppress(OSError):
            click.echo(announcement(each), err=True)
    return upstreams


def _start_caller(command: Sequence[str], env: dict[str, str], sockets: _Sockets) -> "_Follow":
    """Start a program that is not registered."""
    start = _start(command, env, sockets)

    from waypost._cli.client_log import log_events
    from waypost._cli.run.child import follow_unregistered

    log_events()
    return follow_unregistered(start)


def _start_provider(
    command: Sequence[str],
    env: dict[str, str],
    sockets: _Sockets,
    settings: InstanceSettings,
    stop_signal: int,
    load_from: str,
    inbound: _Inbound | None,
) -> "_Follow":
    """Start a program, which the returned coroutine keeps registered."""
    if load_from:  # The streams of a model server end, so they get the whole drain.
        settings.options.setdefault("drain", DRAIN_S)
    ready_socket = open_ready_port(port) if (port := settings.ready_port()) else None
    os.environ.pop(READY_PORT_VARIABLE, None)
    listener, address = channel.listen()
    env |= {"WAYPOST_SERVICE": settings.name, RUN_VARIABLE: settings.name}
    env |= channel.variable_for(service_of(settings.name), address)
    start = _start(command, env, filter(None, (*sockets, listener, ready_socket)))

    from waypost._cli.run.program_server import ProgramServer
    from waypost._cli.run.provider import RunCommand

    if inbound is None:
        server = ProgramServer(settings, listener, address.secret, load_from)
    else:
        from waypost._cli.run.mtls import ProtectedServer

        server = ProtectedServer(settings, listener, address.secret, load_from, *inbound)
    return RunCommand(server, ready_socket, stop_signal).run(start)


def _start(command: Sequence[str], env: dict[str, str], sockets: _Sockets) -> "Start":
    """Start the program as a child that does not hold the ``sockets`` of this process."""
    if sys.platform == "win32":
        from waypost._cli.run.windows import start_program

        return lambda _: start_program(command, env)
    supervisor = fork_supervisor(command, env, sockets)

    from waypost._cli.run.child import follow_program

    return partial(follow_program, supervisor)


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
