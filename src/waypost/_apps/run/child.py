"""The wrapper's control of its program, through the supervisor.

The program runs in its own process group, so Ctrl-C reaches it only when the wrapper forwards the
signal after draining the instance. Once the program reads from the terminal, as a debugger does,
its group becomes the foreground group and receives Ctrl-C directly.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Container, Mapping
from pathlib import Path
from typing import Final, Protocol

from waypost._apps.run.supervisor import adopt_orphans, die_of, kill_children
from waypost._base.os import signals
from waypost._base.os.executables import fault_of
from waypost._base.os.systemd import notify_systemd
from waypost._base.os.terminal import warn
from waypost._client.lifecycle.sockets import descendants, listeners_of

# The exit codes with which a shell reports a command that it cannot run.
NOT_FOUND: Final = 127
NOT_EXECUTABLE: Final = 126

# How long to wait for the program's child processes after the program itself has exited. The value
# matches the default termination grace period of Kubernetes.
DESCENDANTS_S: Final = 30.0


class Program(Protocol):
    """A handle to a running program."""

    # A task whose result is the exit status, or the negated number of the fatal signal.
    ended: asyncio.Task[int]

    # Why Waypost has killed the program, as a sentence without its subject, or "" if it has not.
    why_killed: str

    @property
    def exit_code(self) -> int:
        """The exit code as a shell reports it (128 + N if killed by signal N).

        If this process is PID 1, the code is 0 for a program that obeyed the signal of ``end``.
        """
        ...

    @property
    def crash(self) -> str:
        """How the program has ended, or "" if it has succeeded or obeyed a request to stop."""
        ...

    def pass_signals_on(self, but: Container[int]) -> None:
        """Start forwarding this process's signals to the program, except for those in ``but``."""

    def end(self, number: int) -> None:
        """Ask the program to stop by sending it the given signal."""

    def kill(self) -> None:
        """Kill the program and all of its descendants."""

    async def close(self) -> None:
        """Terminate any processes that outlived the program, and wait for them to exit."""


# Returns whether a program that has exited with status 0 lives on in a daemon that it started.
GoesOn = Callable[[], Awaitable[bool]]

# Asks the program to stop. The argument is the number of the signal that requested the stop.
Stop = Callable[[int], None]

Start = Callable[[GoesOn], Awaitable[Program]]  # Starts a program, or attaches to it.

# Begins to watch a running program, which it may stop later. Returns the handler for the stop
# signals that the wrapper receives.
Guard = Callable[[Program, Stop], Stop]


def unguarded(_: Program, stop: Stop) -> Stop:
    """Act as a ``Guard`` that watches nothing, so that only signals stop the program."""
    return stop


