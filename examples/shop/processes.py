"""Background processes that any terminal can list and stop. This module does not use Waypost.

Each process has a log and a pid file in ``.run``. The process inherits a lock on its pid file, so
the lock shows whether the process still runs, and a reused pid never receives a signal.
"""

import contextlib
import fcntl
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

HERE = Path(__file__).resolve().parent
RUN = HERE / ".run"
WAIT_S = 60
"""Enough for all processes to start together on a busy machine."""


def start(name: str, command: str, **variables: str) -> None:
    """Run ``python -m COMMAND`` in the background, with additional environment variables."""
    if is_running(name):
        sys.exit(f"{name} is already running.")
    with (RUN / f"{name}.pid").open("w") as pid, (RUN / f"{name}.log").open("a") as log:
        fcntl.flock(pid, fcntl.LOCK_EX)
        process = subprocess.Popen(
            [sys.executable, "-u", "-m", *shlex.split(command)],
            cwd=HERE,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[pid.fileno()],
            start_new_session=True,
        )
        pid.write(str(process.pid))


def names(prefix: str = "") -> list[str]:
    """Return the names of the processes that were started, including those that have exited."""
    return sorted(path.stem for path in RUN.glob(f"{prefix}*.pid"))


def is_running(name: str) -> bool:
    try:
        with (RUN / f"{name}.pid").open() as pid:
            fcntl.flock(pid, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        pass
    return False


def stop(name: str) -> None:
    """Send SIGTERM to a process, and wait until it has exited."""
    os.kill(int((RUN / f"{name}.pid").read_text()), signal.SIGTERM)
    _wait_for_exit(name)


def kill(name: str) -> None:
    """Send SIGKILL to a process and its workers, and wait until they have exited."""
    if is_running(name):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(int((RUN / f"{name}.pid").read_text()), signal.SIGKILL)
        _wait_for_exit(name)


def log(name: str) -> str:
    path = RUN / f"{name}.log"
    return path.read_text() if path.exists() else ""


def wait_for_output(name: str, text: str, *, times: int = 1) -> None:
    """Wait until a process has logged the text, or exit with its log if it fails."""
    wait(lambda: log(name).count(text) >= times or not is_running(name))
    if log(name).count(text) < times:
        sys.exit(f"{name} did not start. Its output was:\n{log(name)}")


def wait_for_all(names: list[str], text: str) -> None:
    """Wait for processes that need each other to start, and report the one that fails first."""
    wait(lambda: all(text in log(name) for name in names) or not all(map(is_running, names)))
    for name in sorted(names, key=is_running):
        wait_for_output(name, text)


def _wait_for_exit(name: str) -> None:
    wait(lambda: not is_running(name))
    if is_running(name):
        sys.exit(f"{name} did not exit. See {RUN / name}.log.")


def wait(is_done: Callable[[], bool]) -> None:
    """Wait until a condition is true, for at most ``WAIT_S`` seconds."""
    deadline = time.monotonic() + WAIT_S
    while not is_done() and time.monotonic() < deadline:
        time.sleep(0.1)
