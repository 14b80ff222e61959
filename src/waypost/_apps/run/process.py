"""Starts the program of ``waypost run``, and waits for its end.

A program with a service name, an upstream or a ``--file`` runs as a child, because this process has
work to do beside it. Any other program replaces this process.

Any time before a child's start prolongs every restart, so the child starts first:

1. ``_fork`` starts the program, before the client is imported and before any thread exists. It
   returns ``attach``, an async function that later connects the event loop to the child.
2. ``_start_registered`` or ``_start_unregistered`` returns a coroutine that calls ``attach``,
   forwards signals to the program, and returns when the program has ended. It also starts the
   guard that stops a deployed program that a later deploy has superseded.
3. ``_run_event_loop`` runs that coroutine.
4. ``_end_like_program`` turns its result into the exit of this process.

The imports for the later steps are therefore lazy, and are first used after the call of ``_fork``.
"""

import os
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
lazy import asyncio
lazy from concurrent.futures import Future

from waypost._apps.file.options import for_program_in_file, value_of
from waypost._apps.proxy.serving import access_log_variables, serving
from waypost._apps.run.invocation import Invocation, settings_of
from waypost._apps.run.launch import (
    Launch,
    prepare_launch,
    variables_from_file,
    variables_from_options,
)
from waypost._apps.run.memory_limit import MemoryLimit, own_cgroup
from waypost._apps.run.supervisor import check_in_child, fork_supervisor
from waypost._client.lifecycle import channel
from waypost._client.lifecycle.settings import DRAIN_S, InstanceSettings, hook_key
from waypost._client.lifecycle.sockets import open_ready_port
from waypost._client.settings.extras import require_proxy
from waypost._client.settings.variables import READY_PORT_VARIABLE
from waypost.errors import Invalid
from waypost.integrations._instrument.program import RUN_VARIABLE
lazy from waypost._apps.client_log import log_events, log_warnings
lazy from waypost._apps.file.local_programs import port_in_table
lazy from waypost._apps.file.schedules import AWAITED_VARIABLE
lazy from waypost._apps.run.child import (
    DESCENDANTS_S,
    Program,
    Start,
    end_like,
    follow_program,
    follow_unregistered,
    report_failed_start,
    unguarded,
)
lazy from waypost._apps.run.dependencies import wait_for_services
lazy from waypost._apps.run.locked import LockedProgram
lazy from waypost._apps.run.mtls import ProtectedServer
lazy from waypost._apps.run.program_server import ProgramServer
lazy from waypost._apps.run.provider import ProgramProvider
lazy from waypost._apps.run.runs import hide_info_logs_of_this_thread, recorder_for
lazy from waypost._apps.run.singleton import Singleton, require_registry
lazy from waypost._apps.run.standing import StandingGuard, lost_paths, send_failed_start
lazy from waypost._base.protocol.native.programs import is_memory_failure
lazy from waypost._base.protocol.native.standing import FailedStart
lazy from waypost._client.lifecycle.claim import Claim
lazy from waypost._client.lifecycle.server import Events

# The ended program, the error that kept it from starting, or an exit code to use instead.
type _Outcome = Program | OSError | int
# Forwards signals to a program, and returns when the program has ended.
type _UntilExit = Coroutine[Any, Any, _Outcome]


def run_program(invocation: Invocation, make_printer: Callable[[], Events]) -> int:
    """Run a program to its end, and return its exit code.

    ``make_printer`` returns the object that shows the instance's events. It is called after the
    program's start, which its imports would delay.
    """
    service = invocation.service
    file_entry = invocation.file_entry
    options = invocation.options

    if sys.platform == "win32" and options.get("stop_signal") not in (None, "TERM"):
        raise Invalid(
            "Windows has no such signals, so the program is stopped with Ctrl-Break. Remove "
            "--stop-signal."
        )

    awaited = _take_dependencies() if invocation.is_deployed else []
    if invocation.needs_lock:
        require_registry(invocation)
    elif awaited and not _await_dependencies(awaited, invocation.server):
        return 0

    # The access log covers the proxy and the program.
    os.environ |= access_log_variables(options, is_json=invocation.is_json)
    variables = variables_from_options(invocation)

    needs_parent = file_entry is not None or service is not None or "upstream" in options
    if not needs_parent:
        return _replace_this_process(invocation.command, variables)

    if file_entry is not None:
        variables |= variables_from_file(file_entry)
    settings = None if service is None else settings_of(service, invocation)
    if "mtls" in options:
        require_proxy()
    launch = prepare_launch(
        invocation.command, file_entry, variables, value_of(options, "upstream")
    )

    if invocation.needs_lock:
        until_exit = _start_singleton(invocation, launch, awaited)
    elif settings is None:
        until_exit = _start_unregistered(invocation, launch)
    else:
        until_exit = _start_registered(invocation, launch, settings, make_printer)

    outcome = _run_event_loop(invocation, launch, until_exit)
    return _end_like_program(outcome, launch)


