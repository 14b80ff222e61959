"""The process between ``waypost register`` and its program: it ends what a killed wrapper cannot.

    waypost register ── keeper ── program ── whatever the program starts

A wrapper that is killed cannot end its program.  So it forks a keeper, which is the program's
parent: the keeper passes signals on, reports how the program ended, and ends it, with all that it
started, when the wrapper's side of their channel closes for whatever reason.

On Linux the keeper adopts every descendant that loses its parent (PR_SET_CHILD_SUBREAPER in
prctl(2)): so it also holds programs that go into the background or replace themselves, and nothing
stays behind.  On other systems it only reaches the program's process group.

The wrapper writes bytes: 0 starts the program, any other one is the number of a signal for it.  The
keeper writes lines: ``failed ERRNO``, or ``started`` and later ``ended STATUS LEFT`` (LEFT is 1 if
something that the program started goes on).  It closes the channel when nothing is left.
"""

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NoReturn

START: Final = 0
END_S_MAX: Final = 5.0
"""How long the program may take to end once the wrapper is gone; then it is killed."""
_SET_DEATH_SIGNAL: Final = 1
_SET_NAME: Final = 15
_SET_SUBREAPER: Final = 36


def fork_supervisor(command: Sequence[str], env: Mapping[str, str]) -> socket.socket:
    """Fork the keeper of a program that is not started yet; returns the wrapper's side.

    To be called while this process has no other thread.
    """
    ours, theirs = socket.socketpair()
    # The keeper acts on the wrapper's bytes only, not on Ctrl-C or on 'pkill waypost'.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if os.fork() == 0:
        ours.close()
        _supervise(_Supervisor(theirs, command, env, mask))
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    theirs.close()
    return ours


def adopt_orphans() -> None:
    """Become the parent of every descendant whose parent ends, where the system can do that."""
    _prctl(_SET_SUBREAPER, 1)


def kill_children() -> None:
    """Kill all children of this process, and those that it adopts by that."""
    while children := _children():
        for pid in children:
            _send(os.kill, pid, signal.SIGKILL)
        for pid in children:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def _supervise(supervisor: "_Supervisor") -> NoReturn:
    """Be the keeper, and end without what the wrapper would do at its end."""
    try:
        supervisor.run()
    except BaseException:  # noqa: BLE001  (nothing may go on into the wrapper's code)
        traceback.print_exc()
    finally:
        os._exit(0)


class _Supervisor:
    def __init__(
        self,
        wrapper: socket.socket,
        command: Sequence[str],
        env: Mapping[str, str],
        mask: set[int | signal.Signals],
    ) -> None:
        """``mask`` are the signals that the program is to find blocked."""
        self._wrapper = wrapper
        self._has_wrapper = True
        self._command = command
        self._env = env
        self._mask = mask
        self._program: subprocess.Popen[bytes] | None = None
        self._is_running = False
        self._kill_at: float | None = None

    def run(self) -> None:
        """Keep the program until nothing of it is left."""
        adopt_orphans()
        _prctl(_SET_NAME, b"waypost-superv")
        woken, waking = socket.socketpair()
        waking.setblocking(False)
        signal.set_wakeup_fd(waking.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        is_over = False
        while not is_over:
            sources = [woken, self._wrapper] if self._has_wrapper else [woken]
            ready, _, _ = select.select(sources, [], [], self._time_left())
            if woken in ready:
                woken.recv(4096)
            if self._wrapper in ready:
                self._receive()
            if self._kill_at is not None and time.monotonic() >= self._kill_at:
                self._send_to_all(
                    signal.SIGKILL
                )  # and again to those that are adopted when these have ended
            is_over = not self._reap() and not (self._has_wrapper and self._program is None)
        if sys.platform != "linux" and self._program is not None:
            _send(os.killpg, self._program.pid, signal.SIGTERM)

    def _time_left(self) -> float | None:
        left = 0.0 if self._kill_at is None else self._kill_at - time.monotonic()
        return left if left > 0 else None

    def _receive(self) -> None:
        try:
            received = self._wrapper.recv(64)
        except ConnectionError:
            received = b""
        for byte in received:
            if byte == START:
                self._start()
            elif byte == signal.SIGKILL:
                self._kill_at = 0.0
            elif byte in (signal.SIGTSTP, signal.SIGCONT) and self._program is not None:
                # Like a terminal, signal the whole job. Servers don't forward these to workers.
                _send(os.killpg, self._program.pid, byte)
            else:
                self._send(byte)
        if not received:
            self._has_wrapper = False
            self._send(signal.SIGTERM)
            self._send(signal.SIGCONT)  # a stopped process receives nothing else
            self._kill_at = time.monotonic() + END_S_MAX

    def _start(self) -> None:
        is_terminal = sys.stdin is None or sys.stdin.isatty()
        try:
            self._program = subprocess.Popen(
                self._command,
                env={**os.environ, **self._env},
                stdin=subprocess.DEVNULL if is_terminal else None,
                process_group=0,
                preexec_fn=self._prepare,  # noqa: PLW1509  (this process has one thread)
            )
        except OSError as error:
            self._report(f"failed {error.errno}")
            self._has_wrapper = False
            return
        self._is_running = True
        self._report("started")

    def _prepare(self) -> None:
        """Done between fork and exec, in the program's process."""
        _prctl(_SET_DEATH_SIGNAL, signal.SIGTERM)  # if the keeper itself is killed
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)

    def _send(self, number: int) -> None:
        """Send a signal to the program alone, which tells its workers; else to what it left."""
        if self._program is not None and self._is_running:
            _send(os.kill, self._program.pid, number)
        else:
            self._send_to_all(number)

    def _send_to_all(self, number: int) -> None:
        for pid in _children():
            _send(os.kill, pid, number)
        if sys.platform != "linux" and self._program is not None:
            _send(os.killpg, self._program.pid, number)

    def _reap(self) -> bool:
        """Reap the children that have ended; returns whether any are left."""
        status = None
        are_any_left = True
        while are_any_left:
            try:
                pid, ended = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                are_any_left = False
                continue
            if pid == 0:
                break
            if self._program is not None and pid == self._program.pid:
                self._is_running = False
                status = os.waitstatus_to_exitcode(ended)
        if status is not None:
            self._report(f"ended {status} {int(are_any_left)}")
            if not self._has_wrapper:
                self._send_to_all(signal.SIGTERM)  # a shell that ends does not pass it on
        return are_any_left

    def _report(self, line: str) -> None:
        with contextlib.suppress(OSError):  # it has gone
            self._wrapper.sendall(f"{line}\n".encode())


def _send(kill: Callable[[int, int], None], pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        kill(pid, number)


def _children() -> list[int]:
    """The children of this process, by Linux' proc(5)."""
    found: list[int] = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            _, parent, *_ = stat.read_bytes().rpartition(b")")[2].split()
            if int(parent) == os.getpid():
                found.append(int(stat.parent.name))
    return found


def _prctl(option: int, value: int | bytes) -> None:
    """Call prctl(2); other systems have none."""
    with contextlib.suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)
