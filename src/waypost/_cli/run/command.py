"""The ``waypost run`` command, which gives a program the hooks and adapters.

Every Python process of the program is instrumented through ``sitecustomize``. With a service name
or an upstream, the command stays as the program's parent. Otherwise, the program replaces it.

Any time that passes before the program starts prolongs every restart. Many imports are therefore
inside functions, and the client is imported only after the program has been started.

Terms:

- A provider is a program that is registered as an instance. A caller is any other program.
- An upstream is a local port on which this command's proxy forwards calls to a service.
- A ``FileProgram`` is a program as it is written in ``--file``. A ``LocalProgram`` is the same
  program with this machine's variables filled in.
- A confirmation is the file that a deploy writes when it accepts the program's version. Until that
  file exists, the program is on trial. See ``waypost._supervisor.standing``.
- A one-off is a command of ``waypost exec``, which runs with a program's variables and upstreams.
"""

import os
import signal
import socket
import sys
from collections.abc import Awaitable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import click
from msgspec.structs import replace

from waypost._application.options import OptionValues, value_of
from waypost._cli.options import (
    GroupedCommand,
    address_option,
    is_given,
    json_option,
    namespace_option,
)
from waypost._cli.proxy import access_log_variables, announcement, serving
from waypost._cli.run.register import settings_of
from waypost._cli.run_options import HELP_GROUPS, given_flags, program_options, validated_flags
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
from waypost._supervisor.supervisor import check_in_child, die_of, fork_supervisor
from waypost.integrations._instrument.program import RUN_VARIABLE, python_path

if TYPE_CHECKING:
    from concurrent.futures import Future

    from waypost._application.local_programs import LocalProgram
    from waypost._application.programs import FileProgram
    from waypost._cli.run.one_off import Surroundings
    from waypost._supervisor.child import Guard, Program, Start, Stop

    _Follow = Coroutine[Any, Any, Program | OSError | int]
    """A coroutine that accompanies a program until it ends.

    The result is the ended program, the ``OSError`` that kept it from starting, or an exit code to
    use instead of the program's own.
    """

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


class _RunCommand(GroupedCommand):
    """Splits the arguments at ``--``. Click alone would take the program for the optional NAME."""

    groups = HELP_GROUPS

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        command = tuple(args[end + 1 :])
        ctx.params["command"] = command

        has_command = bool(command) and command[0] != ""
        has_program = has_command or ctx.params.get("file") is not None
        is_malformed = bool(rest) or not has_program
        if is_malformed and not ctx.resilient_parsing:
            ctx.fail("Put the program after --, as in 'waypost run orders -- uvicorn orders:app'.")
        return rest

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
    help="Take the program and its options from NAME's table in this file, such as services.toml. "
    "Other options, and a program after --, override the file.",
)
@click.option("--confirmation", type=click.Path(readable=False, path_type=Path), hidden=True)
@click.option("--one-off", is_flag=True, hidden=True)
@program_options("run")
@namespace_option
@address_option
@json_option
def run(
    name: str | None,
    command: tuple[str, ...],
    file: Path | None,
    confirmation: Path | None,
    one_off: bool,
    server: str,
    namespace: str | None,
    **flags: Any,
) -> int | None:
    """Run the program CMD, and register it as an instance of the service NAME.

    The instance is registered once it accepts connections, and drained before the program stops. A
    Python program can also call hosts such as orders.waypost, and any other program can with
    --upstream. Without NAME, the program only calls. With --file, CMD comes from the file.

    \b
    Exit codes: that of the program, or 126 or 127 if it cannot be run.
    The code is 124 if a job exceeds its timeout.
    If signal N kills the program, it also ends this command.
    As PID 1, the code is then 128 + N, or 0 if this command sent N to stop the program.
    """
    connection = {"server": server, "namespace": namespace}
    if file is None:
        options = validated_flags(flags, has_name=bool(name))
        return _run(name, command, None, {**options, **connection})

    written = _read_program(file, name or "", namespace)
    connection["namespace"] = written.namespace or namespace
    options = given_flags(flags)
    if one_off:
        from waypost._cli.run.one_off import run_one_off

        return run_one_off(written.name, partial(_surroundings_of, written, options, connection))

    if confirmation is not None and not _may_start(written, confirmation, server):
        return 0

    try:
        program = _on_this_machine(written, options)
        if command:
            program = replace(program, command=command)

        options = program.options
        service = name if program.kind == "service" else None
        return _run(service, command, program, {**options, **connection}, confirmation)
    except Exception:
        _record_error(written, {**options, **connection})
        raise


