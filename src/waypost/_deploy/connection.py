"""Calls the methods of a ``Machine`` in another process, on this machine or through ``ssh``.

The command writes one line of JSON for each request to that process's input, and reads one line
for its response. When the input ends, or stays silent because the network is cut, the process
removes the new versions that the deploy has not accepted. Even a killed command therefore leaves
only accepted versions running.
"""

import io
import os
import queue
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import IO, Any, Final, cast, get_type_hints

import msgspec

import waypost
from waypost._deploy.on_machine.machine import Machine
from waypost.errors import Invalid, Rejected, Unavailable, WaypostError

SERVE_OPTION: Final = "--as-machine"
_HEARTBEAT_S: Final = 0.5
"""The time between two heartbeats, which are empty lines that show that the command still runs."""
SILENCE_S: Final = 60.0
"""How long a machine waits for a heartbeat. A laptop that changes its network needs less."""
GREETING: Final = f"waypost deploy {waypost.__version__}\n".encode()
"""The first line of a machine. A shell's startup file may print other lines before it."""
_SSH: Final = "ssh", "-T", "-o", "ServerAliveInterval=10"
"""With the default of three missed replies, ssh notices a lost machine after 30 s."""
_SSH_FAILURE: Final = 255
"""The exit code of ssh for its own errors. Any other code comes from the remote command."""
_SSH_EXIT_S: Final = 5.0
"""How long ssh may take to exit after it has closed its output, even on a busy machine."""
_WITHOUT_MACHINE: Final = (
    "To deploy without the machine, remove it from --ssh and from each program's 'machines'. Add "
    "--leave-data NAME for each program that had data or a volume there."
)


class _Response(msgspec.Struct, frozen=True):
    """The result of a call, or the message of its error. ``error`` is "" after a success."""

    result: Any = None
    error: str = ""
    is_invalid: bool = False


class Lost(Unavailable):
    """The process on a machine has ended, or the connection to it has."""


def machine_command(target: str, subcommand: str, *ssh_options: str) -> list[str]:
    """Return the command that starts a subcommand's process on a target of ``ssh``, or here."""
    if not target:
        return [sys.executable, "-P", "-m", "waypost", subcommand, SERVE_OPTION]

    waypost_command = f"waypost {subcommand} {SERVE_OPTION}"
    script = (
        f'if [ "$(id -u)" = 0 ]; then exec {waypost_command}; '
        f"else exec sudo -n {waypost_command}; fi"
    )
    return [*_SSH, *ssh_options, "--", target, shlex.join(("sh", "-c", script))]


def await_greeting(target: str, responses: IO[bytes]) -> None:
    """Read up to a machine's greeting, or raise ``Lost`` or ``Rejected``."""
    prefix = f"{target}: " if target else ""
    greetings = (line for line in responses if line.startswith(b"waypost deploy "))
    line = next(greetings, None)

    if line is None:
        raise Lost(
            f"{prefix}Cannot run 'waypost' as root. Check that ssh logs in "
            "as root or as a user with sudo, and that /usr/local/bin/waypost exists there."
        )
    if line != GREETING:
        raise Rejected(f"{prefix}It has another version of Waypost. Install {waypost.__version__}.")


@contextmanager
def explaining_ssh_failure(
    target: str, process: subprocess.Popen[bytes], advice: str = ""
) -> Generator[None]:
    """Catch ``Lost`` in a block, and raise a more precise one if ``ssh`` itself has failed.

    ``advice`` is appended to the new message.
    """
    try:
        yield
    except Lost:
        with suppress(subprocess.TimeoutExpired):
            process.wait(_SSH_EXIT_S)

        if target and process.returncode == _SSH_FAILURE:
            problem = f"{target}: ssh cannot connect or log in. Check that 'ssh {target}' works."
            raise Lost(f"{problem} {advice}".rstrip()) from None
        raise


@contextmanager
def connect(target: str) -> Generator[Machine]:
    """Yield the machine behind a target of ``ssh``, or this machine for an empty target."""
    command = machine_command(target, "deploy")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        remote = _Remote(target, process.stdin, process.stdout)
        try:
            with explaining_ssh_failure(target, process, _WITHOUT_MACHINE):
                remote.greet()
            yield cast("Machine", remote)
        finally:
            remote.close()


