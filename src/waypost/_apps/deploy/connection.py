"""The connection between a command and its process on a machine, here or through ``ssh``.

``waypost deploy``, ``exec`` and ``logs`` start themselves on each machine, as root, and talk over
that process's standard streams.

The machine first greets the command with a line that has its version and a digest of its messages'
types, because the builds between two versions share a number. If the command has the same line, it
sends that line back. Otherwise, it only disconnects, since it cannot know what the machine would
make of a message. Every build must keep the beginning of that line, by which all others recognize
it.

Both sides then send frames, each of which is a length followed by a message. The machine ends its
work when the command's heartbeats stop.
"""

import hashlib
import io
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from typing import IO, Any, Final, NamedTuple

import msgspec
from msgspec import inspect

from waypost._base.installation import __version__
from waypost._base.os.terminal import warn
from waypost.errors import Rejected, Unavailable

# The pattern for the greeting. It matches the end of a line, because a shell's startup file may
# print text without a newline.
_GREETING: Final = re.compile(rb"waypost deploy (\d[ -~]{0,80})\n\Z")

# The length of a build's digest, which tells builds apart and is still easy to compare by eye.
_DIGEST_CHARS: Final = 12

SERVE_OPTION: Final = "--as-machine"

# How long a machine waits for a heartbeat. A laptop that changes its network needs less.
SILENCE_S: Final = 60.0

_LENGTH_BYTES: Final = 4

# The maximum size of a message, which is more than any survey or command line. It limits what a
# compromised peer can make us store.
_MESSAGE_BYTES_MAX: Final = 16 * 2**20

# The path at which the guide links the command.
_INSTALLED_COMMAND: Final = "/usr/local/bin/waypost"

# With the default of three missed replies, ssh notices a lost machine after 30 s.
_SSH: Final = "ssh", "-T", "-o", "ServerAliveInterval=10"

# The exit code of ssh for its own errors. Any other code comes from the remote command.
_SSH_FAILURE: Final = 255

# How long ssh may take to exit after it has closed its output, even on a busy machine.
_SSH_EXIT_S: Final = 5.0


class Lost(Unavailable):
    """The process on a machine has ended, or the connection to it has."""


class Dialect(NamedTuple):
    """What distinguishes the connections of one command."""

    greeting: bytes
    heartbeat: bytes  # The message that shows that the command still runs.
    heartbeat_s: float

    # How long a machine may clean up after the end of its input, or None for no limit.
    close_s: float | None

    ssh_options: tuple[str, ...] = ()
    advice: str = ""  # What the user can do if ssh cannot reach a machine.


class Connection:
    """One end of a connection, on unbuffered streams. Any thread may send, and one may receive."""

    def __init__(self, incoming: IO[bytes], outgoing: IO[bytes], name: str = "") -> None:
        self.incoming = incoming
        self.outgoing = outgoing
        self.prefix = f"{name}: " if name else ""  # The beginning of an error about the other end.
        self._lock = threading.Lock()

    def send(self, message: bytes) -> None:
        """Send a frame. The receiving thread notices a broken connection."""
        with self._lock, suppress(OSError, ValueError):
            write_all(self.outgoing, len(message).to_bytes(_LENGTH_BYTES) + message)

    def receive(self) -> bytes:
        """Return the message of the next frame.

        Raises:
            Lost: The connection has ended.
            Rejected: The other end has sent something else.
        """
        length = int.from_bytes(self._read(_LENGTH_BYTES))
        if length > _MESSAGE_BYTES_MAX:
            raise self.garbled()
        return self._read(length)

    def garbled(self) -> Rejected:
        """Return the error for a message that cannot be decoded."""
        return Rejected(f"{self.prefix}A message is invalid. Install the same Waypost everywhere.")

    def _read(self, count: int) -> bytes:
        data = bytearray()
        with suppress(OSError, ValueError):
            while len(data) < count:
                chunk = self.incoming.read(count - len(data))
                if not chunk:
                    break
                data += chunk

        if len(data) < count:
            raise Lost(f"{self.prefix}The connection has ended.")
        return bytes(data)


def write_all(stream: IO[bytes], data: bytes) -> None:
    """Write to an unbuffered stream, which may take only a part at a time."""
    while data:
        written = stream.write(data)
        data = data[written:]


def in_background(function: Callable[..., object], *arguments: object) -> None:
    """Run a function in a thread that does not delay the exit."""
    threading.Thread(target=function, args=arguments, daemon=True).start()


# The command's end


@contextmanager
def connect(target: str, subcommand: str, dialect: Dialect) -> Generator[Connection]:
    """Start a subcommand's process on a target of ``ssh``, or on this machine for "".

    Raises:
        Lost: The process cannot be started.
        Rejected: The machine has a build with other messages.
    """
    command = machine_command(target, subcommand, *dialect.ssh_options)
    pipe = subprocess.PIPE
    with subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        connection = Connection(process.stdout, process.stdin, target)
        is_closed = threading.Event()

        def keep_alive() -> None:
            while not is_closed.wait(dialect.heartbeat_s):
                connection.send(dialect.heartbeat)

        try:
            if not _answer_greeting(connection, dialect.greeting):
                raise _failed_start(target, process, dialect.advice)
            in_background(keep_alive)
            yield connection
        finally:
            is_closed.set()
            process.stdin.close()
            process.stdout.close()
            # Without a limit, the end of the outer block waits, except after Ctrl-C.
            if dialect.close_s is not None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(dialect.close_s)
                process.kill()