def _read_program(file: Path, name: str, namespace: str | None) -> "FileProgram":
    """Return a program of a file, in the environment that ``--namespace`` selects."""
    from waypost._application import environments
    from waypost._application.files import read_program
    from waypost._client.settings.namespace import chosen_namespace

    program = read_program(file, name)
    if program.namespace and namespace is None:
        shell_namespace = chosen_namespace()[0] or ""
        environments.refuse_ambient(shell_namespace, program.namespace)
    return environments.program_in(program, namespace or "")


def _run(
    service: str | None,
    command: Sequence[str],
    program: "LocalProgram | None",
    options: Mapping[str, Any],
    confirmation: Path | None = None,
) -> int:
    """Run a program to its end, and return its exit code.

    Args:
        service: The name to register, if any.
        command: The command after ``--``.
        program: The program of ``--file``, if any.
        options: The program's options, with the values of ``--server`` and ``--namespace``.
        confirmation: The file in which a deploy confirms the program, if any.
    """
    stop_signal = _stop_signal_of(options)
    os.environ |= access_log_variables(options)  # This covers the proxy and the program.
    env = _environment(options)

    needs_parent = program is not None or service is not None or "upstream" in options
    if not needs_parent:
        return _replace(command, env)

    if program is not None:
        env |= _variables_of(program)
    settings = None if service is None else settings_of(service, options)
    if "mtls" in options:
        require_proxy()

    upstreams = _open_upstreams(value_of(options, "upstream"), env)
    sockets = [listener for upstream in upstreams for listener in upstream.sockets]
    launch = _launch_of(command, program, env, has_upstreams=bool(upstreams))

    if settings is None:
        follow = _start_caller(launch, sockets, stop_signal, program, options, confirmation)
    else:
        follow = _start_provider(
            launch, sockets, settings, stop_signal, program, options, confirmation
        )

    import asyncio

    from waypost._cli.client_log import log_warnings
    from waypost._supervisor.child import report_failed_start

    log_warnings()
    if upstreams:
        caller = service or (os.environ | env).get("WAYPOST_SERVICE")
        with serving(upstreams, caller or Path(launch.command[0]).stem, options) as proxy:
            result = asyncio.run(_follow_beside(proxy.ended, follow))
    else:
        result = asyncio.run(follow)

    if isinstance(result, OSError):
        return report_failed_start(launch.command[0], result)
    if isinstance(result, int):
        return result

    status = result.ended.result()
    if sys.platform != "win32" and status < 0:
        # A negative status is the signal that killed the program. End with the same signal, because
        # shells and systemd treat a signal differently from an exit code.
        die_of(-status)
    return result.exit_code


def _surroundings_of(
    written: "FileProgram", flags: OptionValues, connection: Mapping[str, Any]
) -> "Surroundings":
    """Prepare the variables and the upstreams of a program for a command of ``waypost exec``."""
    from waypost._cli.run.one_off import Surroundings, is_offered_by_replica

    program = replace(_on_this_machine(written, flags), command=())
    options = {**program.options, **connection}
    env = _environment(options) | _variables_of(program) | {"WAYPOST_SERVICE": program.name}

    # A running replica of the program may already listen on the fixed ports of its upstreams. The
    # command then calls through those ports, so skip the upstreams that end in such a ":PORT".
    ports = [int(key) for key in program.table.upstreams if key.isdecimal()]
    taken_suffixes = tuple(f":{port}" for port in ports if is_offered_by_replica(port))
    texts = [text for text in value_of(options, "upstream") if not text.endswith(taken_suffixes)]

    upstreams = _open_upstreams(texts, env)
    launch = _launch_of((), program, env, has_upstreams=bool(upstreams))
    return Surroundings(launch.env, launch.directory, upstreams, options)