def _take_dependencies() -> list[str]:
    """Return the services that a scheduled job calls, and hide their variable from the program."""
    awaited = os.environ.pop(AWAITED_VARIABLE, "")
    return awaited.split(",") if awaited else []


def _await_dependencies(services: Sequence[str], server: str) -> bool:
    """Wait until some services are ready. Return False after a stop signal."""

    def wait() -> bool:
        asyncio.run(wait_for_services(services, server))
        return True

    return check_in_child(wait)


def _replace_this_process(command: Sequence[str], env: Mapping[str, str]) -> int:
    """Replace this process with the program. Return an exit code on Windows or after an error."""
    try:
        if sys.platform == "win32":
            from waypost._apps.run.windows import run_in_foreground

            return run_in_foreground(command, env)

        # Python ignores these signals, and the program would inherit that.
        for number in signal.SIGPIPE, signal.SIGXFSZ:
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(command[0], list(command), {**os.environ, **env})
    except OSError as error:
        return report_failed_start(command[0], error, env)


# Starting the program as a child


def _start_unregistered(invocation: Invocation, launch: Launch) -> _UntilExit:
    """Start a program that is not an instance. The runs of a file's worker or job are recorded."""
    attach = _fork(invocation, launch, launch.upstream_sockets)

    log_events()
    file_entry = invocation.file_entry
    if file_entry is None:
        return follow_unregistered(attach, invocation.stop_signal)

    hide_info_logs_of_this_thread()
    guard = _guard_of(invocation)
    watch = unguarded if guard is None else guard.watch_under_systemd
    return recorder_for(file_entry, invocation).follow(attach, invocation.stop_signal, watch)


def _start_singleton(invocation: Invocation, launch: Launch, awaited: list[str]) -> _UntilExit:
    """Fork a supervisor, which starts the program once the returned coroutine holds the lock."""
    assert invocation.file_entry is not None
    limit = _memory_limit(invocation)
    locked = LockedProgram(
        launch.command,
        launch.env,
        launch.directory,
        launch.upstream_sockets,
        invocation.stop_signal,
    )
    attach = limit.explaining(partial(follow_program, locked.supervisor, None))

    recorder = recorder_for(invocation.file_entry, invocation)
    guard = _guard_of(invocation)
    watch = unguarded if guard is None else guard.watch_under_systemd
    return Singleton(invocation, locked, attach, recorder, awaited).follow(watch)


def _start_registered(
    invocation: Invocation,
    launch: Launch,
    settings: InstanceSettings,
    make_printer: Callable[[], Events],
) -> _UntilExit:
    """Start a program, which the returned coroutine keeps registered."""
    if invocation.options.get("load_from"):
        # The program is a model server. Its streamed responses end by themselves, so give them the
        # whole drain time to finish.
        settings.options.setdefault("drain", DRAIN_S)

    ready_port = settings.ready_port()
    ready_socket = open_ready_port(ready_port) if ready_port else None
    # This process serves the ready port, so the program must not open it too.
    os.environ.pop(READY_PORT_VARIABLE, None)

    # Waypost's hooks inside a Python program report to this process through the channel.
    listener, address = channel.listen()
    env = {
        **launch.env,
        "WAYPOST_SERVICE": settings.name,
        RUN_VARIABLE: settings.name,
        **channel.variable_for(hook_key(settings.name), address),
    }

    own_sockets = filter(None, (*launch.upstream_sockets, listener, ready_socket))
    attach = _fork(invocation, launch._replace(env=env), own_sockets)

    server = _server_of(invocation, settings, listener, address)
    guard = _guard_of(invocation)
    if guard is not None:
        server.claim = Claim(guard.note_original)

    watch = unguarded if guard is None else guard.watch_under_systemd
    provider = ProgramProvider(
        server,
        ready_socket,
        make_printer(),
        invocation.stop_signal,
        is_deployed=invocation.is_deployed,
    )

    async def follow() -> _Outcome:
        outcome: _Outcome = await provider.run(attach, watch)
        if invocation.confirmation is None or not provider.has_failed_to_start:
            return outcome

        if isinstance(outcome, OSError):
            outcome = report_failed_start(launch.command[0], outcome, launch.env, launch.directory)
        exit_code = outcome if isinstance(outcome, int) else outcome.exit_code
        why_killed = "" if isinstance(outcome, int) else outcome.why_killed
        reason = why_killed if is_memory_failure(why_killed) else ""
        failure = FailedStart(settings.get("id"), exit_code, reason)
        await send_failed_start(invocation.confirmation, invocation.server, failure)
        return outcome

    return follow()


