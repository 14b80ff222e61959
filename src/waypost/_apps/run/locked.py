"""Runs a program only while this process holds a lock.

The supervisor must be forked before the client's thread exists, so it waits while the wrapper
queues for the lock. It then starts the program, and enforces the lock's ``deadlines``.

Invariant: The lock is released only after every process of the program has ended.
"""

import errno
import logging
import os
import shutil
import signal
import socket
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
lazy import asyncio

from waypost._apps.run.deadlines import Deadlines, DeadlineSender, Ending
from waypost._apps.run.supervisor import die_of, fork_supervisor, kill_children
from waypost._base.os import signals
from waypost._base.os.executables import fault_of
from waypost._base.os.stderr_log import OneLine, Unhindered, write_now
from waypost._base.os.terminal import warn
from waypost.errors import Invalid, LockLost
lazy from waypost._apps.run.child import (
    DESCENDANTS_S,
    end_like,
    follow_program,
    follow_unregistered,
    report_failed_start,
    shell_exit_code,
)
lazy from waypost._base.os.client_thread import client_loop_of
lazy from waypost._client.blocking import current_core
lazy from waypost._client.connect import connect
lazy from waypost._client.keys.lock_attempt import LockAttempt


class LockedProgram:
    """A program whose supervisor waits for a lock.

    Call ``begin`` once the lock is held, follow the program through ``supervisor``, and call
    ``finish`` in any case.
    """

    def __init__(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        directory: Path | None = None,
        unused: Iterable[socket.socket] = (),
        stop_signal: int = 0,
    ) -> None:
        """Fork the supervisor. The arguments and the rules are those of ``fork_supervisor``."""
        ours, theirs = socket.socketpair()
        with theirs:
            deadlines = Deadlines(theirs, stop_signal)
            self.supervisor = fork_supervisor(command, env, directory, (ours, *unused), deadlines)
        self._deadlines = DeadlineSender(ours)

    def begin(self, attempt: LockAttempt) -> None:
        """Let the supervisor start the program, and keep telling it the deadlines of the lock."""

        def send_deadlines() -> None:
            self._deadlines.send(attempt.token, attempt.lost_at, attempt.lost_at + attempt.stop_s)

        def begin() -> None:  # On the client's thread, so that the deadlines stay in order.
            attempt.on_change = send_deadlines
            send_deadlines()

        client_loop_of(attempt).soon(begin)

    def cancel(self) -> None:
        """Block until a supervisor that has started nothing has ended, so that systemd need not."""
        self._deadlines.finish()

    def finish(self, attempt: LockAttempt) -> LockLost | None:
        """Block until no process is left, and release the lock. Return its loss, if it was lost."""
        ending = self._deadlines.finish()
        if ending is Ending.UNKNOWN:
            kill_children()
            warn("The command's supervisor process has died, so the command was killed.")

        loss = attempt.loss
        client_loop_of(attempt).wait(attempt.release())
        if loss is None and ending is Ending.TOO_LATE:
            return LockLost(
                f"The lock {attempt.name!r} is no longer held. It was renewed too late."
            )
        return loss


def _acquire_unless_stopped(attempt: LockAttempt) -> int:
    """Wait for the lock, while all signals are blocked. Return 0, or the signal to stop.

    A later signal stays pending for the program.
    """
    stop_signals = *signals.STOP, signal.SIGHUP, signal.SIGQUIT
    # A signal may be ignored on purpose, as under nohup.
    awaited = {each for each in stop_signals if signal.getsignal(each) != signal.SIG_IGN}
    awaited.add(signal.SIGCHLD)

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # macOS drops a signal that is ignored.
    mask = signal.pthread_sigmask(signal.SIG_SETMASK, awaited)  # Ctrl-Z works as usual.
    this_thread = threading.get_ident()
    acquired = client_loop_of(attempt).submit(attempt.acquire())
    acquired.add_done_callback(lambda _: signal.pthread_kill(this_thread, signal.SIGCHLD))

    while (number := signal.sigwait(awaited)) == signal.SIGCHLD:
        if acquired.done():
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            acquired.result()
            return 0

    acquired.cancel()
    return number


def run_locked(
    command: Sequence[str],
    name: str,
    *,
    ttl_s: float,
    wait_s: float | None,
    server: str,
    namespace: str | None,
) -> int:
    """Run the command of ``waypost lock``, and return its exit code or die of its signal.

    The errors are those of ``Registry.lock``.
    """
    if sys.platform == "win32":
        raise Invalid(
            "'waypost lock' is not available on Windows, where it cannot stop a command in time. "
            "Use WSL, or Registry.lock in Python."
        )
    if shutil.which(command[0]) is None:  # A mistake must not wait for the lock.
        exists = fault_of(command[0]) or ("/" in command[0] and os.path.isdir(command[0]))  # noqa: PTH112  (never raises)
        code = errno.EACCES if exists else errno.ENOENT
        return report_failed_start(command[0], OSError(code, os.strerror(code)), os.environ)

    program = LockedProgram(command, {})
    _log_without_blocking()
    with connect(server, namespace=namespace, cache_dir=None, report_traffic=False) as registry:
        locks = current_core(registry).locks
        attempt = LockAttempt(locks, name, ttl_s, wait_s, Path(command[0]).name)
        attempt.on_wait = lambda why: _say(f"Waiting for the lock {name!r}. {why}")
        attach = partial(follow_program, program.supervisor, DESCENDANTS_S)
        try:
            number = _acquire_unless_stopped(attempt)
            if not number:
                program.begin(attempt)
            outcome = number or asyncio.run(follow_unregistered(attach, 0, is_job=True))
        finally:
            loss = program.finish(attempt)

    if isinstance(outcome, int):
        die_of(outcome)
        return shell_exit_code(-outcome)
    if loss is not None:
        fate = "has not run" if isinstance(outcome, OSError) else "may not have finished its work"
        raise LockLost(f"{loss.message} The command {fate}.")
    if isinstance(outcome, OSError):
        return report_failed_start(command[0], outcome, os.environ)
    return end_like(outcome)


def _log_without_blocking() -> None:
    """Show the client's warnings. Its thread renews the lock, so a full pipe must not block it."""
    handler = Unhindered()
    handler.setFormatter(OneLine("waypost: %(message)s"))
    logging.getLogger("waypost").addHandler(handler)


def _say(message: str) -> None:
    write_now(f"waypost: {message}")
