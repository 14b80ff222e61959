"""Measures the requests of one process, for its load reports and its traffic reports.

A request counts as load until its response body ends, and a body that breaks is a failure. A
streamed response is timed only until its first chunk, because the length of a stream depends on the
request and on the client rather than on the instance.

For the load, a rejection counts as a failure, and a client error is not counted, so that neither
makes the instance appear fast. The failure of a marked request is not counted either, because a
lane may have caused it.

Traffic reports count a request as a Python consumer counts an attempt. The latency ends with the
response headers. A caller that leaves before them has given up, which is a failure, and a caller
that leaves after them needs no more of the body.
"""

import os
from collections import Counter
from math import log1p
from mmap import mmap
from time import monotonic_ns
from typing import Final, Literal

from waypost._client.application import never_raises, report_fault
from waypost._client.traffic import TrafficReporter
from waypost._protocol.counter_lock import counter_lock
from waypost._protocol.statuses import CANCELED, FAILURES
from waypost._protocol.tally import OVERDUE, AttemptKey, bucket_for
from waypost._protocol.traffic import bucket_of
from waypost.integrations._inbound.request_kinds import RequestKind
from waypost.model import LoadReport
from waypost.model._limits import ID_CHARS_MAX

NOTICEABLE_NS: Final = 10_000_000
"""The latency above which a hook checks whether the caller is still connected.

No caller gives up on a faster request, and the check would be a large part of its cost.
"""
BATCH_SIZE: Final = 256
"""The number of latencies that are sorted into buckets together, which takes about 50 µs.

Between two requests, the server displaces that code from the CPU's caches, so sorting each latency
at once would cost several times as much.
"""
_FAULTS: Final = FAILURES - {CANCELED}
"""The statuses that count against the load weight, which an impatient caller must not lower."""

_Phase = Literal["open", "streaming", "unweighed", "ended"]


class LoadMeter:
    """The counters that the requests of one process update from any thread, with ``counter_lock``.

    Attributes:
        traffic: The reporter that counts the requests, or None while the process reports none.
    """

    def __init__(self) -> None:
        self.traffic: TrafficReporter | None = None
        self.service = self.version = ""
        self._id: bytearray | mmap = bytearray(ID_CHARS_MAX)
        self.lane = ""
        """The lane of the instance, which also marks the requests that have no mark."""
        self.completed = self.failed = self.open = self.streams = 0
        self.open_ns = 0
        """The sum of all request end times minus the sum of all request start times."""
        self._reported = 0, 0
        self.latencies_ns: list[int] = []
        """The successful calls that are not in the tally yet."""

    @property
    def instance_id(self) -> str:
        return self._id[:].rstrip(b"\0").decode()

    @instance_id.setter
    def instance_id(self, instance_id: str) -> None:
        self._id[:] = instance_id.encode().ljust(ID_CHARS_MAX, b"\0")

    def share_instance_id(self) -> None:
        """Let the processes that are forked from now on see each id that this process sets."""
        self._id = mmap(-1, ID_CHARS_MAX)

    @property
    def has_requests(self) -> bool:
        """Whether a request is in progress or a response is being streamed."""
        return bool(self.open or self.streams)

    @never_raises
    def count_successes(self) -> None:
        """Move the latencies of the successful calls to the tally."""
        with counter_lock:  # Requests append without the lock, so the list must stay in place.
            latencies_ns = self.latencies_ns[:]
            del self.latencies_ns[: len(latencies_ns)]
        for bucket, count in Counter(map(bucket_of, latencies_ns)).items():
            self.count("call", "", bucket, count)

    def count(self, kind: RequestKind, status: str, bucket: int, count: int = 1) -> None:
        """Add requests to the next traffic report."""
        if (traffic := self.traffic) is not None:
            traffic.tally.count(self.key(kind, status, bucket), count)

    def key(self, kind: RequestKind, status: str, bucket: int) -> AttemptKey:
        """Return the key under which the tally counts a request."""
        return self.service, self.instance_id, self.version, kind == "marked", status, bucket

    def take(self) -> LoadReport | None:
        """Return the load since the previous report, or None if the process was idle."""
        if not self.has_requests and self._reported == (self.completed, self.failed):
            return None
        now_ns = monotonic_ns()
        with counter_lock:
            as_if_ended = self.open * now_ns
            open_ns, self.open_ns = self.open_ns + as_if_ended, -as_if_ended
            completed, failed = self.completed - self._reported[0], self.failed - self._reported[1]
            self._reported = self.completed, self.failed
        # A stream may be a subscription that is idle for hours. The logarithm steers calls to
        # instances with fewer streams, but never cuts off an instance that has many.
        load, open_s = self.open + log1p(self.streams), max(0, open_ns) / 1e9
        return LoadReport(
            self.service, self.instance_id, completed, failed, open_s, load, os.getpid()
        )


