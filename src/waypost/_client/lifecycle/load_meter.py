"""Measures the requests of one process for two kinds of report to the registry.

A load report tells consumers how busy the instance is, so that they can balance their calls:

- A request counts as load until its response body ends. A body that breaks is a failure.
- A streamed response is timed only until its first chunk, because the length of a stream depends on
  the request and on the client rather than on the instance.
- A request that an overloaded instance rejects counts as a failure, and a client error is not
  counted, so that neither makes the instance appear fast.

A traffic report counts the requests by status and latency, as a Python consumer counts its calls:

- The latency ends with the response headers.
- A caller that leaves before the headers has given up, which is a failure. A caller that leaves
  after them only needs no more of the body.
- A part of a web page is counted separately, and a probe is not counted. A new version gets few
  calls but as many probes as the old one, so those would make it look better than it is.
"""

import os
from collections import Counter
from collections.abc import Callable
from math import log1p
from time import monotonic_ns
from typing import Any, Final, Literal

from waypost._base.os.counter_lock import counter_lock
from waypost._base.os.safe_logging import never_raises, report_fault
from waypost._base.protocol.calls.call_target import PAGE_HEADER, PROBE_HEADER
from waypost._base.protocol.reports.attempt_keys import (
    LONG_POLL,
    OVERDUE,
    PAGE_PART,
    AttemptKey,
    RouteKey,
    bucket_for,
    long_poll_status,
)
from waypost._base.protocol.reports.routes import route_of
from waypost._base.protocol.reports.statuses import CANCELED, FAILURES, REDIRECT, status_of_close
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import OVERDUE_S, bucket_of
from waypost._client.lifecycle.messages import InFlight
from waypost._client.settings.variables import TRAFFIC_VARIABLE, is_on
from waypost.model import LoadReport

# The kind of a request. Traffic reports omit probes, and list the parts of web pages separately.
# See `PageRole`.
RequestKind = Literal["call", "page part", "probe"]

# The usual paths of health checks, which identify the checks of curl, HAProxy, Traefik and other
# plain clients.
PROBE_PATHS: Final = frozenset((
    "/health", "/health/", "/healthz", "/healthcheck", "/health/live", "/health/ready",
    "/livez", "/readyz", "/ready", "/metrics", "/metrics/",
))  # fmt: skip

# The beginnings of the User-Agent headers of programs that only check or scrape.
PROBE_AGENTS: Final = (
    "kube-probe/", "Envoy/HC", "Consul Health Check", "ELB-HealthChecker/", "GoogleHC/",
    "Prometheus/",
)  # fmt: skip

# The beginnings of the names of gRPC's own methods.
PROBE_METHODS: Final = ("/grpc.health.", "/grpc.reflection.", "/grpc.channelz.")

# Above this latency, a server checks whether the caller is still connected. No caller gives up on a
# faster request, and the check would be a large part of its cost.
NOTICEABLE_NS: Final = 10_000_000

# This many latencies are sorted into buckets together, which takes about 50 µs. Between two
# requests, the server displaces that code from the CPU's caches, so sorting each latency at once
# would cost several times as much.
BATCH_SIZE: Final = 256

# A success with a lower latency is far from `OVERDUE_S`, so it cannot count as a long poll.
_FAST_NS: Final = 1_000_000_000
# The failures in a load report. An impatient caller must not make the instance look faulty.
_FAULTS: Final = FAILURES - {CANCELED}

# How a request counts as load. It is "waiting" until its first chunk, and then "streaming" if more
# chunks may follow. One that adds no load is "weightless" instead of both.
_Phase = Literal["waiting", "streaming", "weightless", "ended"]


def kind_of(path: str, header: Callable[[str], str | None]) -> RequestKind:
    """Classify an HTTP request. ``header`` returns the value for a name in lower case."""
    agent = header("user-agent") or ""
    if path in PROBE_PATHS or header(PROBE_HEADER) or agent.startswith(PROBE_AGENTS):
        return "probe"
    return "page part" if header(PAGE_HEADER) else "call"


def _tally_key(status: str, bucket: int) -> AttemptKey:
    """Return the key of a count, without the name, id and version that the registrar adds."""
    return "", "", "", status, bucket