def _may_start(program: "FileProgram", confirmation: Path, server: str) -> bool:
    """Wait until a deployed program may start. Return False if this command must end instead."""
    is_on_trial = not os.access(confirmation, os.R_OK)
    if is_on_trial:
        return True

    import asyncio

    from waypost._supervisor.standing import may_start

    is_job = program.kind == "job"
    return check_in_child(lambda: asyncio.run(may_start(confirmation, server, is_job=is_job)))


def _guard_of(program: "LocalProgram | None", confirmation: Path | None, server: str) -> "Guard":
    """Return the guard that stops a superseded service or worker. A running job continues."""
    if program is None or confirmation is None or program.kind == "job":
        from waypost._supervisor.child import unguarded

        return unguarded

    from waypost._os.signals import on_signals
    from waypost._supervisor.standing import StandingGuard, kill_overdue

    standing = StandingGuard(confirmation, server, program.stop_s)

    def guard(running: "Program", stop: "Stop") -> "Stop":
        # systemd sends SIGABRT at the unit's timeout, which a later deploy may have raised.
        on_signals([signal.SIGABRT], lambda _: kill_overdue(running))
        return standing.watch(running, stop)

    return guard


def _on_this_machine(written: "FileProgram", flags: OptionValues) -> "LocalProgram":
    """Fill in a program's variables. A service also gets ``$PORT``, and must listen there.

    The port is set in ``os.environ``, so that the program's variables can refer to it.
    """
    from waypost._application.local_programs import fixed_port, on_this_machine

    if written.kind != "service":
        return on_this_machine(written, os.environ, flags)

    port = str(flags.get("port") or fixed_port(written, os.environ) or _offered_port())
    os.environ["PORT"] = port

    program = on_this_machine(written, os.environ, flags)
    if port.isdecimal():
        program = replace(program, options={**program.options, "port": int(port)})
    return program


def _offered_port() -> str:
    """Return the port for a service without a fixed one: ``$PORT``, or else a free port."""
    from waypost._net.free_ports import free_ports

    return os.environ.get("PORT") or str(free_ports(1)[0])


def _record_error(program: "FileProgram", options: Mapping[str, Any]) -> None:
    """Record that a worker or a job has failed before its start."""
    if program.kind != "service":
        from waypost._supervisor.records import Recorder

        Recorder(program.name, program.kind, options).record_error()


def _stop_signal_of(options: OptionValues) -> int:
    """Return the number of ``--stop-signal``, or 0 if the option is not set."""
    name = options.get("stop_signal")
    if name not in (None, "TERM") and sys.platform == "win32":
        raise click.UsageError(
            "Windows has no such signals, so the program is stopped with Ctrl-Break. Remove "
            "--stop-signal."
        )
    return signal.Signals[f"SIG{name}"] if name else 0


def _variables_of(program: "LocalProgram") -> dict[str, str]:
    """Return the variables for a program of a file, and create its writable folders."""
    env = {"PWD": str(program.directory)}
    if program.kind != "service":
        env["WAYPOST_SERVICE"] = program.name

    if program.table.data:
        env["STATE_DIRECTORY"] = str(program.data_folder)
        program.data_folder.mkdir(0o700, parents=True, exist_ok=True)
    for path in *program.table.volumes, *program.table.temporary:
        (program.file.parent / path).mkdir(parents=True, exist_ok=True)

    for key, address in program.outside.items():
        with suppress(OSError):
            click.echo(f"{key} leads to {address.host}, outside Waypost.", err=True)
    return env | program.upstreams


