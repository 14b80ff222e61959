"""The ``waypost run`` command, which gives a program the hooks and adapters.

Every Python process of the program is instrumented through ``sitecustomize``. With a service name
or an upstream, the command stays as the program's parent. Otherwise, the program replaces it.

The time before the program starts prolongs every restart, so the client is imported afterward.
"""

import os
import signal
import socket
import sys
from collections.abc import Awaitable, Coroutine, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import click
from click.core import ParameterSource
from msgspec.structs import replace

from waypost._cli.options import SERVER_DEFAULT, GroupedCommand, is_given
from waypost._cli.proxy import access_log_variables, announcement, serving
from waypost._cli.run.register import settings_of
from waypost._cli.run_options import HELP_GROUPS, run_options
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import (
    NAMESPACE_VARIABLE,
    NO_NAMESPACE,
    NO_PATCH_VARIABLE,
    READY_PORT_VARIABLE,
    VERSION_VARIABLE,
    ZONE_VARIABLE,
)
from waypost._connection_files import ADDRESS_VARIABLE, in_private_file
from waypost._lifecycle import channel
from waypost._lifecycle.settings import DRAIN_S, InstanceSettings, hook_key
from waypost._lifecycle.sockets import open_ready_port
from waypost._os.terminal import warn
from waypost._protocol.access.connection_string import may_have_token
from waypost._proxy.outbound.upstreams import (
    Upstream,
    loopback_exemptions,
    open_fixed,
    open_in_pair,
    open_in_variable,
)
from waypost._supervisor.supervisor import die_of, fork_supervisor
from waypost.errors import Invalid
from waypost.integrations._instrument.program import RUN_VARIABLE, python_path

if TYPE_CHECKING:
    from concurrent.futures import Future

    from waypost._cli.apply.local_programs import LocalProgram
    from waypost._cli.apply.programs import FileProgram
    from waypost._supervisor.child import Program, Start

    _Follow = Coroutine[Any, Any, Program | OSError]
    """Returns the program after it has ended, or the error if it cannot be run."""

_T = TypeVar("_T")
_Sockets = Iterable[socket.socket]
_VARIABLES: Final = {"version": VERSION_VARIABLE, "zone": ZONE_VARIABLE}
"""These settings are passed as variables, so that they also apply to the program's own clients."""


class _Launch(NamedTuple):
    """A program to start."""

    command: Sequence[str]
    env: dict[str, str]
    """The variables to add to its environment."""
    directory: Path | None


class _Inbound(NamedTuple):
    """The options of the inbound proxy."""

    port: int | None
    open_paths: Sequence[str]
    expects_enforcement: bool


class _RunCommand(GroupedCommand):
    """Splits the arguments at ``--``. Click alone would take the program for the optional NAME."""

    groups = HELP_GROUPS

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        program = None if ctx.resilient_parsing else self._read_file(ctx, args[:end])
        rest = super().parse_args(ctx, args[:end])
        command = tuple(args[end + 1 :])
        ctx.params |= {"command": command, "program": program}
        if (rest or not (program or any(command[:1]))) and not ctx.resilient_parsing:
            ctx.fail("Put the program after --, as in 'waypost run orders -- uvicorn orders:app'.")
        return rest

    def _read_file(self, ctx: click.Context, args: list[str]) -> "LocalProgram | None":
        """Return the program of ``--file``, and make its options the defaults."""
        given = self.make_parser(ctx).parse_args(args)[0]
        if not isinstance(file := given.get("file"), str) or "help" in given:
            return None
        from waypost._cli.apply.files import read_program
        from waypost._cli.apply.local_programs import fixed_port, on_this_machine

        texts = {key: value for key, value in given.items() if isinstance(value, str)}
        written, port = read_program(Path(file), texts.get("name", "")), dict[str, str]()
        if written.kind == "service":
            port["PORT"] = texts.get("port") or fixed_port(written) or _offered_port()
        overridden = [key for key, value in given.items() if isinstance(value, str | list)]
        try:
            program = on_this_machine(written, port, overridden)
        except Invalid:
            server = texts.get("server") or os.environ.get(ADDRESS_VARIABLE) or SERVER_DEFAULT
            options = {"server": server, "namespace": texts.get("namespace"), "version": ""}
            _record_error(written, options)
            raise
        ctx.default_map = program.options
        return program

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except Exception:
            if (program := ctx.params["program"]) is not None:
                _record_error(program, ctx.params)
            raise

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "-- CMD..."]