def machine_command(target: str, subcommand: str, *ssh_options: str) -> list[str]:
    """Return the command that starts a subcommand's process on a target of ``ssh``, or here."""
    if not target:
        return [sys.executable, "-P", "-m", "waypost", subcommand, SERVE_OPTION]

    # sudo searches only its secure_path, which lacks /usr/local/bin on RHEL. It must run Waypost
    # itself, and not a shell, because sudoers may allow nothing else. The user's own PATH is no
    # help, since it may lead to a private copy.
    arguments = f"{subcommand} {SERVE_OPTION}"
    script = (
        f'if [ "$(id -u)" = 0 ]; then exec waypost {arguments}; '
        f"elif [ -e {_INSTALLED_COMMAND} ]; then exec sudo -n {_INSTALLED_COMMAND} {arguments}; "
        f"else exec sudo -n waypost {arguments}; fi"
    )
    return [*_SSH, *ssh_options, "--", target, shlex.join(("sh", "-c", script))]


def _answer_greeting(connection: Connection, greeting: bytes) -> bool:
    """Read up to a machine's greeting, and send it back. Return False if the output has none."""
    builds = filter(None, map(build_in, connection.incoming))
    build = next(builds, "")
    if not build:
        return False

    if build != build_in(greeting):
        raise Rejected(
            f"{connection.prefix}It has another build of Waypost: {build}, whereas this command is "
            f"{build_in(greeting)}. Install the same build on both."
        )
    connection.send(greeting)
    return True


def _failed_start(target: str, process: subprocess.Popen[bytes], advice: str) -> Lost:
    """Return the error for a process that has ended without a greeting."""
    with suppress(subprocess.TimeoutExpired):
        process.wait(_SSH_EXIT_S)

    if target and process.returncode == _SSH_FAILURE:
        problem = f"{target}: ssh cannot connect or log in. Check that 'ssh {target}' works."
        return Lost(f"{problem} {advice}".rstrip())

    prefix = f"{target}: " if target else ""
    return Lost(
        f"{prefix}Cannot run 'waypost' as root. Check that {_INSTALLED_COMMAND} exists there, and "
        "that ssh logs in as root or as a user who may run it with sudo, without a password."
    )


# The machine's end


def accept(greeting: bytes) -> Connection | None:
    """Greet the command on the standard streams. Return None unless it has the same messages."""
    assert sys.platform != "win32"
    with suppress(OSError):
        # Leave the terminal's session, so that Ctrl-C cannot interrupt systemctl or the cleanup.
        # This process notices the end of its input instead.
        os.setsid()
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    # Unbuffered files have no lock that a reading thread could hold at the exit.
    connection = Connection(io.FileIO(0, "r", closefd=False), io.FileIO(1, "w", closefd=False))
    with suppress(OSError, Lost, Rejected):
        # The output of a shell's startup file may lack its last newline.
        write_all(connection.outgoing, b"\n" + greeting)
        has_answered, _, _ = select.select([connection.incoming], [], [], SILENCE_S)
        if has_answered and connection.receive() == greeting:
            return connection

    # ssh shows this to the user, whose command may know only the number of its release.
    warn(
        f"{socket.gethostname()} has the build {build_in(greeting)}, which the command has not "
        "accepted. Both need the same build, even if their versions are equal."
    )
    return None


# The greeting


def greeting_for(types: Iterable[tuple[str, Any]]) -> bytes:
    """Return this build's greeting, for a protocol that consists of some named types."""
    shapes = sorted(f"{name}: {_shape(inspect.type_info(kind))}" for name, kind in types)
    digest = hashlib.sha256("\n".join(shapes).encode()).hexdigest()[:_DIGEST_CHARS]
    return f"waypost deploy {__version__} (messages {digest})\n".encode()


def build_in(line: bytes) -> str:
    """Return the build that a greeting names, or "" for any other line."""
    greeting = _GREETING.search(line)
    return greeting[1].decode() if greeting else ""


def _shape(kind: inspect.Type) -> str:
    """Describe how a type is encoded.

    A JSON Schema would also change with a docstring, or with the version of msgspec.
    """
    label: object = ""
    match kind:
        case inspect.Metadata():
            return _shape(kind.type)
        case inspect.StructType():
            label = kind.tag, kind.array_like
            parts = [_field_shape(field) for field in kind.fields]
        case inspect.NamedTupleType() | inspect.DataclassType() | inspect.TypedDictType():
            parts = [_field_shape(field) for field in kind.fields]
        case inspect.UnionType():
            parts = sorted(map(_shape, kind.types))
        case inspect.TupleType():
            parts = [_shape(item) for item in kind.item_types]
        case inspect.CollectionType():
            parts = [_shape(kind.item_type)]
        case inspect.DictType():
            parts = [_shape(kind.key_type), _shape(kind.value_type)]
        case inspect.LiteralType():
            parts = sorted(map(repr, kind.values))
        case inspect.EnumType():
            parts = sorted(repr(member.value) for member in kind.cls)
        case _:
            parts = []
    return f"{type(kind).__name__}{label}[{', '.join(parts)}]"


def _field_shape(field: inspect.Field) -> str:
    shape = f"{field.encode_name}: {_shape(field.type)}"
    if field.default is msgspec.NODEFAULT:
        return shape
    # A message may omit a field that has its default, so both sides must agree on that too.
    return f"{shape} = {msgspec.json.encode(field.default, order='sorted').decode()}"