def _launch_of(
    command: Sequence[str],
    program: "LocalProgram | None",
    env: dict[str, str],
    *,
    has_upstreams: bool,
) -> _Launch:
    """Expand the variables in a file's command and environment, and update ``env`` in place.

    The upstreams must already be open, because the variables may refer to their addresses.
    """
    directory = None
    if program is not None:
        env |= program.expanded_env(os.environ | env)
        env["PYTHONPATH"] = python_path(env["PYTHONPATH"])
        command = program.expanded_command(os.environ | env)
        directory = program.directory

    if has_upstreams:
        env |= loopback_exemptions(os.environ | env)
    return _Launch(command, env, directory)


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
    """Open the proxy's ports, and add the variables that lead to them to ``env``.

    Args:
        texts: The values of ``--upstream``. Each is ``SERVICE:PORT`` or the name of a variable. If
            the next variable holds a number, the two variables are a host and its port.
        env: The variables to add to the program's environment.
    """
    if texts:
        require_proxy()

    upstreams: list[Upstream] = []
    waiting = list(dict.fromkeys(texts))
    while waiting:
        text = waiting.pop(0)
        if "=" in text:
            raise click.UsageError(
                "--upstream takes only the name of a variable. Set the variable before the "
                "command, as in 'URL=http://orders.waypost waypost run --upstream URL -- CMD'."
            )

        known = os.environ | env
        is_followed_by_port = bool(waiting) and known.get(waiting[0], "").isdecimal()
        if ":" in text:
            upstreams.append(open_fixed(text))
        elif is_followed_by_port:
            port_variable = waiting.pop(0)
            env[text], env[port_variable], upstream = open_in_pair(text, port_variable, known)
            upstreams.append(upstream)
        else:
            env[text], opened = open_in_variable(text, known)
            upstreams += opened

    for upstream in upstreams:
        _announce(upstream)
    return upstreams


def _announce(upstream: Upstream) -> None:
    with suppress(OSError):
        click.echo(announcement(upstream), err=True)
    if upstream.warning:
        warn(upstream.warning)


def _start_caller(
    launch: _Launch,
    sockets: _Sockets,
    stop_signal: int,
    program: "LocalProgram | None",
    options: Mapping[str, Any],
    confirmation: Path | None,
) -> "_Follow":
    """Start a program that is not registered. A file's worker or job is recorded instead."""
    start = _start(launch, sockets, is_of_file=program is not None)

    from waypost._cli.client_log import log_events
    from waypost._supervisor.child import follow_unregistered

    log_events()
    if program is None:
        return follow_unregistered(start, stop_signal)

    from waypost._supervisor.job_times import seconds_until_next_run
    from waypost._supervisor.records import Recorder

    guard = _guard_of(program, confirmation, options["server"])
    # Only a deployed job is started by a timer, so a run by hand has no next run that it delays.
    has_timer = program.times and confirmation is not None
    due_in_s = seconds_until_next_run(program.times) if has_timer else None
    return Recorder(program.name, program.kind, options, due_in_s).follow(start, stop_signal, guard)