def _fork(invocation: Invocation, launch: Launch, own_sockets: Iterable[socket.socket]) -> Start:
    """Start the program as a child that does not inherit ``own_sockets``.

    Returns:
        An async function that attaches the event loop to the child, and returns the running
        ``Program``. Its argument is a check for whether the program has turned into a daemon.
        Windows cannot fork, so the program starts there only when that function is called.
    """
    if sys.platform == "win32":
        from waypost._apps.run.windows import start_program

        # Daemons exist only on Unix, so the check is not used.
        return lambda _daemon_check: start_program(launch.command, launch.env, launch.directory)

    limit = _memory_limit(invocation)
    supervisor = fork_supervisor(launch.command, launch.env, launch.directory, own_sockets)

    # A stop also waits for the program's child processes, such as a server behind a shell script.
    # For a program of a file, its setting "drain" limits that wait, so no other limit applies.
    descendants_s = DESCENDANTS_S if invocation.file_entry is None else None
    return limit.explaining(partial(follow_program, supervisor, descendants_s))


def _memory_limit(invocation: Invocation) -> MemoryLimit:
    # Only a deployed program has a cgroup to itself.
    return MemoryLimit(own_cgroup() if invocation.is_deployed else None)


def _server_of(
    invocation: Invocation,
    settings: InstanceSettings,
    listener: socket.socket,
    address: channel.ChannelAddress,
) -> ProgramServer:
    """Return the object that observes the program's server, and with --mtls puts a proxy in front.

    ``listener`` and ``address`` belong to the channel on which the program's hooks report.
    """
    file_entry = invocation.file_entry
    options = invocation.options
    load_from = options.get("load_from", "")

    if "mtls" not in options:
        server = ProgramServer(settings, listener, address.secret, load_from)
    else:
        server = ProtectedServer(
            settings,
            listener,
            address.secret,
            load_from,
            port=options.get("mtls_port"),
            open_paths=value_of(options, "open"),
            expects_enforcement=file_entry is not None and file_entry.mtls == "enforced",
            is_deployed=invocation.is_deployed,
            is_in_file=file_entry is not None,
        )

    if file_entry is not None and "port" not in invocation.flags:
        # The server's error messages name the setting that has chosen the port.
        server.port_source = "port" if port_in_table(file_entry, os.environ) else "$PORT"
    return server


def _guard_of(invocation: Invocation) -> StandingGuard | None:
    """Return the guard, which starts once the program is running.

    The guard of a deployed service or worker polls the registry, and stops the program if a later
    deploy forbids it to run. A job or a program that was started by hand has no guard.
    """
    file_entry = invocation.file_entry
    if file_entry is None or invocation.confirmation is None or file_entry.kind == "job":
        return None

    paths = *file_entry.table.volumes, *file_entry.table.temporary
    find_lost = partial(lost_paths, file_entry.file.absolute().parent, paths)
    return StandingGuard(invocation.confirmation, invocation.server, file_entry.stop_s, find_lost)


# Waiting for the child's end


def _run_event_loop(invocation: Invocation, launch: Launch, until_exit: _UntilExit) -> _Outcome:
    """Wait for the program's end. Meanwhile, serve the upstreams, if there are any."""
    reworded = str if invocation.file_entry is None else for_program_in_file
    log_warnings(reworded, has_lock=invocation.needs_lock)
    if not launch.upstreams:
        return asyncio.run(until_exit)

    with serving(launch.upstreams, _caller_name(invocation, launch), invocation.options) as proxy:
        return asyncio.run(_follow_beside_proxy(proxy.ended, until_exit))


def _caller_name(invocation: Invocation, launch: Launch) -> str:
    """Return the name under which the proxy makes the program's calls."""
    if invocation.service:
        return invocation.service

    environment = {**os.environ, **launch.env}
    return environment.get("WAYPOST_SERVICE") or Path(launch.command[0]).stem


async def _follow_beside_proxy(proxy_ended: Future[None], until_exit: _UntilExit) -> _Outcome:
    """Follow the program. If its proxy fails, drain and stop it, because it can make no calls."""
    loop = asyncio.get_running_loop()

    def stop(_: object) -> None:
        with suppress(RuntimeError):  # The loop closes when the program has ended.
            loop.call_soon_threadsafe(signal.raise_signal, signal.SIGTERM)

    proxy_ended.add_done_callback(stop)
    return await until_exit


def _end_like_program(outcome: _Outcome, launch: Launch) -> int:
    """Return the exit code for this process, or die of the signal that killed the program."""
    if isinstance(outcome, OSError):
        return report_failed_start(launch.command[0], outcome, launch.env, launch.directory)
    if isinstance(outcome, int):
        return outcome
    return end_like(outcome)