@click.command(
    cls=_RunCommand,
    context_settings={"allow_extra_args": True},
)
@click.argument("name", required=False)
@click.option(
    "--file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    expose_value=False,
    help="Take the program and its options from NAME's table in this file, such as services.toml. "
    "Other options, and a program after --, override the file.",
)
@run_options
def run(
    name: str | None,
    command: tuple[str, ...],
    program: "LocalProgram | None",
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
    --upstream. Without NAME, the program only calls. With --file, CMD comes from the file.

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
    if program is not None:
        program = replace(program, command=command or program.command)
        upstream = *program.options["upstream"], *upstream
        env |= _variables_of(program, options)
        name = name if program.kind == "service" else None
    elif name is None and not upstream:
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
    if program is not None:
        env |= program.expanded_env(os.environ | env)
        env["PYTHONPATH"] = python_path(env["PYTHONPATH"])
        command = program.expanded_command(os.environ | env)
    if upstreams:
        env |= loopback_exemptions(os.environ | env)
    launch = _Launch(command, env, program.directory if program else None)
    number = signal.Signals[f"SIG{stop_signal}"] if stop_signal else 0
    if settings is None:
        follow = _start_caller(launch, sockets, number, program, options)
    else:
        expects = program is not None and program.mtls == "enforced"
        inbound = _Inbound(mtls_port, open_paths, expects) if mtls else None
        follow = _start_provider(launch, sockets, settings, number, load_from, inbound)
    caller = name or (os.environ | env).get("WAYPOST_SERVICE") or Path(command[0]).stem

    import asyncio

    from waypost._cli.client_log import log_warnings
    from waypost._supervisor.child import report_failed_start

    log_warnings()
    with serving(upstreams, caller, for_proxy) if upstreams else nullcontext() as proxy:
        result = asyncio.run(follow if proxy is None else _follow_beside(proxy.ended, follow))
    if isinstance(result, OSError):
        return report_failed_start(command[0], result)
    if sys.platform != "win32" and (status := result.ended.result()) < 0:
        die_of(-status)  # Shells and systemd treat an exit code differently.
    return result.exit_code


def _record_error(program: "FileProgram", options: Mapping[str, Any]) -> None:
    """Record that a worker or a job has failed before its start."""
    if program.kind != "service":
        from waypost._supervisor.records import Recorder

        Recorder(program.name, program.kind, options).record_error()


def _offered_port() -> str:
    from waypost._net.free_ports import free_ports

    return os.environ.get("PORT") or str(free_ports(1)[0])


def _variables_of(program: "LocalProgram", options: dict[str, Any]) -> dict[str, str]:
    """Return the variables for a program of a file, and add its port to ``options``."""
    env = {"PWD": str(program.directory)}
    if program.kind != "service":
        env["WAYPOST_SERVICE"] = program.name
    else:
        port = os.environ["PORT"] = program.given["PORT"]  # The search for the port reads it too.
        if program.uses_port and port.isdecimal():
            options["port"] = int(port)
            click.get_current_context().set_parameter_source("port", ParameterSource.DEFAULT_MAP)
    if program.table.data:
        env["STATE_DIRECTORY"] = str(folder := program.data_folder)
        folder.mkdir(0o700, parents=True, exist_ok=True)
    for key, address in program.outside.items():
        with suppress(OSError):
            click.echo(f"{key} leads to {address.host}, outside Waypost.", err=True)
    return env | program.upstreams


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
    waiting = list(dict.fromkeys(texts))
    while waiting:
        text, known = waiting.pop(0), os.environ | env
        if "=" in text:
            raise click.UsageError(
                "--upstream takes only the name of a variable. Set the variable before the "
                "command, as in 'URL=http://orders.waypost waypost run --upstream URL -- CMD'."
            )
        if ":" in text:
            upstreams.append(open_fixed(text))
        elif waiting and known.get(waiting[0], "").isdecimal():
            env[text], env[waiting[0]], pair = open_in_pair(text, waiting[0], known)
            upstreams.append(pair)
            del waiting[0]
        else:
            env[text], opened = open_in_variable(text, known)
            upstreams += opened
    for each in upstreams:
        with suppress(OSError):
            click.echo(announcement(each), err=True)
        if each.warning:
            warn(each.warning)
    return upstreams


def _start_caller(
    launch: _Launch,
    sockets: _Sockets,
    stop_signal: int,
    program: "LocalProgram | None",
    options: Mapping[str, Any],
) -> "_Follow":
    """Start a program that is not registered. A file's worker or job is recorded instead."""
    start = _start(launch, sockets)

    from waypost._cli.client_log import log_events
    from waypost._supervisor.child import follow_unregistered

    log_events()
    if program is None:
        return follow_unregistered(start, stop_signal)

    from waypost._supervisor.records import Recorder

    return Recorder(program.name, program.kind, options).follow(start, stop_signal)


def _start_provider(
    launch: _Launch,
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
    launch.env.update({"WAYPOST_SERVICE": settings.name, RUN_VARIABLE: settings.name})
    launch.env.update(channel.variable_for(hook_key(settings.name), address))
    start = _start(launch, filter(None, (*sockets, listener, ready_socket)))

    from waypost._cli.run.provider import RunCommand
    from waypost._supervisor.program_server import ProgramServer

    if inbound is None:
        server = ProgramServer(settings, listener, address.secret, load_from)
    else:
        from waypost._supervisor.mtls import ProtectedServer

        server = ProtectedServer(settings, listener, address.secret, load_from, *inbound)
    return RunCommand(server, ready_socket, stop_signal).run(start)


def _start(launch: _Launch, sockets: _Sockets) -> "Start":
    """Start the program as a child that does not hold the ``sockets`` of this process."""
    if sys.platform == "win32":
        from waypost._supervisor.windows import start_program

        return lambda _: start_program(*launch)
    supervisor = fork_supervisor(*launch, sockets)

    from waypost._supervisor.child import follow_program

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
    return env | {"PYTHONPATH": python_path(os.environ.get("PYTHONPATH", ""))}


def _without_secret(server: str) -> str:
    """Return the program's ``$WAYPOST``. Debug pages and error reports show the environment."""
    if server.startswith("@"):
        return f"@{Path(server[1:]).absolute()}"  # The program may change its directory.
    return in_private_file(server) if may_have_token(server) else server


def _replace(command: Sequence[str], env: Mapping[str, str]) -> int:
    """Replace this process with the program. Return an exit code on Windows or after an error."""
    try:
        if sys.platform == "win32":
            from waypost._supervisor.windows import run_in_foreground

            return run_in_foreground(command, env)
        for number in signal.SIGPIPE, signal.SIGXFSZ:  # Python ignores them, which is inherited.
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(command[0], list(command), {**os.environ, **env})
    except OSError as error:
        from waypost._supervisor.child import report_failed_start

        return report_failed_start(command[0], error)
