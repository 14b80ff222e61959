"""Measures the request load of one process.

A request counts as load until its response body ends, and a body that breaks is a failure. A
streamed response is timed only until its first chunk, because the length of a stream depends on the
request and on the client rather than on the instance.

A rejection counts as a failure, and a client error is not counted, so that neither makes the
instance appear fast.
"""

import os
from math import log1p
from time import monotonic

from waypost._balance.outcome import Outcome
from waypost._client.os_threads import OsLock
from waypost.model import LoadReport


class LoadMeter:
    """A thread-safe counter of requests and their total duration."""

    def __init__(self) -> None:
        self.completed = self.failed = self._open = self._streams = 0
        self._open_s = 0.0
        """The sum of all request end times minus the sum of all request start times."""
        self._reported = 0, 0
        self._lock = OsLock()

    @property
    def has_requests(self) -> bool:
        """Whether a request is in progress or a response is being streamed."""
        return bool(self._open or self._streams)

    def begin(self) -> None:
        with self._lock:
            self._open += 1
            self._open_s -= monotonic()

    def end(self, outcome: Outcome, *, is_streaming: bool = False) -> None:
        """Count a response. If ``is_streaming`` is set, it stays open until ``end_stream``."""
        with self._lock:
            self._open -= 1
            self._open_s += monotonic()
            self._streams += is_streaming
            if outcome == "success":
                self.completed += 1
            elif outcome != "client_error":
                self.failed += 1

    def end_stream(self, *, has_failed: bool) -> None:
        with self._lock:
            self._streams -= 1
            self.failed += has_failed

    def take(self, service: str, instance_id: str) -> LoadReport | None:
        """Return the load since the previous report, or None if the process was idle."""
        # Don't take the lock in an idle process. The gunicorn master is always idle, and if it
        # forked while holding the lock, the new worker would deadlock.
        if not self.has_requests and self._reported == (self.completed, self.failed):
            return None
        with self._lock:
            as_if_ended = self._open * monotonic()
            open_s, self._open_s = max(0.0, self._open_s + as_if_ended), -as_if_ended
            completed, failed = self.completed - self._reported[0], self.failed - self._reported[1]
            self._reported = self.completed, self.failed
            # A stream may be a subscription that is idle for hours. The logarithm steers calls to
            # instances with fewer streams, but never cuts off an instance that has many.
            load = self._open + log1p(self._streams)
            return LoadReport(service, instance_id, completed, failed, open_s, load, os.getpid())


class MeasuredRequest:
    """One request in a ``LoadMeter``, from the creation of this object until ``end``.

    Attributes:
        outcome: The outcome to count. Set it as soon as the response status is known.
    """

    __slots__ = ("_has_ended", "_is_streaming", "_meter", "outcome")

    def __init__(self, meter: LoadMeter) -> None:
        self._meter = meter
        self._is_streaming = self._has_ended = False
        self.outcome: Outcome = "client_error"  # Without a response, the client has disconnected.
        meter.begin()

    def note_chunk(self) -> None:
        """Record that a chunk of the body is ready, and that more may follow."""
        if not (self._is_streaming or self._has_ended):
            self._is_streaming = True
            self._meter.end(self.outcome, is_streaming=True)

    def end(self, *, has_failed: bool = False) -> None:
        """End the request. Only the first call has an effect."""
        if self._has_ended:
            return
        self._has_ended = True
        if self._is_streaming:
            self._meter.end_stream(has_failed=has_failed)
        else:
            self._meter.end("failed_after_sending" if has_failed else self.outcome)
