"""Forks the process of a replica in advance, so that all replicas share the imported modules.

``waypost up`` knows all replicas before its first thread starts, and restarts none, so one early
fork for each is enough. The registry has no key yet at that time, so no child inherits one in its
memory. The parent holds a ``Standby``. The child waits for its arguments, environment variables and
streams, and then runs the command as a new interpreter would.
"""

import atexit
import gc
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgspec

from waypost._base.os.supervision import status_of

# The arguments and the variables with which a waiting child runs.
_Order = tuple[list[bytes], dict[bytes, bytes]]


class Standby:
    """A forked child, with the methods of ``subprocess.Popen`` that a replica needs."""

    def __init__(self, pid: int, channel: socket.socket) -> None:
        self.pid = pid
        self._channel = channel
        self.returncode: int | None = None

    def run(self, arguments: Sequence[str], env: Mapping[str, str], streams: Sequence[int]) -> None:
        """Let the child run ``waypost``. ``streams`` become its descriptors 0, 1 and 2."""
        assert sys.platform == "linux"
        variables = {os.fsencode(name): os.fsencode(value) for name, value in env.items()}
        order: _Order = list(map(os.fsencode, arguments)), variables
        with self._channel, suppress(ConnectionError):  # ``poll`` reports a killed child.
            # Descriptors can be sent only along with data, so one meaningless byte carries them.
            socket.send_fds(self._channel, [b"\0"], streams)
            self._channel.sendall(msgspec.msgpack.encode(order))

    def discard(self) -> None:
        """End a child that has not run."""
        self._channel.close()
        self.kill()
        if self.returncode is None:
            os.waitpid(self.pid, 0)

    def poll(self) -> int | None:
        assert sys.platform == "linux"
        if self.returncode is None:
            ended_pid, status = os.waitpid(self.pid, os.WNOHANG)
            if ended_pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        assert sys.platform == "linux"
        self.send_signal(signal.SIGKILL)


def fork_standby(
    name: str, main: Callable[[], int], *, keeps_terminal: bool = False
) -> Standby | None:
    """Fork the process for a replica or the foreground, or return None if that is unsafe.

    The child will call ``main``, which is the entry point of the ``waypost`` command.
    """
    if sys.platform != "linux":  # The system libraries of macOS do not survive a fork.
        return None
    try:
        if len(list(Path("/proc/self/task").iterdir())) > 1:  # Another thread may hold a lock.
            return None
    except OSError:
        return None

    gc.freeze()  # A collection would copy the shared pages.
    ours, theirs = socket.socketpair()
    with theirs:
        if (pid := os.fork()) == 0:
            _wait_and_run(theirs, name, main, keeps_terminal=keeps_terminal)
    return Standby(pid, ours)


def _wait_and_run(
    channel: socket.socket, name: str, main: Callable[[], int], *, keeps_terminal: bool
) -> NoReturn:
    """Wait in the forked child for ``Standby.run``, run the command, and exit with its code."""
    assert sys.platform == "linux"
    code = 1
    try:
        if not keeps_terminal:
            os.setsid()  # Ctrl-C must reach only 'waypost up', which stops the callers first.
        if _wait_for_order(channel, name):
            code = main()
    except SystemExit as error:
        if isinstance(error.code, int):
            code = error.code
        else:
            code = 0 if error.code is None else 1
    except BaseException as error:  # noqa: BLE001  (never unwind into the parent's code)
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        try:
            atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]  # They flush the logs.
        finally:
            os._exit(code)


def _wait_for_order(channel: socket.socket, name: str) -> bool:
    """Adopt in the child what ``Standby.run`` sends. Return False if the parent has ended."""
    assert sys.platform == "linux"
    _detach(channel)
    _set_title(f"waypost: {name} has not started yet")
    _, streams, _, _ = socket.recv_fds(channel, bufsize=1, maxfds=3)
    if not streams:
        return False

    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)

    with channel, channel.makefile("rb") as file:
        arguments, env = msgspec.msgpack.decode(file.read(), type=_Order)
    os.environb.update(env)
    sys.argv[1:] = map(os.fsdecode, arguments)
    _set_title(" ".join(["waypost", *sys.argv[1:]]))
    return True


def _detach(channel: socket.socket) -> None:
    """Drop the parent's signal handlers, descriptors and variables."""
    assert sys.platform == "linux"
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    # A shell ignores SIGINT for a background command, and the program would inherit that.
    signal.signal(signal.SIGINT, signal.SIG_DFL)

    null = os.open(os.devnull, os.O_RDWR)
    # Point the inherited descriptors to /dev/null instead of closing them. Their Python objects may
    # still close them later, which would hit another file if a number had been reused.
    for descriptor in {int(path.name) for path in Path("/proc/self/fd").iterdir()}:
        if descriptor not in (null, channel.fileno()):
            os.dup2(null, descriptor, inheritable=descriptor <= 2)

    os.environ.clear()


def _set_title(title: str) -> None:
    """Replace the command line that ``ps`` shows, and erase the original environment variables.

    Linux shows the command line from the process's own memory, where the environment usually comes
    directly after it. The environment is unused after ``os.environ.clear``, so a title that is
    longer than the original command line may overwrite it.
    """
    with suppress(OSError, ValueError):
        # These are arg_start, arg_end, env_start and env_end, the fields 48 to 51 in
        # proc_pid_stat(5). The list of status_of() begins with field 3.
        start, end, env_start, env_end = map(int, status_of(os.getpid())[45:49])
        are_adjacent = env_start == end
        writable_end = env_end if are_adjacent else end
        size = writable_end - start
        with Path("/proc/self/mem").open("r+b", buffering=0) as memory:
            memory.seek(start)
            memory.write(os.fsencode(title)[: size - 1].ljust(size, b"\0"))
