"""Counts the requests of one process, each until its answer begins: a long stream is not slow."""

import os
import threading
from time import monotonic

from waypost.model import LoadReport


class LoadMeter:
    """Any number of threads may use it."""

    def __init__(self) -> None:
        self.completed = self.failed = self._open = 0
        self._open_s = 0.0
        """The times of all ends, less those of all beginnings."""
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
        """What has happened since the last report; None if nothing has."""
        # Without the lock, which a gunicorn master must not hold when it forks.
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