class _SupervisedProgram:
    """A program on Unix. All signals are sent through the supervisor process."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        goes_on: GoesOn,
        descendants_s: float | None,
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._goes_on = goes_on
        self._descendants_s = descendants_s
        # The latest signal that `end` has sent, or 0. `exit_code` excuses only this one.
        self._stop_signal = 0
        # All signals that `end` has sent. Dying from one, except SIGKILL, is not a crash.
        self._stop_requests = set[int]()

        # The other signals that this process has received and passed on.
        self._forwarded = set[int]()

        self.why_killed = ""
        self.ended = asyncio.create_task(self._follow())

    @property
    def exit_code(self) -> int:
        status = self.ended.result()

        # Servers such as uvicorn raise the stop signal again after a clean shutdown. If such a
        # server were PID 1, it would survive that and exit with 0. A wrapper that is PID 1 in its
        # place reports the same code.
        died_from_stop_signal = status == -self._stop_signal and status != -signal.SIGKILL
        if died_from_stop_signal and os.getpid() == 1:
            return 0
        return shell_exit_code(status)

    @property
    def crash(self) -> str:
        status = self.ended.result()

        # A closed terminal and Ctrl-\ request a stop, although some servers survive these signals.
        from_terminal = self._forwarded & {signal.SIGHUP, signal.SIGQUIT}
        requests = from_terminal | self._stop_requests
        if os.isatty(0):  # The program may have received Ctrl-C.
            requests.add(signal.SIGINT)

        was_asked_to_stop = signals.is_ended_by(status, requests - {signal.SIGKILL})
        if was_asked_to_stop or status == 0:
            return ""
        return f"the program {status_text(status)}"

    def send(self, number: int) -> None:
        """Send a signal to the program's main process, but not to its worker processes."""
        # If the supervisor has just exited, the writer would fail and discard its unread report.
        if not self._writer.is_closing():
            with contextlib.suppress(OSError):
                os.write(self._writer.get_extra_info("socket").fileno(), bytes([number]))

    def pass_signals_on(self, but: Container[int]) -> None:
        handle_other_signals(but, self._pass_on)

    def end(self, number: int) -> None:
        self._stop_signal = number
        self._stop_requests.add(number)
        self.send(number)

    def kill(self) -> None:
        self.end(signal.SIGKILL)

    async def close(self) -> None:
        with contextlib.suppress(OSError):
            self._writer.write_eof()
            await self._reader.read()

        _ignore_supervisor()
        self._writer.close()

    def _pass_on(self, number: int) -> None:
        self._forwarded.add(number)
        self.send(number)
        suspend_at(number)

    async def _follow(self) -> int:
        """Return the program's status, after waiting for any descendants that take its place."""
        try:
            line = await self._reader.readline()
        except ConnectionError:
            line = b""
        if not line:  # The supervisor was killed.
            kill_children()
            return -signal.SIGKILL

        _, status_field, left_field = line.split()  # The line is "ended STATUS LEFT".
        status = int(status_field)
        are_others_left = bool(int(left_field))

        if are_others_left and self._stop_signal:
            # The program may be a shell script that exited without forwarding the stop signal to
            # its children. Send the signal again, so that the supervisor delivers it to those
            # children.
            self.send(self._stop_signal)
            # The connection is reset if the supervisor exits before it has read that signal.
            with contextlib.suppress(TimeoutError, ConnectionError):
                async with asyncio.timeout(self._descendants_s):
                    await self._reader.read()
        elif are_others_left and status == 0 and await self._goes_on():
            # The program has become a daemon. The supervisor closes the socket when that has ended.
            await self._reader.read()
        return status


def handle_other_signals(but: Container[int], handle: Callable[[int], None]) -> None:
    """Handle all signals that may be meant for a program, except for those in ``but``."""
    loop = asyncio.get_running_loop()
    uncatchable = {signal.SIGKILL, signal.SIGSTOP}
    only_for_wrapper = {signal.SIGCHLD, signal.SIGPIPE, signal.SIGTTIN, signal.SIGTTOU}
    crashes_of_wrapper = {
        signal.SIGABRT,
        signal.SIGBUS,
        signal.SIGFPE,
        signal.SIGILL,
        signal.SIGSEGV,
        signal.SIGSYS,
        signal.SIGTRAP,
    }
    own_signals = uncatchable | only_for_wrapper | crashes_of_wrapper

    def hand_over(number: int, _frame: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(handle, number)

    # loop.add_signal_handler would list all signals anew for each one, which takes 15 ms.
    # The handlers of the stop signals have already made every signal wake the loop.
    for number in signal.valid_signals() - own_signals:
        if number not in but:
            signal.signal(number, hand_over)
            signal.siginterrupt(number, False)

    # ``fork_supervisor`` has blocked all signals until these handlers exist.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def suspend_at(number: int) -> None:
    """Suspend the wrapper if a signal is that of Ctrl-Z, so that the shell can resume the job."""
    if number == signal.SIGTSTP:
        os.kill(os.getpid(), signal.SIGSTOP)


async def follow_program(
    supervisor: socket.socket, descendants_s: float | None, goes_on: GoesOn
) -> Program:
    """Return the program that the ``supervisor`` from ``fork_supervisor`` is starting.

    ``descendants_s`` is how long a stop waits for child processes, or None for no limit.
    ``goes_on`` is called if the program exits with status 0, but leaves child processes running.

    Raises:
        OSError: The program cannot be run.
    """
    # Adopt orphaned descendants, so that this process can clean up the supervisor's children if the
    # supervisor is killed. In a container where this process is PID 1, the kernel does this
    # automatically.
    adopt_orphans()
    asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, _reap)

    reader, writer = await asyncio.open_connection(sock=supervisor)
    first_line = await reader.readline()  # The line is "started" or "failed ERRNO".
    if first_line.startswith(b"failed"):
        _ignore_supervisor()
        writer.close()
        errno = int(first_line.split()[1])
        raise OSError(errno, os.strerror(errno))
    return _SupervisedProgram(reader, writer, goes_on, descendants_s)


