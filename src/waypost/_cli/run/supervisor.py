"""The supervisor process, which stops the program if ``waypost run`` is killed.

    waypost run (the wrapper) ── supervisor ── program ── the program's descendants

A killed wrapper cannot clean up, so the wrapper forks a supervisor to be the program's parent. The
supervisor forwards signals and reports the program's exit status. When the wrapper's end of their
socket closes for any reason, the supervisor terminates the program and its descendants.

On Linux, the supervisor adopts orphaned descendants (PR_SET_CHILD_SUBREAPER in prctl(2)), so it
also tracks programs that daemonize or replace themselves. On other systems, it can only signal the
program's process group.

The wrapper sends single bytes, each of which is a signal to forward.
The supervisor sends lines: either ``failed ERRNO``, or ``started`` and later ``ended STATUS LEFT``,
where LEFT is 1 if descendants are still running. It closes the socket when all of them have exited.
"""

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NoReturn

from waypost._serving.processes import parents

END_S_MAX: Final = 5.0
"""The grace period between SIGTERM and SIGKILL if ``waypost run`` dies before the program.

The period is short, because the program is no longer registered and its replacement will need the
same port.
"""
_SET_DEATH_SIGNAL: Final = 1
_SET_DUMPABLE: Final = 4
_SET_NAME: Final = 15
_SET_SUBREAPER: Final = 36


def fork_supervisor(
    command: Sequence[str], env: Mapping[str, str], unused: Iterable[socket.socket]
) -> socket.socket:
    """Fork a supervisor that starts the program, and return a socket connected to the supervisor.

    Call this function while the process has only one thread. All of its signals then stay blocked,
    until it is able to pass them on. The supervisor closes the ``unused`` sockets.
    """
    ours, theirs = socket.socketpair()
    # Block all signals before forking, so that they stay blocked in the supervisor. The supervisor
    # must act only on commands from its parent, and must not be stopped by Ctrl-C or 'pkill
    # waypost'.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if os.fork() == 0:
        for each in ours, *unused:
            each.close()
        _supervise(_Supervisor(theirs, command, env, mask))
    theirs.close()
    return ours


def adopt_orphans() -> None:
    """Make this process the parent of its orphaned descendants, if the system supports that."""
    _prctl(_SET_SUBREAPER, 1)


def die_of(number: int) -> None:
    """End this process with a signal. As PID 1, return, because the kernel ignores the signal."""
    import resource

    # A core dump could overwrite the program's. The limit does not apply to dumps into a pipe.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    _prctl(_SET_DUMPABLE, 0)
    with contextlib.suppress(OSError):  # SIGKILL has no handler.
        signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)


