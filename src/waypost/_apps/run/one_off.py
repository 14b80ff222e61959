"""``waypost run --one-off``, which is the main process of a unit of ``waypost exec``."""

import io
import os
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from waypost._apps.client_log import log_warnings
from waypost._apps.deploy.connection import Connection
from waypost._apps.deploy.operate.channel import Channel, Exit, Failure, Output, Ready, Start
from waypost._apps.deploy.operate.one_off_process import OneOffProcess
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.options import value_of
from waypost._apps.proxy.serving import serving
from waypost._apps.run.child import NOT_EXECUTABLE, NOT_FOUND
from waypost._apps.run.from_file import local_program, read_named_program
from waypost._apps.run.invocation import Invocation
from waypost._apps.run.launch import (
    Launch,
    prepare_launch,
    variables_from_file,
    variables_from_options,
)
from waypost._base.os.executables import fault_of
from waypost._client.lifecycle.sockets import loopback_users
from waypost.errors import Rejected, WaypostError


def run_one_off(file: Path, invocation: Invocation) -> int:
    """Run the command that arrives on the standard input, without registering or recording it.

    The command's exit code goes to ``waypost exec``. The unit succeeds whatever that code is.
    """
    written = read_named_program(file, invocation)
    namespace = written.namespace or invocation.namespace

    channel = Channel(Connection(io.FileIO(0, "r", closefd=False), io.FileIO(os.dup(1), "w")))
    os.dup2(2, 1)  # Nothing but messages may reach the socket.

    try:
        program = replace(local_program(written, invocation.flags), command=())
        invocation = invocation._replace(namespace=namespace, file_entry=program)
        launch = _prepare(program, invocation)
        channel.send(Ready())
        channel.send(Exit(_run(channel, launch, program.name, invocation.options)))
    except WaypostError as error:
        channel.send(Failure(error.message))
    return 0


def _prepare(program: LocalProgram, invocation: Invocation) -> Launch:
    """Prepare the variables and the upstreams that the command gets from its program."""
    variables = variables_from_options(invocation) | variables_from_file(program)
    variables["WAYPOST_SERVICE"] = program.name
    return prepare_launch((), program, variables, _upstreams_to_open(program))


def _upstreams_to_open(program: LocalProgram) -> list[str]:
    """Return the values of ``--upstream`` that a command of ``waypost exec`` must open itself.

    An upstream such as "db:5432" has a fixed port. If the program is running on this machine, its
    proxy already listens on that port, and the command calls through that proxy.
    """
    fixed_ports = [int(key) for key in program.table.upstreams if key.isdecimal()]
    open_ports = [port for port in fixed_ports if _is_offered_by_replica(port)]

    def is_already_open(upstream: str) -> bool:
        return any(upstream.endswith(f":{port}") for port in open_ports)

    upstreams = value_of(program.options, "upstream")
    return [upstream for upstream in upstreams if not is_already_open(upstream)]


def _is_offered_by_replica(port: int) -> bool:
    """Return True if a running replica of the program listens on an upstream's fixed port.

    Any listener that belongs to this process's user is taken to be such a replica. The result is
    False if nobody listens on the port.

    Raises:
        Rejected: Another user listens there, and would receive the command's calls and passwords.
    """
    assert sys.platform != "win32"
    users = loopback_users(port)
    if users - {os.geteuid()}:
        raise Rejected(
            f"Another program listens on the port {port}, which this one needs for an upstream. "
            f"Find it with 'ss -ltnp sport {port}', and stop it."
        )
    return bool(users)


def _run(channel: Channel, launch: Launch, caller: str, options: Mapping[str, Any]) -> int:
    start = channel.expect(Start)
    env = {**os.environ, **launch.env}
    try:
        process = OneOffProcess(channel, start, env, launch.directory)
    except OSError as error:
        name = start.command[0].decode(errors="replace")
        text = fault_of(name, env.get("PATH"), launch.directory) or (
            f"Cannot run {name!r} ({error.strerror}). For a shell's syntax, use sh -c."
        )
        ending = "\n" if start.window is None else "\r\n"
        channel.send(Output(f"waypost: {text}{ending}".encode(), is_error=True))
        return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE

    log_warnings()
    with ExitStack() as stack:
        if launch.upstreams:
            stack.enter_context(serving(launch.upstreams, caller, options))
        return process.wait()