class MeasuredRequest:
    """One request in a ``LoadMeter``, from the creation of this object until ``end``.

    A successful request makes as few calls as possible, because they are most of a hook's cost.

    Attributes:
        has_response: Whether ``respond`` has been called.
        phase: How the request counts as load. "unweighed" is an open request that adds no load.
    """

    __slots__ = (
        "_kind",
        "_latency_ns",
        "_meter",
        "_status",
        "_stream_key",
        "_traffic",
        "began_ns",
        "has_response",
        "phase",
    )

    def __init__(self, meter: LoadMeter, kind: RequestKind, is_load: bool = True) -> None:
        """Begin a request. If ``is_load`` is False, only the traffic reports count it."""
        self._meter = meter
        self._kind: RequestKind = kind
        self._status = CANCELED
        self._latency_ns: int | None = None
        self._stream_key: AttemptKey | None = None
        self.has_response = False
        self.began_ns = now_ns = monotonic_ns()
        self._traffic = traffic = None if kind == "probe" else meter.traffic
        if traffic is not None:
            traffic.unanswered.add(self)
        self.phase: _Phase = "open" if is_load else "unweighed"
        if is_load:
            with counter_lock:
                meter.open += 1
                meter.open_ns -= now_ns

    def respond(self, status: str, is_timed: bool = True) -> int:
        """Record the response, and return the time since the request began, in nanoseconds.

        ``status`` is one of ``STATUSES``, or "" for a success. A later call only replaces it.
        """
        self._status = status
        elapsed_ns = monotonic_ns() - self.began_ns
        if not self.has_response:
            self.has_response = True
            if self._traffic is not None:
                self._traffic.unanswered.discard(self)
            if is_timed:
                self._latency_ns = elapsed_ns
            if self.phase == "unweighed":
                self._open_stream()
        return elapsed_ns

    def note_chunk(self) -> None:
        """Record that a chunk of the body is ready, and that more may follow."""
        if self.phase == "open":
            self.phase = "streaming"
            with counter_lock:
                self._meter.streams += 1
            self._stop_clock(self._status)
            self._open_stream()

    @never_raises
    def _open_stream(self) -> None:
        if self._traffic is not None and not self._status:
            self._stream_key = key = self._key("")
            self._traffic.tally.open_stream(self, key, monotonic_ns())

    def _key(self, status: str) -> AttemptKey:
        return self._meter.key(self._kind, status, bucket_for(status, self._latency_ns))

    def _stop_clock(self, status: str) -> None:
        meter, now_ns = self._meter, monotonic_ns()
        with counter_lock:
            meter.open -= 1
            meter.open_ns += now_ns
            if not status:
                meter.completed += 1
            elif status in _FAULTS and self._kind != "marked":
                meter.failed += 1

    def end(self, failure: str = "") -> None:
        """End the request with its response's status, or with one of ``STATUSES``.

        Without either, the caller has given up. Only the first call has an effect.
        """
        phase, self.phase = self.phase, "ended"
        meter, status = self._meter, failure or self._status
        if phase == "open":
            self._stop_clock(status)
        elif phase == "streaming":
            with counter_lock:
                meter.streams -= 1
                meter.failed += failure in _FAULTS and self._kind != "marked"
        elif phase == "ended":
            return
        if self._traffic is None:
            return
        try:
            if self._stream_key is not None:
                key = self._key(status) if status else self._stream_key
                self._traffic.tally.end_stream(self, key, monotonic_ns())
                return
            latency_ns = self._latency_ns
            if not status and self._kind == "call" and latency_ns is not None:
                meter.latencies_ns.append(latency_ns)
                if len(meter.latencies_ns) >= BATCH_SIZE:
                    meter.count_successes()
                return
            self._traffic.unanswered.discard(self)
            meter.count(self._kind, status, bucket_for(status, latency_ns))
        except Exception:  # noqa: BLE001
            report_fault("the traffic counts")

    def count_overdue(self) -> None:
        """Count the request as overdue for the next traffic report."""
        self._meter.count(self._kind, "", OVERDUE)