class _Remote:
    """Stands in for a ``Machine``, and sends each call of a method to the machine's process."""

    def __init__(self, target: str, requests: IO[bytes], responses: IO[bytes]) -> None:
        self._target = target
        self._prefix = f"{target}: " if target else ""
        self._requests = requests
        self._responses = responses
        self._lock = threading.Lock()
        self._is_closed = threading.Event()

    def greet(self) -> None:
        await_greeting(self._target, self._responses)
        threading.Thread(target=self._keep_alive, daemon=True).start()

    def close(self) -> None:
        self._is_closed.set()
        with self._lock, suppress(OSError):
            self._requests.close()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._call, method)

    def _call(self, method: str, *arguments: object) -> Any:
        self._write(msgspec.json.encode((method, arguments)))
        try:
            response = msgspec.json.decode(self._responses.readline(), type=_Response)
        except msgspec.DecodeError:
            raise Lost(f"{self._prefix}The connection has ended. Run the command again.") from None

        if response.error:
            error_type = Invalid if response.is_invalid else Rejected
            raise error_type(self._prefix + response.error)

        result_type = get_type_hints(getattr(Machine, method))["return"]
        return msgspec.convert(response.result, result_type)

    def _write(self, line: bytes) -> None:
        # A failed write is ignored here. ``_call`` raises ``Lost`` when no response arrives.
        with self._lock, suppress(OSError, ValueError):
            self._requests.write(line + b"\n")
            self._requests.flush()

    def _keep_alive(self) -> None:
        while not self._is_closed.wait(_HEARTBEAT_S):
            self._write(b"")  # An empty line is a heartbeat.


def serve(machine: Machine, requests: IO[bytes], responses: IO[bytes]) -> None:
    """Respond to the requests of one deploy, and then withdraw what it has not accepted."""
    lines = queue.SimpleQueue[bytes | None]()

    def read() -> None:
        # ``note_heartbeat`` touches the deploy's lock file, which may have been closed already.
        with suppress(OSError, ValueError):
            for line in requests:
                machine.note_heartbeat()
                lines.put(line.strip())
        lines.put(None)  # This marks the end of the input.

    threading.Thread(target=read, daemon=True).start()
    try:
        with suppress(queue.Empty, BrokenPipeError):
            _send(responses, GREETING)
            while True:
                line = lines.get(timeout=SILENCE_S)
                if line is None:
                    break
                if line:  # An empty line is a heartbeat.
                    response = _respond(machine, line)
                    _send(responses, msgspec.json.encode(response) + b"\n")
    finally:
        machine.close()


def serve_standard_streams() -> None:
    """Serve a deploy's requests for this machine, on the standard input and output."""
    assert sys.platform != "win32"
    with suppress(OSError):
        # Leave the terminal's session, so that Ctrl-C cannot kill systemctl. This process notices
        # the end of its input instead.
        os.setsid()
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.umask(0o022)

    # Unbuffered files have no lock that the reading thread could hold at the exit.
    requests = io.FileIO(0, "r", closefd=False)
    responses = io.FileIO(1, "w", closefd=False)
    serve(Machine(socket.gethostname()), requests, responses)


def _send(responses: IO[bytes], line: bytes) -> None:
    responses.write(line)
    responses.flush()


def _respond(machine: Machine, line: bytes) -> _Response:
    """Call the method that a request names, with its arguments converted to the declared types."""
    method, arguments = msgspec.json.decode(line, type=tuple[str, list[Any]])
    function = getattr(machine, method)
    types = [kind for name, kind in get_type_hints(function).items() if name != "return"]

    try:
        typed_arguments = map(msgspec.convert, arguments, types)
        return _Response(function(*typed_arguments))
    except WaypostError as error:
        return _Response(error=error.message, is_invalid=isinstance(error, Invalid))
    except OSError as error:
        return _Response(error=f"{error}. Repair that, and run the command again.")
