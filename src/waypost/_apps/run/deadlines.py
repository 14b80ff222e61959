"""The deadlines of a program that runs under a lock, and the supervisor that enforces them.

The wrapper renews the lock, but it may be frozen, blocked or killed. It therefore only tells the
supervisor how long the program may run, and the supervisor stops the program without being asked.

The deadlines have a socket of their own, because the client's thread sends them. Each message is a
``_MESSAGE``, and the first one starts the program. The supervisor sends one ``Ending``, once no
process of the program is left.
"""

import os
import signal
import socket
import struct
import sys
from contextlib import suppress
from enum import Enum
from typing import Final, override
lazy import fcntl

from waypost._base.os.boot_clock import boot_clock_s
from waypost._base.os.supervision import Supervision, send_signal
from waypost._client.lifecycle.sockets import descendants

# The fencing token, and the times for SIGTERM and for SIGKILL on the boot clock.
_MESSAGE: Final = struct.Struct("Qdd")

# How often the supervisor checks the deadlines. One long timeout would not count a machine's sleep.
_CHECK_S: Final = 0.05


class Ending(Enum):
    """How the supervision of a program has ended."""

    IN_TIME = b"+"
    TOO_LATE = b"-"  # The program was stopped, or not started, because of its deadline.
    UNKNOWN = b""  # The supervisor was killed, so processes may be left.


class DeadlineSender:
    """The wrapper's end of the socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock

    def send(self, token: int, stop_at: float, kill_at: float) -> None:
        """Replace the deadlines, without blocking. If that fails, the earlier ones apply."""
        with suppress(OSError):
            self._socket.send(_MESSAGE.pack(token, stop_at, kill_at), socket.MSG_DONTWAIT)

    def finish(self) -> Ending:
        """Send no more deadlines, and block until the supervisor has ended."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        try:
            return Ending(self._socket.recv(1))
        except ConnectionError:
            return Ending.UNKNOWN


class Deadlines:
    """The supervisor's end of the socket, with the latest message."""

    def __init__(self, sock: socket.socket, stop_signal: int = 0) -> None:
        self._socket = sock
        self.stop_signal = stop_signal or signal.SIGTERM  # The program gets it in place of SIGTERM.
        self.token = 0
        self._stop_at = self._kill_at = 0.0
        self._has_expired = False

    def wait_for_first(self) -> bool:
        """Block until the wrapper holds the lock. Return False if it has given up or died."""
        return self._receive(socket.MSG_WAITALL)

    def signal_due(self) -> int:
        """Return SIGTERM or SIGKILL if its time has come, or else 0. An expiry is final."""
        while not self._has_expired and self._receive(socket.MSG_DONTWAIT):
            pass

        now = boot_clock_s()
        if now < self._stop_at:
            return 0
        self._has_expired = True
        return signal.SIGTERM if now < self._kill_at else signal.SIGKILL

    def report_end(self) -> None:
        """Tell the wrapper that no process of the program is left."""
        ending = Ending.TOO_LATE if self._has_expired else Ending.IN_TIME
        with suppress(OSError):  # The wrapper may have exited.
            self._socket.send(ending.value)

    def _receive(self, flags: int) -> bool:
        try:
            message = self._socket.recv(_MESSAGE.size, flags)
        except BlockingIOError, ConnectionError:
            return False

        if message:
            self.token, self._stop_at, self._kill_at = _MESSAGE.unpack(message)
        return bool(message)


class TimedSupervision(Supervision):
    """Follows a running program, and ends it with all of its descendants at its deadlines."""

    def __init__(self, deadlines: Deadlines, wrapper_group: int, *arguments: int) -> None:
        """Prepare to follow a program. The ``arguments`` are those of ``Supervision``."""
        super().__init__(*arguments)
        self._deadlines = deadlines
        self._stop_signal = deadlines.stop_signal
        self._wrapper_group = wrapper_group

    @override
    def run(self) -> None:
        _kill_at_own_death(self._program)
        super().run()
        if sys.platform != "linux":  # Only Linux lets this process wait for orphans.
            send_signal(os.killpg, self._program, signal.SIGKILL)

    @override
    def _time_left(self) -> float:
        return _CHECK_S

    @override
    def _read_from_wrapper(self) -> None:
        self._enforce_deadline()  # A forwarded SIGCONT must not resume a program that is overdue.
        super()._read_from_wrapper()

    @override
    def _enforce_deadline(self) -> None:
        super()._enforce_deadline()
        due = self._deadlines.signal_due()
        if due == signal.SIGTERM:
            self._stop()
        elif due == signal.SIGKILL:
            self._kill()

    @override
    def _flush_output(self, are_any_left: bool) -> None:
        if not are_any_left:  # A stalled journal would block this process past a deadline.
            super()._flush_output(are_any_left)

    @override
    def _kill(self) -> None:
        """Kill the whole tree at once, instead of one generation after the other."""
        if self._is_running:  # Later, another group may have the id.
            send_signal(os.killpg, self._program, signal.SIGKILL)
        if sys.platform == "linux":
            for pid in descendants():
                send_signal(os.kill, pid, signal.SIGKILL)


def _kill_at_own_death(group: int) -> None:
    """Make Linux kill a process group when this process ends, even by SIGKILL.

    This covers the case that the wrapper is killed too. When one end of a pipe closes, the owner
    of the other end gets a signal (O_ASYNC in fcntl(2)). Either end may be the first to close.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # A sandbox may lack this feature.
            for end in os.pipe():
                fcntl.fcntl(end, fcntl.F_SETOWN, -group)
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