def _start_provider(
    launch: _Launch,
    sockets: _Sockets,
    settings: InstanceSettings,
    stop_signal: int,
    program: "LocalProgram | None",
    options: Mapping[str, Any],
    confirmation: Path | None,
) -> "_Follow":
    """Start a program, which the returned coroutine keeps registered."""
    load_from = options.get("load_from", "")
    if load_from:
        # The program is a model server. Its streamed responses end by themselves, so give them the
        # whole drain time to finish.
        settings.options.setdefault("drain", DRAIN_S)

    ready_port = settings.ready_port()
    ready_socket = open_ready_port(ready_port) if ready_port else None
    # This process serves the ready port, so the program must not open it too.
    os.environ.pop(READY_PORT_VARIABLE, None)

    # The hooks in the program report to this process through the channel.
    listener, address = channel.listen()
    launch.env.update({"WAYPOST_SERVICE": settings.name, RUN_VARIABLE: settings.name})
    launch.env.update(channel.variable_for(hook_key(settings.name), address))

    own_sockets = filter(None, (*sockets, listener, ready_socket))
    start = _start(launch, own_sockets, is_of_file=program is not None)

    from waypost._cli.run.provider import RunCommand
    from waypost._supervisor.program_server import ProgramServer

    if "mtls" not in options:
        server = ProgramServer(settings, listener, address.secret, load_from)
    else:
        from waypost._supervisor.mtls import ProtectedServer

        server = ProtectedServer(
            settings,
            listener,
            address.secret,
            load_from,
            port=options.get("mtls_port"),
            open_paths=value_of(options, "open"),
            expects_enforcement=program is not None and program.mtls == "enforced",
        )

    if program is not None and not is_given("port"):
        from waypost._application.local_programs import fixed_port

        # The server's error messages name the setting that has chosen the port.
        server.port_source = "port" if fixed_port(program, os.environ) else "$PORT"

    guard = _guard_of(program, confirmation, options["server"])
    return RunCommand(server, ready_socket, stop_signal).run(start, guard)


def _start(launch: _Launch, sockets: _Sockets, *, is_of_file: bool) -> "Start":
    """Start the program as a child that does not hold the ``sockets`` of this process."""
    if sys.platform == "win32":
        from waypost._supervisor.windows import start_program

        return lambda _: start_program(*launch)

    supervisor = fork_supervisor(*launch, sockets)

    from waypost._supervisor.child import DESCENDANTS_S, follow_program

    # A stop also waits for the program's child processes, such as a server behind a shell script.
    # For a program of a file, its setting "drain" limits that wait, so no other limit applies.
    descendants_s = None if is_of_file else DESCENDANTS_S
    return partial(follow_program, supervisor, descendants_s)


def _environment(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables to add to the program's environment."""
    env = {variable: options[key] for key, variable in _VARIABLES.items() if key in options}

    # Pass on only --namespace. The program reads the other sources of a namespace by itself.
    if options["namespace"] is not None:
        env[NAMESPACE_VARIABLE] = options["namespace"] or NO_NAMESPACE
    # Do not pass on the default server, which would take precedence over the program's .env file.
    if is_given("server"):
        env[ADDRESS_VARIABLE] = _without_secret(options["server"].strip())
    if "no_patch" in options:
        env[NO_PATCH_VARIABLE] = ",".join(options["no_patch"])

    # An enclosing 'waypost run' may have set these variables, so reset them. A space stands for a
    # program that only calls. For a provider, _start_provider() sets both variables again.
    env |= {RUN_VARIABLE: " ", channel.CHANNEL_VARIABLE: ""}
    return env | {"PYTHONPATH": python_path(os.environ.get("PYTHONPATH", ""))}


def _without_secret(server: str) -> str:
    """Return the program's ``$WAYPOST``, which must not contain a token.

    Debug pages and error reports show the environment, so a connection string with a token is
    passed in a private file.
    """
    if server.startswith("@"):
        return f"@{Path(server[1:]).absolute()}"  # The program may change its directory.
    return in_private_file(server) if may_have_token(server) else server


def _replace(command: Sequence[str], env: Mapping[str, str]) -> int:
    """Replace this process with the program. Return an exit code on Windows or after an error."""
    try:
        if sys.platform == "win32":
            from waypost._supervisor.windows import run_in_foreground

            return run_in_foreground(command, env)

        # Python ignores these signals, and the program would inherit that.
        for number in signal.SIGPIPE, signal.SIGXFSZ:
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(command[0], list(command), {**os.environ, **env})
    except OSError as error:
        from waypost._supervisor.child import report_failed_start

        return report_failed_start(command[0], error)
