"""The messages that ``waypost exec`` and ``waypost logs`` exchange with a process on a machine.

A deploy makes calls, whereas these commands stream in both directions. Each frame of the
``connection`` holds MessagePack. The machine first sends its ``Inventory``. Then:

- ``waypost exec`` sends ``Enter``, waits for ``Ready``, and sends ``Start``. ``Input`` and
  ``Output`` flow until the machine sends ``Exit``.
- ``waypost logs`` sends a ``LogQuery``, and receives ``LogLines`` messages and ``CaughtUp``.

The machine ends its work when the heartbeats of its client, the user's ``waypost``, stop.

The messages after ``Enter`` reach a program's unit, which keeps the build that deployed it, and
sends no greeting. Their encoding must therefore stay as it is.
"""

import os
import select
import socket
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import msgspec

from waypost._apps.deploy import connection, systemd_host
from waypost._apps.deploy.connection import Connection, Dialect, greeting_for
from waypost._apps.deploy.operate.inventory import DeployedProgram, Selection, programs_on
from waypost._base.decoding import UNDECODABLE
from waypost.errors import Rejected, WaypostError

CHUNK_BYTES: Final = 65_536  # The most that one read returns: the capacity of a pipe.

# The latest valid time, in the year 6536. A far later one could not be printed, and would end the
# whole log.
_TIME_US_MAX: Final = 2**57

# The time between heartbeats. Many fit into `connection.SILENCE_S`, so a late one does no harm.
_HEARTBEAT_S: Final = 5.0

# Without this ssh option, a machine that is off would hold up the others for two minutes.
_CONNECT_TIMEOUT: Final = "-o", "ConnectTimeout=10"

_CLOSE_S: Final = 15.0  # How long a machine may clean up, including stopping the remote command.


class Message(msgspec.Struct, frozen=True, tag=True): ...


class Heartbeat(Message, frozen=True):
    """The client is still there."""


class Failure(Message, frozen=True):
    text: str


class Inventory(Message, frozen=True):
    machine: str
    programs: list[DeployedProgram]


class Enter(Message, frozen=True):
    """Asks a machine to start a systemd unit of a program, which handles all later messages."""

    program: DeployedProgram


class Ready(Message, frozen=True):
    """The unit waits for its command."""


class WindowSize(Message, frozen=True):
    rows: int
    columns: int


class Start(Message, frozen=True):
    command: list[bytes]
    window: WindowSize | None = None  # The size of the command's terminal, or None for pipes.
    terminal_type: str = ""


class Input(Message, frozen=True):
    data: bytes  # The next bytes of the input, or no bytes at its end.


class InputTaken(Message, frozen=True):
    """Acknowledges one ``Input``, so that unread input cannot pile up ahead of the heartbeats."""


class Output(Message, frozen=True):
    data: bytes
    is_error: bool = False


class Exit(Message, frozen=True):
    code: int


class LogQuery(Message, frozen=True):
    selection: Selection
    lines: int | None = None
    since_ms: int | None = None
    until_ms: int | None = None
    pattern: str = ""
    follows: bool = False


class LogLine(msgspec.Struct, frozen=True, array_like=True):
    time_us: Annotated[int, msgspec.Meta(ge=0, le=_TIME_US_MAX)]
    program: str
    version: str
    replica: str
    is_from_systemd: bool
    text: str


class LogLines(Message, frozen=True):
    """The lines from one read of the journal, with the oldest first."""

    lines: list[LogLine]


class CaughtUp(Message, frozen=True):
    """All earlier lines have been sent."""


_DECODER: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(
    Heartbeat
    | Failure
    | Inventory
    | Enter
    | Ready
    | WindowSize
    | Start
    | Input
    | InputTaken
    | Output
    | Exit
    | LogQuery
    | LogLines
    | CaughtUp
)


class Channel:
    """The messages of a connection. Any thread may send, and one may receive."""

    def __init__(self, frames: Connection) -> None:
        self.connection = frames

    def send(self, message: Message) -> None:
        """Send a message. The receiving thread notices a broken connection."""
        self.connection.send(msgspec.msgpack.encode(message))

    def receive(self) -> Message:
        """Return the next message that is no heartbeat.

        Raises:
            Lost: The connection has ended.
            Rejected: The other end has reported a failure, or has sent something else.
        """
        message = self._read_message()
        while isinstance(message, Heartbeat):
            message = self._read_message()

        if isinstance(message, Failure):
            raise Rejected(self.connection.prefix + message.text)
        return message

    def expect[M: Message](self, kind: type[M]) -> M:
        """Return the next message, and raise if it is not of this kind. See ``receive``."""
        message = self.receive()
        if not isinstance(message, kind):
            raise self.connection.garbled()
        return message

    def raw_input(self) -> Iterator[bytes]:
        """Yield the client's bytes without decoding them, until it ends or falls silent."""
        descriptor = self.connection.incoming.fileno()
        while True:
            readable, _, _ = select.select([descriptor], [], [], connection.SILENCE_S)
            data = os.read(descriptor, CHUNK_BYTES) if readable else b""
            if not data:
                return
            yield data

    def _read_message(self) -> Message:
        try:
            return _DECODER.decode(self.connection.receive())
        except UNDECODABLE:
            raise self.connection.garbled() from None


def greeting() -> bytes:
    """Return the greeting of ``exec`` and ``logs``, which changes with any of their messages."""
    return greeting_for([("message", _DECODER.type)])


@contextmanager
def open_channel(target: str, subcommand: str) -> Generator[Channel]:
    """Start a subcommand's process on a target of ``ssh``, or on this machine for ""."""
    heartbeat = msgspec.msgpack.encode(Heartbeat())
    dialect = Dialect(greeting(), heartbeat, _HEARTBEAT_S, _CLOSE_S, _CONNECT_TIMEOUT)
    with connection.connect(target, subcommand, dialect) as machine:
        yield Channel(machine)


def serve_standard_streams(serve: Callable[[Channel], None]) -> None:
    """Run the machine's side: send the greeting and the inventory, and then call ``serve``."""
    assert sys.platform != "win32"
    client = connection.accept(greeting())
    if client is None:
        return

    channel = Channel(client)
    try:
        if os.geteuid() != 0:
            raise Rejected("Only root can do that. Use sudo, or name the machines with --ssh.")
        systemd_host.require_systemd()

        machine = socket.gethostname().partition(".")[0]
        channel.send(Inventory(machine, programs_on(Path("/"))))
        serve(channel)
    except WaypostError as error:
        channel.send(Failure(error.message))