async def follow_unregistered(
    start: Start,
    stop_signal: int,
    on_stop: Callable[[], None] = lambda: None,
    guard: Guard = unguarded,
    *,
    is_job: bool = False,
) -> Program | OSError:
    """Run a program that is not registered as an instance, and forward all signals to it.

    Args:
        stop_signal: The signal that the program gets in place of SIGTERM and SIGINT, or 0 to
            forward those unchanged.
        on_stop: Is called before each request to stop is sent to the program.
        is_job: Whether the program ends when its command exits. Any other program may live on in a
            daemon that listens on a port.

    Returns:
        The program after it has ended, or the error that prevented its start.
    """

    def stop(number: int) -> None:
        on_stop()
        program.end(stop_signal or number)

    async def goes_on() -> bool:
        if is_job:
            with contextlib.suppress(OSError):
                warn("The job's command has exited, so the processes that it has left are stopped.")
            return False

        addresses = await asyncio.to_thread(lambda: listeners_of(descendants()))
        return bool(addresses)

    try:
        program = await start(goes_on)
    except OSError as error:
        return error

    stop_signals = {*signals.STOP, stop_signal or signal.SIGTERM}
    on_stop_signal = guard(program, stop)
    signals.on_signals(stop_signals, on_stop_signal)
    program.pass_signals_on(but=stop_signals)
    notify_systemd("READY=1")  # systemd ignores the program's own message, which is from a child.

    await program.ended
    await program.close()
    return program


def report_failed_start(
    program: str, error: OSError, env: Mapping[str, str], directory: Path | None = None
) -> int:
    """Print why a program cannot be run, and return the exit code that a shell would use."""
    is_missing = isinstance(error, FileNotFoundError)
    if fault := fault_of(program, env.get("PATH"), directory):
        warn(fault)
    elif is_missing:
        warn(f"Cannot run {program!r} (command not found). Check the name and $PATH.")
    else:
        reason = error.strerror or str(error)
        warn(f"Cannot run {program!r} ({reason.lower()}).")
    return NOT_FOUND if is_missing else NOT_EXECUTABLE


def end_like(program: Program) -> int:
    """Return the exit code of an ended program, or die of the signal that has killed it."""
    status = program.ended.result()
    if sys.platform != "win32" and status < 0:
        # A negative status is the signal that killed the program. End with the same signal, because
        # shells and systemd treat a signal differently from an exit code.
        die_of(-status)
    return program.exit_code


def shell_exit_code(status: int) -> int:
    """Convert the result of ``Program.ended`` to the exit code that a shell would report."""
    return 128 - status if status < 0 else status


def status_text(status: int) -> str:
    """Describe the result of ``Program.ended``, as a sentence without its subject."""
    if status >= 0:
        return f"exited with code {status}"

    number = -status
    try:
        name = signal.Signals(number).name
    except ValueError:  # Most real-time signals have no name.
        return f"was killed by signal {number}"
    return f"was killed by signal {number} ({name})"


def _ignore_supervisor() -> None:
    """Remove the SIGCHLD handler, or Python warns if a child exits while the loop shuts down."""
    asyncio.get_running_loop().remove_signal_handler(signal.SIGCHLD)


def _reap() -> None:
    """Reap all child processes that have exited, including the supervisor and adopted orphans."""
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, _ = os.waitpid(-1, os.WNOHANG)
            if pid == 0:  # The remaining children are still running.
                return
