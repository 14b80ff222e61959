"""The supervisor process, which stops the program if ``waypost run`` is killed.

    waypost run (the wrapper) ── supervisor ── program ── the program's descendants

A killed wrapper cannot clean up, so the wrapper forks a supervisor to be the program's parent. The
supervisor forwards signals and reports the program's exit status. When the wrapper's end of their
socket closes for any reason, the supervisor terminates the program and its descendants.

On Linux, the supervisor adopts orphaned descendants (PR_SET_CHILD_SUBREAPER in prctl(2)), so it
also tracks programs that daemonize or replace themselves. On other systems, it can only signal the
program's process group.

Under systemd, the output is a socket to the journal, which Linux cannot open as /dev/stdout or
/dev/stderr. The program therefore gets a pipe, which the supervisor copies to that socket.

Under a lock, the supervisor also enforces the ``deadlines`` of that lock.

The wrapper sends single bytes, each of which is a signal to forward.
The supervisor sends lines: either ``failed ERRNO``, or ``started`` and later ``ended STATUS LEFT``,
where LEFT is 1 if descendants are still running. It closes the socket when all of them have exited.
"""

import contextlib
import errno
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NoReturn
lazy import resource

from waypost._base.os import signals, supervision
from waypost._base.os.supervision import Supervision, children, send_signal
lazy from waypost._apps.run.deadlines import Deadlines, TimedSupervision

TOKEN_VARIABLE: Final = "WAYPOST_LOCK_TOKEN"

# The options of prctl(2).
_SET_DEATH_SIGNAL: Final = 1
_SET_DUMPABLE: Final = 4
_SET_SUBREAPER: Final = 36

# The exit code of a check that returned False. Python itself uses 1 or 2.
_CHECK_REFUSED: Final = 3

_Mask = set[int | signal.Signals]
# Starts the program, with the given replacements for descriptors 1 and 2.
_Start = Callable[[Mapping[int, int]], "subprocess.Popen[bytes]"]


def fork_supervisor(
    command: Sequence[str],
    env: Mapping[str, str],
    directory: Path | None,
    unused: Iterable[socket.socket],
    deadlines: Deadlines | None = None,
) -> socket.socket:
    """Fork a supervisor that starts the program, and return a socket connected to the supervisor.

    Call this function while the process has only one thread. It returns with all signals blocked,
    and the caller must unblock them once it has handlers that forward them. The supervisor closes
    the ``unused`` sockets. With ``deadlines``, it starts the program once the first one arrives.
    """
    ours, theirs = socket.socketpair()

    # Block all signals before forking, so that they stay blocked in the supervisor. The supervisor
    # must act only on commands from its parent, and must not be stopped by Ctrl-C or 'pkill
    # waypost'.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if os.fork() == 0:
        for sock in (ours, *unused):
            sock.close()
        _supervise(theirs, partial(_start, command, env, directory, mask), deadlines)

    theirs.close()
    return ours


def check_in_child(check: Callable[[], bool]) -> bool:
    """Run a function that decides whether the program may start, in a forked process.

    The function may start threads, for example to ask the registry. They end with that process, so
    this one still has only one thread, as ``fork_supervisor`` requires.

    Return False if the check does, or at once if a stop signal arrives. A check that crashes does
    not prevent the program's start.
    """
    awaited = {*signals.STOP, signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it is ignored, the exit code is lost.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)

    pid = os.fork()
    if pid == 0:
        _exit_with_check(check)

    while signal.sigwait(awaited) == signal.SIGCHLD:
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            return os.waitstatus_to_exitcode(status) != _CHECK_REFUSED

    # A stop signal has arrived.
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    return False


def _exit_with_check(check: Callable[[], bool]) -> NoReturn:
    """Run a check in the forked process, then exit without running exit handlers."""
    code = 0
    try:
        _prctl(_SET_DEATH_SIGNAL, signal.SIGKILL)
        if not check():
            code = _CHECK_REFUSED
    except BaseException as error:  # noqa: BLE001  (never unwind into the wrapper's code)
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        os._exit(code)


def adopt_orphans() -> None:
    """Make this process the parent of its orphaned descendants, if the system supports that."""
    _prctl(_SET_SUBREAPER, 1)


def die_of(number: int) -> None:
    """End this process with a signal. As PID 1, return, because the kernel ignores the signal."""
    # A core dump could overwrite the program's. The limit does not apply to dumps into a pipe.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    _prctl(_SET_DUMPABLE, 0)

    with contextlib.suppress(OSError):  # SIGKILL has no handler.
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    os.kill(os.getpid(), number)