def kill_children() -> None:
    """Kill all children of this process, repeating until no orphaned descendants remain."""
    while children := _children():
        for pid in children:
            _send(os.kill, pid, signal.SIGKILL)
        for pid in children:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def _supervise(supervisor: "_Supervisor") -> NoReturn:
    """Run the supervisor in the forked process, then exit without running exit handlers."""
    try:
        supervisor.run()
    except BaseException as error:  # noqa: BLE001  (never unwind into the wrapper's code)
        sys.excepthook(type(error), error, error.__traceback__)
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
        """Store the settings. ``mask`` is the signal mask that the program starts with."""
        self._wrapper = wrapper
        self._has_wrapper = True
        self._command = command
        self._env = env
        self._mask = mask
        # With these variables, systemd names the process that it has started.
        names = "LISTEN_PID", "WATCHDOG_PID"
        self._pid_variables = [each for each in names if os.environ.get(each) == str(os.getppid())]
        self._program: subprocess.Popen[bytes]
        self._is_running = False
        self._kill_at: float | None = None
        self._terminal = -1
        """The descriptor of the controlling terminal, or -1."""

    def run(self) -> None:
        """Supervise the program until it and all of its descendants have exited."""
        adopt_orphans()
        _prctl(_SET_NAME, b"waypost-superv")
        woken, waking = socket.socketpair()
        waking.setblocking(False)
        signal.set_wakeup_fd(waking.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        if not self._start():
            return
        while self._reap():
            sources = [woken, self._wrapper] if self._has_wrapper else [woken]
            ready, _, _ = select.select(sources, [], [], self._time_left())
            if woken in ready:
                woken.recv(4096)
            if self._wrapper in ready:
                self._receive()
            if self._kill_at is not None and time.monotonic() >= self._kill_at:
                # Send SIGKILL on every iteration of the loop. Killing a process orphans its
                # children, which the supervisor then adopts and must kill too.
                self._send_to_all(signal.SIGKILL)
        if sys.platform != "linux":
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
            if byte == signal.SIGKILL:
                self._kill_at = 0.0
            elif byte in (signal.SIGTSTP, signal.SIGCONT) or (
                byte == signal.SIGINT and self._is_running and self._has_terminal(os.getpgrp())
            ):
                # A terminal sends these signals to the whole process group, so shells and
                # launchers such as uv do not forward them.
                _send(os.killpg, self._program.pid, byte)
            else:
                self._send(byte)
        if not received:
            self._has_wrapper = False
            self._send(signal.SIGTERM)
            # Also send SIGCONT, because a suspended process cannot handle SIGTERM.
            self._send(signal.SIGCONT)
            self._kill_at = time.monotonic() + END_S_MAX

    def _start(self) -> bool:
        """Start the program, and return False if it cannot be run."""
        with contextlib.suppress(OSError):
            self._terminal = os.open("/dev/tty", os.O_RDONLY)
        os.environ.update(self._env)
        try:
            self._program = subprocess.Popen(
                self._command,
                close_fds=False,  # The wrapper's own descriptors are not inheritable.
                process_group=0,
                preexec_fn=self._prepare,  # noqa: PLW1509  (this process has one thread)
            )
        except OSError as error:
            self._report(f"failed {error.errno}")
            return False
        self._is_running = True
        self._report("started")
        return True

    def _prepare(self) -> None:
        """Set up the program's process between fork and exec."""
        _prctl(_SET_DEATH_SIGNAL, signal.SIGTERM)  # Stop the program if the supervisor is killed.
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
        for each in self._pid_variables:
            os.environ[each] = str(os.getpid())

    def _send(self, number: int) -> None:
        """Send a signal to the program's main process.

        If the main process has exited, send the signal to its remaining descendants instead.
        """
        if self._is_running:
            _send(os.kill, self._program.pid, number)
        else:
            self._send_to_all(number)

    def _send_to_all(self, number: int) -> None:
        for pid in _children():
            _send(os.kill, pid, number)
        if sys.platform != "linux":
            _send(os.killpg, self._program.pid, number)

    def _reap(self) -> bool:
        """Reap exited children, and return True if any children are still running."""
        status = None
        are_any_left = True
        while are_any_left:
            try:
                pid, ended = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                are_any_left = False
                continue
            if pid == 0:
                break
            if pid != self._program.pid:
                continue
            if os.WIFSTOPPED(ended):
                self._on_suspended(pid, os.WSTOPSIG(ended))
            else:
                self._pass_terminal(pid, os.getpgrp())
                self._is_running = False
                status = os.waitstatus_to_exitcode(ended)
        if status is not None:
            self._report(f"ended {status} {int(are_any_left)}")
            if not self._has_wrapper:
                # The program may have been a shell, which does not forward SIGTERM to its children.
                # Send SIGTERM to the remaining children directly.
                self._send_to_all(signal.SIGTERM)
        return are_any_left

    def _on_suspended(self, program: int, number: int) -> None:
        """Give the program the terminal if it needs it, or suspend the wrapper along with it."""
        wrapper = os.getpgrp()
        if number in (signal.SIGTTIN, signal.SIGTTOU) and self._terminal >= 0:
            if self._pass_terminal(wrapper, program) or self._has_terminal(program):
                _send(os.killpg, program, signal.SIGCONT)
            else:  # The shell runs the command in the background.
                _send(os.killpg, wrapper, number)
        elif number == signal.SIGTSTP and self._pass_terminal(program, wrapper):
            _send(os.killpg, wrapper, number)

    def _has_terminal(self, group: int) -> bool:
        with contextlib.suppress(OSError):
            return os.tcgetpgrp(self._terminal) == group
        return False

    def _pass_terminal(self, old_group: int, new_group: int) -> bool:
        """Change the foreground process group. Return False if it was not ``old_group``."""
        with contextlib.suppress(OSError):
            if self._has_terminal(old_group):
                os.tcsetpgrp(self._terminal, new_group)
                return True
        return False

    def _report(self, line: str) -> None:
        # Ignore the error if the parent process has already exited.
        with contextlib.suppress(OSError):
            self._wrapper.sendall(f"{line}\n".encode())


def _send(kill: Callable[[int, int], None], pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        kill(pid, number)


def _children() -> list[int]:
    return [pid for pid, parent in parents().items() if parent == os.getpid()]


def _prctl(option: int, value: int | bytes) -> None:
    """Call prctl(2) on Linux, and do nothing on other systems."""
    with contextlib.suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)
