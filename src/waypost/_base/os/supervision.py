"""The loop of the supervisor of ``waypost run``, once ``_apps.run`` has started it.

This file runs as a script in a new interpreter, which needs a quarter of the memory of the forked
one. It must import nothing from Waypost. It also avoids ``contextlib``, ``enum`` and ``typing``.

The wrapper sends signal numbers over a socket, one per byte, and the supervisor reports the
program's end on that socket. The supervisor is in the wrapper's process group, unless the program
runs under a lock. The program has its own group, whose id is the program's process id.

On Linux, the supervisor adopts the program's orphaned descendants, so they become its children.
On other systems, the supervisor reaches them by signaling the program's process group.
"""

# ruff: noqa: PTH123, PTH208 - pathlib alone would add a third to the memory

import os
import select
import sys
import time
lazy from collections.abc import Callable

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
else:
    import _signal as signal

# The grace period between SIGTERM and SIGKILL if `waypost run` dies before the program. It is
# short, because the program is no longer registered and its replacement will need the same port.
END_S_MAX = 5.0

# The usual capacity of a pipe. A socket that is ready for writing takes that without blocking.
_CHUNK_BYTES = 65_536
_PIPE_BYTES_MAX = 2**20  # The capacity to which a program without privileges can enlarge its pipe.
# The pause after copying little output, so that a chatty program wakes us once for many lines.
_GATHER_S = 0.001

# The most output that counts as little. A program that writes more between two copies could fill
# its pipe during the pause of `_GATHER_S`.
_LITTLE_BYTES = _CHUNK_BYTES // 4


class _Output:
    """Copies the program's output from a pipe to the journal, without waiting for either.

    While the journal takes nothing, the pipe fills up and holds the program back. The supervisor
    still forwards signals.
    """

    def __init__(self, pipe: int, journal: int) -> None:
        """Store the descriptors. ``pipe`` is -1 if there is nothing to copy."""
        self._pipe = pipe
        self._journal = journal

    def wait_for(self, sources: list[int], timeout_s: float | None) -> list[int]:
        """Return the readable ``sources``, like ``select``, or none after copying some output."""
        if self._pipe < 0:
            return select.select(sources, [], [], timeout_s)[0]

        ready, _, _ = select.select([*sources, self._pipe], [], [], timeout_s)
        if self._pipe not in ready:
            return ready

        ready, has_room, _ = select.select(sources, [self._journal], [], timeout_s)
        if has_room and self._copy(_CHUNK_BYTES) < _LITTLE_BYTES and not ready:
            time.sleep(_GATHER_S)
        return ready

    def flush(self) -> None:
        """Copy what the pipe holds now. Its end may never come, if a daemon keeps it open."""
        if self._pipe >= 0 and select.select([self._pipe], [], [], 0)[0]:
            self._copy(_PIPE_BYTES_MAX)

    def _copy(self, count: int) -> int:
        """Copy up to ``count`` bytes from the readable pipe, and return their number."""
        data = os.read(self._pipe, count)
        if not data:
            os.close(self._pipe)
            self._pipe = -1

        written = 0
        try:
            while written < len(data):
                written += os.write(self._journal, data[written:])
        except OSError:  # The program must outlive a journal that has failed.
            return len(data)
        return written