def kill_children() -> None:
    """Kill all children of this process, repeating until no orphaned descendants remain."""
    while pids := children():
        for pid in pids:
            send_signal(os.kill, pid, signal.SIGKILL)
        for pid in pids:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def _supervise(wrapper: socket.socket, start: _Start, deadlines: Deadlines | None) -> NoReturn:
    """Run the supervisor in the forked process, then exit without running exit handlers."""
    try:
        adopt_orphans()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it is ignored, the exit code is lost.
        own_env = dict(os.environ)

        if deadlines is not None:
            _supervise_under_lock(wrapper, start, deadlines)
            deadlines.report_end()
        elif arguments := _launch(wrapper, start):
            wrapper.set_inheritable(True)
            _continue_in_small_interpreter(arguments, own_env)
            Supervision(*arguments).run()
    except BaseException as error:  # noqa: BLE001  (never unwind into the wrapper's code)
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        os._exit(0)


def _supervise_under_lock(wrapper: socket.socket, start: _Start, deadlines: Deadlines) -> None:
    """Start the program when the wrapper has the lock, and follow it to its end.

    This process keeps its interpreter, because an upgrade may replace the files during the wait.
    """
    # Leave the wrapper's group, to which 'timeout' and CI runners send SIGKILL.
    wrapper_group = os.getpgrp()
    os.setpgid(0, 0)

    if not deadlines.wait_for_first():
        return

    os.environ[TOKEN_VARIABLE] = str(deadlines.token)
    if deadlines.signal_due():
        _report(wrapper, f"failed {errno.ETIMEDOUT}")
    elif arguments := _launch(wrapper, start):
        TimedSupervision(deadlines, wrapper_group, *arguments).run()


def _launch(wrapper: socket.socket, start: _Start) -> list[int]:
    """Start the program, and tell the wrapper. Return the arguments of ``Supervision``, or []."""
    try:
        streams = _journal_streams()
        reader, writer = os.pipe() if streams else (-1, -1)
        # Both streams share the pipe, as they have shared the socket, to keep the lines' order.
        program = start(dict.fromkeys(streams, writer))
    except OSError as error:
        _report(wrapper, f"failed {error.errno}")
        return []

    # A collected ``Popen`` would reap a program that has already exited, and lose its exit code.
    program.returncode = 0

    _report(wrapper, "started")
    arguments = [wrapper.fileno(), program.pid]
    if streams:
        os.close(writer)
        os.set_inheritable(reader, True)
        arguments += reader, streams[0]
    return arguments


def _journal_streams() -> list[int]:
    """Return those of the descriptors 1 and 2 that lead to the journal. See systemd.exec(5)."""
    streams = list[int]()
    for descriptor in 1, 2:
        with contextlib.suppress(OSError):  # The descriptor may be closed.
            status = os.fstat(descriptor)
            if os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}":
                streams.append(descriptor)
    return streams


def _start(
    command: Sequence[str],
    env: Mapping[str, str],
    directory: Path | None,
    mask: _Mask,
    outputs: Mapping[int, int],
) -> subprocess.Popen[bytes]:
    """Start the program with the signal mask ``mask``."""
    # systemd sets these variables to the PID of the process that it has started, which is the
    # wrapper. The program obeys them only if they hold its own PID.
    names = ("LISTEN_PID", "WATCHDOG_PID")
    wrapper_pid = str(os.getppid())
    pid_variables = [name for name in names if os.environ.get(name) == wrapper_pid]

    def prepare() -> None:
        _prctl(_SET_DEATH_SIGNAL, signal.SIGTERM)  # Stop the program if the supervisor is killed.
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        for name in pid_variables:
            os.environ[name] = str(os.getpid())

    os.environ.update(env)
    return subprocess.Popen(
        command,
        stdout=outputs.get(1),
        stderr=outputs.get(2),
        cwd=directory,
        close_fds=False,  # The wrapper's own descriptors are not inheritable.
        process_group=0,
        preexec_fn=prepare,  # noqa: PLW1509  (this process has one thread)
    )


def _report(wrapper: socket.socket, line: str) -> None:
    with contextlib.suppress(OSError):  # The wrapper may have exited.
        wrapper.sendall(f"{line}\n".encode())


def _continue_in_small_interpreter(arguments: Sequence[int], env: dict[str, str]) -> None:
    """Replace this process with a new interpreter that runs only ``supervision.py``.

    That frees the memory which the supervisor has inherited from the wrapper. The children, the
    blocked signals and the adoption of orphans all survive the ``exec``. The function returns only
    if the ``exec`` is impossible, as in a frozen executable.
    """
    script = Path(supervision.__file__)
    has_interpreter = not getattr(sys, "frozen", False) and bool(sys.executable)
    if not has_interpreter or not script.is_file():
        return

    # -S skips site-packages, and -P omits the script's directory from sys.path. -I implies -P, but
    # also ignores the PYTHON* variables, so it cannot be used if the interpreter needs PYTHONHOME.
    needs_env = "PYTHONHOME" in env and not sys.flags.ignore_environment
    flags = "-SP" if needs_env else "-SI"

    with contextlib.suppress(OSError):
        os.execve(sys.executable, [sys.executable, flags, str(script), *map(str, arguments)], env)


def _prctl(option: int, value: int) -> None:
    """Call prctl(2) on Linux, and do nothing on other systems."""
    with contextlib.suppress(ImportError, OSError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)
