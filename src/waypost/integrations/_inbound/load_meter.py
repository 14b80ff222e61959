"""Measures the request load of one process.

A request is timed only until its response starts, so that a long stream does not count as slow.
"""

import os
import threading
from time import monotonic

from waypost.model import LoadReport


class LoadMeter:
    """A thread-safe counter of requests and their total duration."""

    def __init__(self) -> None:
        self.completed = self.failed = self._open = 0
        self._open_s = 0.0
        """The sum of all request end times minus the sum of all request start times."""
        self._reported = 0, 0
        self._lock = threading.Lock()

    def begin(self) -> None:
        with self._lock:
            self._open += 1
            self._open_s -= monotonic()

    def end(self, ok: bool) -> None:
        with self._lock:
            self._open -= 1
            self._open_s += monotonic()
            self.completed += ok
            self.failed += not ok

    def take(self, service: str, instance_id: str) -> LoadReport | None:
        """Return the load since the previous report, or None if the process was idle."""
        # Don't take the lock in an idle process. The gunicorn master is always idle, and if it
        # forked while holding the lock, the new worker would deadlock.
        if not self._open and self._reported == (self.completed, self.failed):
            return None
        with self._lock:
            as_if_ended = self._open * monotonic()
            open_s, self._open_s = max(0.0, self._open_s + as_if_ended), -as_if_ended
            completed, failed = self.completed - self._reported[0], self.failed - self._reported[1]
            self._reported = self.completed, self.failed
            return LoadReport(
                service, instance_id, completed, failed, open_s, self._open, os.getpid()
            )