class Supervision:
    """Follows a running program. Every signal must be blocked."""

    def __init__(self, wrapper: int, program: int, pipe: int = -1, journal: int = -1) -> None:
        """Prepare to follow a program.

        ``wrapper`` is the descriptor of the socket, and ``program`` is a process id.

        If the program writes to a ``pipe``, its output is copied to the descriptor ``journal``.
        """
        self._output = _Output(pipe, journal)
        self._wrapper = wrapper
        self._program = program
        self._has_wrapper = True
        self._wrapper_group = os.getpgrp()
        self._stop_signal: int = signal.SIGTERM
        self._is_stopping = False  # Whether the supervisor itself has sent that signal.

        # Whether the program's main process runs. Its descendants may outlive it.
        self._is_running = True

        # The time from which all remaining processes get SIGKILL, or None if none is planned.
        self._kill_at: float | None = None
        try:
            self._terminal = os.open("/dev/tty", os.O_RDONLY)
        except OSError:
            self._terminal = -1  # There is no controlling terminal.

    def run(self) -> None:
        """Supervise the program until it and all of its descendants have exited."""
        _set_name()

        # Make SIGCHLD end the ``select`` below. Python writes a byte to the pipe for each signal
        # that has a handler, even if the handler does nothing.
        wakeup_reader, wakeup_writer = os.pipe()
        os.set_blocking(wakeup_writer, False)
        signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})

        while self._reap():
            sources = [wakeup_reader, self._wrapper] if self._has_wrapper else [wakeup_reader]
            ready = self._output.wait_for(sources, self._time_left())
            if wakeup_reader in ready:
                os.read(wakeup_reader, 4096)
            if self._wrapper in ready:
                self._read_from_wrapper()
            self._enforce_deadline()

        if sys.platform != "linux":
            send_signal(os.killpg, self._program, signal.SIGTERM)

    def _enforce_deadline(self) -> None:
        # Send SIGKILL on every iteration of the loop. Killing a process orphans its children, which
        # the supervisor then adopts and must kill too.
        if self._kill_at is not None and time.monotonic() >= self._kill_at:
            self._kill()

    def _stop(self) -> None:
        """Send the stop signal to the program once, and later to the processes that outlive it."""
        if not self._is_stopping:
            self._is_stopping = True
            self._signal_program(self._stop_signal)

    def _kill(self) -> None:
        self._signal_remaining(signal.SIGKILL)

    def _time_left(self) -> float | None:
        """Return the time until ``_kill_at``, or None if no such deadline lies ahead."""
        if self._kill_at is None:
            return None
        left = self._kill_at - time.monotonic()
        return left if left > 0 else None

    def _read_from_wrapper(self) -> None:
        """Forward the signals that the wrapper has sent, or stop the program if it has died."""
        try:
            received = os.read(self._wrapper, 64)
        except ConnectionError:
            received = b""

        for byte in received:
            if byte == signal.SIGKILL:
                self._kill_at = 0.0  # This time has passed, so ``run`` kills at once.
            elif self._is_for_group(byte):
                send_signal(os.killpg, self._program, byte)
            else:
                self._signal_program(byte)

        if not received:
            self._has_wrapper = False
            self._stop()
            # Also send SIGCONT, because a suspended process cannot handle SIGTERM.
            self._signal_program(signal.SIGCONT)
            self._kill_at = time.monotonic() + END_S_MAX

    def _is_for_group(self, number: int) -> bool:
        """Return True if a terminal would send a signal to the whole process group.

        Shells and launchers such as uv do not forward such signals.
        """
        if number == signal.SIGINT:
            # If the wrapper is in the terminal's foreground, the signal probably comes from Ctrl-C.
            return self._is_running and self._has_terminal(self._wrapper_group)
        return number in (signal.SIGTSTP, signal.SIGCONT)

    def _signal_program(self, number: int) -> None:
        """Signal the program's main process, or its remaining descendants once it has exited."""
        if self._is_running:
            send_signal(os.kill, self._program, number)
        else:
            self._signal_remaining(number)

    def _signal_remaining(self, number: int) -> None:
        for pid in children():
            send_signal(os.kill, pid, number)
        if sys.platform != "linux":
            send_signal(os.killpg, self._program, number)

    def _reap(self) -> bool:
        """Reap exited children, and return True if any children are still running.

        If the program is among them, report "ended STATUS LEFT" to the wrapper. LEFT is 1 if other
        children remain, and otherwise 0.
        """
        status = None
        while True:
            try:
                pid, wait_status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                are_any_left = False
                break
            if pid == 0:  # Children remain, but none has exited or been suspended.
                are_any_left = True
                break
            if pid != self._program:
                continue

            if os.WIFSTOPPED(wait_status):
                self._on_suspended(pid, os.WSTOPSIG(wait_status))
            else:
                self._pass_terminal(pid, self._wrapper_group)
                self._is_running = False
                status = os.waitstatus_to_exitcode(wait_status)

        if status is not None or not are_any_left:
            self._flush_output(are_any_left)

        if status is not None:
            self._report(f"ended {status} {int(are_any_left)}")
            if self._is_stopping:
                # The program may have been a shell, which does not forward signals to its children.
                self._signal_remaining(self._stop_signal)
        return are_any_left

    def _flush_output(self, are_any_left: bool) -> None:  # noqa: ARG002  (for the subclass)
        # The last lines must precede whatever the wrapper and systemd log about the end.
        self._output.flush()

    def _on_suspended(self, program: int, number: int) -> None:
        """Give the program the terminal if it needs it, or suspend the wrapper along with it."""
        wrapper_group = self._wrapper_group
        # These two signals suspend a process that uses the terminal from the background.
        needs_terminal = number in (signal.SIGTTIN, signal.SIGTTOU) and self._terminal >= 0
        if needs_terminal:
            was_passed = self._pass_terminal(wrapper_group, program)
            if was_passed or self._has_terminal(program):
                send_signal(os.killpg, program, signal.SIGCONT)
            else:  # The shell runs the command in the background.
                send_signal(os.killpg, wrapper_group, number)
        elif number == signal.SIGTSTP:
            was_taken_back = self._pass_terminal(program, wrapper_group)
            if was_taken_back:
                # Ctrl-Z has reached only the program, but the shell waits for the wrapper.
                send_signal(os.killpg, wrapper_group, number)

    def _has_terminal(self, group: int) -> bool:
        """Return True if a process group is in the foreground of the terminal."""
        try:
            return os.tcgetpgrp(self._terminal) == group
        except OSError:
            return False

    def _pass_terminal(self, old_group: int, new_group: int) -> bool:
        """Change the foreground process group. Return False if it was not ``old_group``."""
        if not self._has_terminal(old_group):
            return False
        try:
            os.tcsetpgrp(self._terminal, new_group)
        except OSError:
            return False
        return True

    def _report(self, line: str) -> None:
        try:
            os.write(self._wrapper, f"{line}\n".encode())
        except OSError:  # The wrapper has already exited.
            return


def send_signal(kill: Callable[[int, int], None], pid: int, number: int) -> None:
    """Call ``os.kill`` or ``os.killpg``, and ignore a target that is gone or out of reach."""
    try:
        kill(pid, number)
    except ProcessLookupError, PermissionError:
        return


def children() -> list[int]:
    """Return the children of this process. The result is empty without /proc."""
    return [pid for pid, parent in parents().items() if parent == os.getpid()]


def parents() -> dict[int, int]:
    """Return the parent of each process. The result is empty without /proc."""
    if not os.access("/proc", os.R_OK):
        return {}

    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    parent_of: dict[int, int] = {}
    for pid in pids:
        if fields := status_of(pid):
            _state, parent, *_ = fields
            parent_of[pid] = int(parent)
    return parent_of


def status_of(pid: int) -> list[bytes]:
    """Return the fields that follow the name of a process (proc(5)), or none if it has exited."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()
    except OSError:
        return []


def _set_name() -> None:
    """Set the name that ``ps`` and ``top`` show on Linux, which allows 15 characters."""
    try:
        with open("/proc/self/comm", "wb") as file:
            file.write(b"waypost-superv")
    except OSError:
        return


if __name__ == "__main__":
    Supervision(*map(int, sys.argv[1:])).run()