class LoadMeter:
    """The counters that a process's requests update from any thread, with ``counter_lock``."""

    def __init__(self) -> None:
        # The counts for the traffic reports, or None if the process reports no traffic. The
        # registrar of the instance adds its name, id and version.
        self.tally = Tally() if is_on(TRAFFIC_VARIABLE) else None

        # The requests that have not ended, except for the `websockets`.
        self.running: set[MeasuredRequest] = set()

        self.websockets: set[MeasuredRequest] = set()

        # A function that is called once, when the next request begins.
        self.on_request: Callable[[], object] | None = None

        self.completed = 0  # The number of successes and redirects since the process began.
        self.failed = 0  # The number of failures since the process began.
        self.waiting = 0  # The number of requests in the phase "waiting".
        self.streams = 0  # The number of requests in the phase "streaming".
        # The time that requests have spent "waiting" since the previous report. A request subtracts
        # its start time when it begins, and adds the time at which it stops waiting, so one from
        # 100 to 130 contributes -100 + 130 = 30. The value is therefore negative while requests
        # wait, and `take` adds the current time for each of them.
        self.waited_ns = 0

        self._reported_completed = 0
        self._reported_failed = 0

        # The latencies of the successful calls that are not in the tally yet.
        self.latencies_ns: list[int] = []

    @never_raises
    def count_successes(self) -> None:
        with counter_lock:  # Requests append without the lock, so the list must stay in place.
            latencies_ns = self.latencies_ns[:]
            del self.latencies_ns[: len(latencies_ns)]
        for bucket, count in Counter(map(bucket_of, latencies_ns)).items():
            self.count("", bucket, count)

    def count(self, status: str, bucket: int, count: int = 1) -> None:
        if self.tally is not None:
            self.tally.count(_tally_key(status, bucket), count)

    def take_counts(self) -> tuple[dict[AttemptKey, int], dict[RouteKey, int]]:
        """Return the requests since the previous call, for a traffic report."""
        if self.tally is None:
            return {}, {}
        self.count_successes()

        now_ns = monotonic_ns()
        self.tally.count_open_streams(now_ns)
        for request in self.running.copy():
            request.count_if_overdue(now_ns)
        return self.tally.take_attempts()

    def in_flight(self) -> list[InFlight]:
        now_ns = monotonic_ns()
        requests: list[InFlight] = []
        for request in self.running.copy():
            age_s = (now_ns - request.began_ns) / 1e9
            responded_ns = request.responded_ns
            stream_s = None if responded_ns is None else (now_ns - responded_ns) / 1e9
            requests.append(InFlight(age_s, stream_s))
        return requests

    def take(self) -> LoadReport | None:
        """Return the load since the previous report, or None if the process was idle."""
        has_ended_requests = (
            self.completed != self._reported_completed or self.failed != self._reported_failed
        )
        if not (self.waiting or self.streams or has_ended_requests):
            return None

        now_ns = monotonic_ns()
        with counter_lock:
            # Count the waiting requests as if they ended now, and began again for the next report.
            as_if_ended = self.waiting * now_ns
            waited_ns = self.waited_ns + as_if_ended
            self.waited_ns = -as_if_ended

            completed = self.completed - self._reported_completed
            failed = self.failed - self._reported_failed
            self._reported_completed = self.completed
            self._reported_failed = self.failed

        # A stream may be a subscription that is idle for hours. The logarithm steers calls to
        # instances with fewer streams, but never cuts off an instance that has many.
        load = self.waiting + log1p(self.streams)
        return LoadReport(
            service="",  # The registrar of the instance fills in the service and the id.
            id="",
            completed=completed,
            failed=failed,
            open_s=max(0, waited_ns) / 1e9,
            open=load,
            process=os.getpid(),
        )


