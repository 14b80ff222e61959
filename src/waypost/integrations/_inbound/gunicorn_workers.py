"""Lets a gunicorn master determine whether any of its workers can serve requests.

The master's socket accepts connections even if every worker hangs while it imports the application.
A probe request cannot detect this, because it also times out while the workers are merely busy.
Each worker therefore reports through a pipe that it has loaded the application.
"""

import atexit
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any, Final

from waypost.integrations._inbound.load_meter import LoadMeter

SETTLE_S: Final = 1.0
"""How long a worker must stay alive to count as working, which excludes a crash loop."""
REPLACEMENT_S: Final = 5.0
"""How long the master may have no working worker, so that it can replace all of them.

An application that loads slowly gets twice the time that the first worker needed instead.
"""
_HAS_SERVED: Final = 0
"""The message of a worker that exits after serving requests. Other messages are process ids."""
_HAS_OWN_HOOK: Final = -1
"""The message of a worker whose application registers the server instead of the master."""


class GunicornWorkers:
    """The workers of one gunicorn master. Create this object before the master forks."""

    def __init__(self, arbiter: Any) -> None:
        self._arbiter = arbiter
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        self._loaded_s: dict[int, float] = {}
        """The time at which each worker had loaded the application, by process id."""
        self._working_s = monotonic()
        self._replacement_s = REPLACEMENT_S
        self.on_own_hook: Callable[[], object] = lambda: None

    def report_own_hook(self) -> None:
        """Make the master call ``on_own_hook``."""
        self._send(_HAS_OWN_HOOK)

    def report_loaded(self, meter: LoadMeter) -> None:
        """Report to the master that this worker has loaded the application."""
        self._send(os.getpid())
        # With a low max_requests, a working worker may not live for SETTLE_S.
        atexit.register(lambda: self._send(_HAS_SERVED) if meter.completed else None)

    def has_started(self) -> bool:
        """Return True once the first worker has loaded the application."""
        self._receive()
        if self._loaded_s:
            self._replacement_s = max(REPLACEMENT_S, 2 * (monotonic() - self._working_s))
            self._working_s = monotonic()
        return bool(self._loaded_s)

    def why_unable(self) -> str:
        """Return the reason why the server cannot serve requests, or "" if it can."""
        self._receive()
        now_s, workers = monotonic(), dict(self._arbiter.WORKERS)
        # Gunicorn stops its oldest workers first. They may still finish requests, but accept none.
        newest = sorted(workers, key=lambda pid: -workers[pid].age)[: self._arbiter.num_workers]
        settled = {pid for pid, at_s in self._loaded_s.items() if now_s - at_s >= SETTLE_S}
        for pid in settled - workers.keys():
            del self._loaded_s[pid]
        if any(pid in settled and _is_running(pid) for pid in newest):
            self._working_s = now_s
        is_unable = now_s - self._working_s > self._replacement_s
        return "gunicorn has no working worker" if is_unable else ""

    def _send(self, message: int) -> None:
        with suppress(OSError):  # The master does not read if it registers nothing.
            os.write(self._writer, b"%d " % message)

    def _receive(self) -> None:
        with suppress(BlockingIOError):
            for message in map(int, os.read(self._reader, 1 << 20).split()):
                if message == _HAS_SERVED:
                    self._working_s = monotonic()
                elif message == _HAS_OWN_HOOK:
                    self.on_own_hook()
                else:
                    self._loaded_s[message] = monotonic()


def _is_running(pid: int) -> bool:
    """Return False if a process is known to be stopped or dead. Only Linux reports this."""
    try:
        state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
    except (OSError, IndexError):
        return True
    return state not in (b"T", b"Z")
