"""``waypost run --one-off``, which is the main process of a unit of ``waypost exec``."""

import io
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from waypost._apps.client_log import log_warnings
from waypost._apps.deploy.connection import Connection
from waypost._apps.deploy.operate.channel import Channel, Exit, Failure, Output, Ready, Start
from waypost._apps.deploy.operate.one_off_process import OneOffProcess
from waypost._apps.proxy.outbound.upstreams import Upstream
from waypost._apps.run.child import NOT_EXECUTABLE, NOT_FOUND
from waypost._base.os.executables import fault_of
from waypost._cli import exits
from waypost._cli.proxy import serving
from waypost._client.lifecycle.sockets import loopback_users
from waypost.errors import Rejected, WaypostError


class Surroundings(NamedTuple):
    """What a command gets from its program."""

    env: Mapping[str, str]
    directory: Path | None
    upstreams: Sequence[Upstream]
    options: Mapping[str, Any]


def is_offered_by_replica(port: int) -> bool:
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


def run_one_off(caller: str, prepare: Callable[[], Surroundings]) -> int:
    """Run the command that arrives on the standard input, without registering or recording it.

    The command's exit code goes to ``waypost exec``. The unit succeeds whatever that code is.
    """
    channel = Channel(Connection(io.FileIO(0, "r", closefd=False), io.FileIO(os.dup(1), "w")))
    os.dup2(2, 1)  # Nothing but messages may reach the socket.

    try:
        surroundings = prepare()
        channel.send(Ready())
        channel.send(Exit(_run(channel, caller, surroundings)))
    except WaypostError as error:
        channel.send(Failure(error.message))
    return exits.OK


def _run(channel: Channel, caller: str, surroundings: Surroundings) -> int:
    start = channel.expect(Start)
    env = {**os.environ, **surroundings.env}
    try:
        process = OneOffProcess(channel, start, env, surroundings.directory)
    except OSError as error:
        name = start.command[0].decode(errors="replace")
        text = fault_of(name, env.get("PATH"), surroundings.directory) or (
            f"Cannot run {name!r} ({error.strerror}). For a shell's syntax, use sh -c."
        )
        ending = "\n" if start.window is None else "\r\n"
        channel.send(Output(f"waypost: {text}{ending}".encode(), is_error=True))
        return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE

    log_warnings()
    with ExitStack() as stack:
        if surroundings.upstreams:
            stack.enter_context(serving(surroundings.upstreams, caller, surroundings.options))
        return process.wait()