class MeasuredRequest:
    """One request in a ``LoadMeter``, from the creation of this object until ``end``.

    The public methods are the events of a request: ``respond``, then ``note_chunk`` for a streamed
    body, and finally ``end``. Each event updates the load, according to ``phase``, and the traffic
    counts, which have their own section at the end of the class.

    A successful request makes as few calls as possible, because they are most of the cost.
    """

    __slots__ = (
        "_is_overdue",
        "_latency_ns",
        "_meter",
        "_method",
        "_path",
        "_prefix",
        "_status",
        "_stream_key",
        "_tally",
        "began_ns",
        "has_response",
        "long_poll_until_ns",
        "phase",
        "responded_ns",
    )

    def __init__(
        self, meter: LoadMeter, kind: RequestKind, method: str, path: str, is_load: bool = True
    ) -> None:
        """Begin a request. If ``is_load`` is False, only the traffic reports count it."""
        self._meter = meter

        # The status to count. A request that ends without a response was canceled.
        self._status = CANCELED

        self.has_response = False
        self.responded_ns: int | None = None  # When the response began, if it has.

        # Only the traffic counts use these attributes.
        self._tally = None if kind == "probe" else meter.tally
        self._method = method
        self._path = path

        # The prefix of the status, which marks a page part.
        self._prefix = PAGE_PART if kind == "page part" else ""

        self._latency_ns: int | None = None
        # The key under which the tally counts the response as a running stream, if it does.
        self._stream_key: AttemptKey | None = None

        self._is_overdue = False

        # The time until which the request may be a long poll, which is slow on purpose, or 0 if it
        # is not one. The gRPC integration sets it from a call's deadline.
        self.long_poll_until_ns = 0

        # The request begins to count as load.
        self.began_ns = monotonic_ns()
        meter.running.add(self)
        self.phase: _Phase = "waiting" if is_load else "weightless"
        if is_load:
            with counter_lock:
                meter.waiting += 1
                meter.waited_ns -= self.began_ns

        notify = meter.on_request
        if notify is not None:
            meter.on_request = None
            notify()

    def respond(self, status: str, is_timed: bool = True) -> int:
        """Record the response, and return the time since the request began, in nanoseconds.

        ``status`` is one of ``STATUSES``, or "" for a success. A later call only replaces it.
        """
        self._status = status
        elapsed_ns = monotonic_ns() - self.began_ns
        if not self.has_response:
            self.has_response = True
            self.responded_ns = self.began_ns + elapsed_ns
            if is_timed:
                self._latency_ns = elapsed_ns
            # A weightless request, such as a WebSocket, is a stream from the start. Any other
            # request becomes one only in ``note_chunk``.
            if self.phase == "weightless":
                self._count_as_stream()
        return elapsed_ns

    def note_chunk(self) -> None:
        """Record that a chunk of the body is ready, and that more may follow."""
        if self.phase == "waiting":
            self.phase = "streaming"
            with counter_lock:
                self._meter.streams += 1
            self._end_waiting(self._status)
            self._count_as_stream()

    def note_upgrade(self) -> None:
        """Record that the request has become a WebSocket, for which a stop does not wait."""
        self.note_chunk()
        if self.phase != "ended":
            self._meter.running.discard(self)
            self._meter.websockets.add(self)

    def end(self, failure: str = "") -> None:
        """End the request, and count it for both reports. Only the first call has an effect.

        ``failure`` is one of ``STATUSES``, and replaces the status of the response. A request with
        neither a failure nor a response counts as canceled by its caller.
        """
        meter = self._meter
        phase = self.phase
        self.phase = "ended"
        meter.running.discard(self)
        meter.websockets.discard(self)
        if phase == "ended":
            return

        status = failure or self._status

        # Update the load. A stream has had its status counted at its first chunk, so only a new
        # failure is left to count.
        if phase == "waiting":
            self._end_waiting(status)
        elif phase == "streaming":
            with counter_lock:
                meter.streams -= 1
                if failure in _FAULTS:
                    meter.failed += 1

        # Update the traffic counts. A fast, plain success is the usual case, and joins a batch.
        if self._tally is None:
            return
        latency_ns = self._latency_ns
        is_plain_success = not (status or self._prefix or self._stream_key)
        try:
            if is_plain_success and latency_ns is not None and latency_ns < _FAST_NS:
                meter.latencies_ns.append(latency_ns)
                if len(meter.latencies_ns) >= BATCH_SIZE:
                    meter.count_successes()
            else:
                self._count_traffic(self._tally, status)
        except Exception:  # noqa: BLE001
            report_fault("the traffic counts")

    def _end_waiting(self, status: str) -> None:
        meter = self._meter
        now_ns = monotonic_ns()
        with counter_lock:
            meter.waiting -= 1
            meter.waited_ns += now_ns
            if not status or status == REDIRECT:
                meter.completed += 1
            elif status in _FAULTS:
                meter.failed += 1

    # The traffic counts

    @never_raises
    def _count_as_stream(self) -> None:
        """Let the traffic reports count a successful response before its body has ended."""
        if self._tally is not None and not self._status:
            self._stream_key = _tally_key(self._prefix, bucket_for("", self._latency_ns))
            self._tally.open_stream(self, self._stream_key, monotonic_ns())

    def _count_traffic(self, tally: Tally, status: str) -> None:
        """Count a request that has ended. A failure also names its route."""
        if self._stream_key is not None:
            key = self._key(status) if status else self._stream_key
            route = route_of(self._method, self._path) if status in FAILURES else ""
            tally.end_stream(self, key, monotonic_ns(), route)
        elif self._count_if_long_poll(status):
            return
        elif status in FAILURES:
            tally.count_failure(self._key(status), route_of(self._method, self._path))
        else:
            tally.count(self._key(status))

    def _count_if_long_poll(self, status: str) -> bool:
        """Count a long poll apart from other requests. Return False if the request is not one.

        Its long wait, or its cancellation by the caller, must not count against the service.
        """
        may_be_long_poll = self.long_poll_until_ns and monotonic_ns() < self.long_poll_until_ns
        if not may_be_long_poll:
            return False

        bucket = bucket_for(status, self._latency_ns)
        marked_status = long_poll_status(status, bucket)  # This marks a slow or canceled request.
        is_marked = marked_status != status
        if is_marked:
            self._meter.count(marked_status, bucket)
        return is_marked

    def _key(self, status: str) -> AttemptKey:
        return _tally_key(self._prefix + status, bucket_for(status, self._latency_ns))

    def count_if_overdue(self, now_ns: int) -> None:
        """Count the request once if it has waited too long for its response."""
        is_late = not self.has_response and now_ns - self.began_ns > OVERDUE_S * 1e9
        if is_late and self._tally is not None and not self._is_overdue:
            self._is_overdue = True
            prefix = LONG_POLL if now_ns < self.long_poll_until_ns else self._prefix
            self._meter.count(prefix, OVERDUE)


def measure_close(socket: Any, request: MeasuredRequest, is_open: Callable[[], bool]) -> None:
    """Wrap ``close`` of aiohttp's or Sanic's WebSocket, which keeps only the client's code."""
    close = socket.close

    async def close_measured(*arguments: Any, **options: Any) -> Any:
        code = arguments[0] if arguments else options.get("code")
        if code is not None and is_open():
            request.end(status_of_close(code))
        return await close(*arguments, **options)

    socket.close = close_measured
