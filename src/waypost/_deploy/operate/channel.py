"""The messages that ``waypost exec`` and ``waypost logs`` exchange with a process on a machine.

A deploy makes calls (``connection.py``), whereas these commands stream in both directions. Each
message is a length followed by MessagePack. The machine first sends its ``Inventory``. Then:

- ``waypost exec`` sends ``Enter``, waits for ``Ready``, and sends ``Start``. ``Input`` and
  ``Output`` flow until the machine sends ``Exit``.
- ``waypost logs`` sends a ``LogQuery``, and receives ``LogLine`` messages and ``CaughtUp``.

The *client* is the ``waypost`` process that the user runs. The machine ends its work when the
client's heartbeats stop.
"""

import io
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Annotated, Final, TypeVar

import msgspec

from waypost._deploy import connection, systemd_host
from waypost._deploy.connection import Lost
from waypost._deploy.operate.inventory import DeployedProgram, Selection, programs_on
from waypost.errors import Rejected, WaypostError

CHUNK_BYTES: Final = 65_536
"""The most that one read returns, which is the capacity of a pipe."""
_LENGTH_BYTES: Final = 4
_MESSAGE_BYTES_MAX: Final = 16 * 2**20
"""More than any command line. It limits what a compromised program can make the client store."""
_TIME_US_MAX: Final = 2**57
"""A time in the year 6536. A far later one could not be printed, and would end the whole log."""
_HEARTBEAT_S: Final = 5.0
"""Many heartbeats fit into ``connection.SILENCE_S``, so a late one does no harm."""
_CONNECT_TIMEOUT: Final = "-o", "ConnectTimeout=10"
"""Without it, a machine that is off would hold up the others for two minutes."""
_CLOSE_S: Final = 15.0
"""How long a machine may clean up, which includes stopping the remote command."""


class Message(msgspec.Struct, frozen=True, tag=True):
    """The base of all messages."""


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
    window: WindowSize | None = None
    """The size of the command's terminal, or None for pipes."""
    terminal_type: str = ""


class Input(Message, frozen=True):
    data: bytes
    """Empty at the end of the input."""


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


class LogLine(Message, frozen=True):
    time_us: Annotated[int, msgspec.Meta(ge=0, le=_TIME_US_MAX)]
    program: str
    version: str
    replica: str
    is_from_systemd: bool
    text: str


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
    | LogLine
    | CaughtUp
)
_M = TypeVar("_M", bound=Message)


class Channel:
    """One end of a connection, on unbuffered streams. Any thread may send, and one may receive."""

    def __init__(self, incoming: IO[bytes], outgoing: IO[bytes], name: str = "") -> None:
        self.incoming = incoming
        self.outgoing = outgoing
        self._prefix = f"{name}: " if name else ""
        self._lock = threading.Lock()

    def send(self, message: Message) -> None:
        """Send a message. The receiving thread notices a broken connection."""
        body = msgspec.msgpack.encode(message)
        with self._lock, suppress(OSError, ValueError):
            write_all(self.outgoing, len(body).to_bytes(_LENGTH_BYTES) + body)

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
            raise Rejected(self._prefix + message.text)
        return message

    def expect(self, kind: type[_M]) -> _M:
        """Like ``receive``, for a message of one kind."""
        message = self.receive()
        if not isinstance(message, kind):
            raise self._garbled()
        return message

    def _read_message(self) -> Message:
        length = int.from_bytes(self._read(_LENGTH_BYTES))
        if length > _MESSAGE_BYTES_MAX:
            raise self._garbled()

        try:
            return _DECODER.decode(self._read(length))
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise self._garbled() from None

    def _read(self, count: int) -> bytes:
        data = bytearray()
        with suppress(OSError, ValueError):
            while len(data) < count:
                chunk = self.incoming.read(count - len(data))
                if not chunk:
                    break
                data += chunk

        if len(data) < count:
            raise Lost(f"{self._prefix}The connection has ended.")
        return bytes(data)

    def _garbled(self) -> Rejected:
        return Rejected(f"{self._prefix}A message is invalid. Install the same Waypost everywhere.")


def write_all(stream: IO[bytes], data: bytes) -> None:
    """Write to an unbuffered stream, which may take only a part at a time."""
    while data:
        written = stream.write(data)
        data = data[written:]


def in_background(function: Callable[..., object], *arguments: object) -> None:
    """Run a function in a thread that does not delay the exit."""
    threading.Thread(target=function, args=arguments, daemon=True).start()


@contextmanager
def open_channel(target: str, subcommand: str) -> Generator[Channel]:
    """Start a subcommand's process on a target of ``ssh``, or on this machine for ""."""
    command = connection.machine_command(target, subcommand, *_CONNECT_TIMEOUT)
    process = subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdin is not None
    assert process.stdout is not None

    channel = Channel(process.stdout, process.stdin, target)
    is_closed = threading.Event()

    def keep_alive() -> None:
        while not is_closed.wait(_HEARTBEAT_S):
            channel.send(Heartbeat())

    try:
        with connection.explaining_ssh_failure(target, process):
            connection.await_greeting(target, process.stdout)
        in_background(keep_alive)
        yield channel
    finally:
        is_closed.set()
        process.stdin.close()
        process.stdout.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_CLOSE_S)
        process.kill()
        process.wait()


def serve_standard_streams(serve: Callable[[Channel], None]) -> None:
    """Run the machine's side: send the greeting and the inventory, and then call ``serve``."""
    assert sys.platform != "win32"
    with suppress(OSError):
        # Leave the terminal's session, so that Ctrl-C cannot interrupt the cleanup. This process
        # notices the end of its input instead.
        os.setsid()
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    channel = Channel(io.FileIO(0, "r", closefd=False), io.FileIO(1, "w", closefd=False))
    # The output of a shell's startup file may lack its last newline.
    write_all(channel.outgoing, b"\n" + connection.GREETING)

    try:
        if os.geteuid() != 0:
            raise Rejected("Only root can do that. Use sudo, or name the machines with --ssh.")
        systemd_host.require_systemd()

        machine = socket.gethostname().partition(".")[0]
        channel.send(Inventory(machine, programs_on(Path("/"))))
        serve(channel)
    except WaypostError as error:
        channel.send(Failure(error.message))
