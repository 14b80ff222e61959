"""Count attempts and calls until the next traffic report. Every source of reports uses a tally.

A *call* is a request as the application sees it, and an *attempt* is one try of it at one instance.
Attempts are counted under the key ``(service, instance id, version, status, bucket)``:

- The status is "" for a success, or a label such as "503". A prefix puts it in a separate category:
  ``LONG_POLL``, ``PAGE_PART`` (a request by a web page) or ``PAGE_FAILURE`` (a broken page).
- The bucket is a position in the latency histogram, or a marker: ``FAILED``, ``UNTIMED``, or
  ``RETRACTED``, which takes back a success that has already been counted.

A *stream* is an attempt whose body can stay open for long. Its age decides how it counts:

- If it ends before ``SERVED_S`` (10 s), it counts with its result, like any other attempt.
- Once it has been open for ``SERVED_S``, it counts as a success.
- If it then breaks before ``STREAM_S`` (60 s), a failure replaces that success.
  After ``STREAM_S``, it remains a success however it ends.

Any thread may count. If threads share a tally, a direct update of ``attempts`` or ``calls`` needs
``counter_lock``, which is reentrant.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable
from typing import Final, Literal

from waypost._os.counter_lock import counter_lock
from waypost._protocol.reports.attempt_keys import (
    FAILED,
    LONG_POLL,
    PAGE_FAILURE,
    PAGE_PART,
    RETRACTED,
    UNTIMED,
    AttemptKey,
    RouteKey,
    Target,
    bucket_for,
)
from waypost._protocol.reports.page_loads import FailedPages, PagePart, fault_of
from waypost._protocol.reports.report_rows import build_rows
from waypost._protocol.reports.retractions import Retractions
from waypost._protocol.reports.routes import RouteCounts
from waypost._protocol.reports.statuses import CANCELED, CONNECT, REDIRECT, REDIRECT_LOOP
from waypost._protocol.reports.traffic import (
    ROWS_PER_REPORT_MAX,
    SERVED_S,
    STREAM_S,
    CallCounts,
    TrafficReport,
    TrafficSource,
)
from waypost.model import InstanceId, ServiceName

CallResult = Literal["answered", "failed", "no_instance"]

_WITHOUT_ROUTE: Final = (CONNECT, PAGE_PART + CONNECT, LONG_POLL + CANCELED)
"""The statuses that are not counted by route, because the route is not their cause."""


def is_early(age_ns: float) -> bool:
    """Return True if a stream is so young that a break counts as a failure."""
    return age_ns < STREAM_S * 1e9


class Tally:
    """The attempts and calls since the last report."""

    __slots__ = (
        "_failed_pages", "_retractions", "attempts", "calls", "routes", "streams", "uncounted",
    )  # fmt: skip

    def __init__(self) -> None:
        self.attempts = defaultdict[AttemptKey, int](int)
        """The attempts by service, instance, version, status and latency bucket."""
        self.routes = RouteCounts[RouteKey]()
        """Some of the failed attempts, with their route in the place of the bucket."""
        self.calls = defaultdict[tuple[ServiceName, CallResult], int](int)
        self.streams: dict[Hashable, int] = {}
        """The time at which each open stream began, in nanoseconds."""
        self.uncounted: dict[Hashable, AttemptKey] = {}
        """The open streams that have not been counted, and the success that each would count as."""
        self._retractions = Retractions()
        self._failed_pages = FailedPages()

    def count(self, key: AttemptKey, count: int = 1) -> None:
        """Count attempts under a key."""
        with counter_lock:
            self.attempts[key] += count

    def count_failure(self, key: AttemptKey, route: str) -> None:
        """Count a failed attempt with its route, which is "" if the source does not know it."""
        service, instance_id, version, status, _ = key
        with counter_lock:
            self.attempts[key] += 1
            if route and status not in _WITHOUT_ROUTE:
                self.routes.add((service, instance_id, version, status, route), 1)

    def judge_page(self, target: Target, part: PagePart, status: str) -> None:
        """Count a web page as broken if the status of one of its requests shows a new fault."""
        if status == REDIRECT and not part.may_redirect:
            status = REDIRECT_LOOP
        fault = fault_of(part, status)
        if fault is None or not part.load_id:
            return

        bucket = FAILED if fault == "error" else UNTIMED
        with counter_lock:
            is_new = self._failed_pages.add(part.load_id, fault)
            if is_new:
                self.attempts[*target, PAGE_FAILURE + status, bucket] += 1

    def open_stream(self, stream: Hashable, success: AttemptKey, now_ns: int) -> None:
        """Track an attempt that has begun to stream, until ``end_stream`` or ``forget_stream``.

        ``stream`` is any value that identifies the attempt. ``success`` is the key under which it
        is counted if it stays open for ``SERVED_S``.
        """
        if stream not in self.streams:  # Its request may have begun to stream before its response.
            self.streams[stream] = now_ns
            self.uncounted[stream] = success

    def forget_stream(self, stream: Hashable) -> None:
        """Stop tracking a stream, without counting its end."""
        self.streams.pop(stream, None)
        self.uncounted.pop(stream, None)

    def count_open_streams(self, now_ns: int) -> None:
        """Count the streams that have been open for ``SERVED_S`` as successes."""
        for stream in self.uncounted.copy():
            age_ns = now_ns - self.streams.get(stream, now_ns)
            if age_ns < SERVED_S * 1e9:
                continue
            # ``pop`` is atomic, so either this thread or the one that ends the stream counts it.
            success = self.uncounted.pop(stream, None)
            if success:
                self.count(success)

    def end_stream(self, stream: Hashable, key: AttemptKey, now_ns: int, route: str = "") -> None:
        """Count the end of an open stream, for which ``key`` has the status and the bucket."""
        is_young = is_early(now_ns - self.streams.pop(stream))
        uncounted_success = self.uncounted.pop(stream, None)
        _, _, _, _, bucket = key
        has_failed = bucket == FAILED

        if uncounted_success is None:  # ``count_open_streams`` has already counted a success.
            if has_failed and is_young:
                self._replace_success(key, route)
        elif not is_young:  # After ``STREAM_S``, the stream is a success however it ends.
            self.count(uncounted_success)
        elif has_failed:
            self.count_failure(key, route)
        else:
            self.count(key)

    def _replace_success(self, failure: AttemptKey, route: str) -> None:
        """Count the failure of a stream, and take back the success that it was counted as."""
        service, instance_id, version, status, _ = failure
        # The status of a success is empty, apart from its prefix.
        success_status = PAGE_PART if status.startswith(PAGE_PART) else ""
        with counter_lock:  # No report may contain one of the two counts without the other.
            self.count_failure(failure, route)
            self.count((service, instance_id, version, success_status, RETRACTED))

    def revise(self, target: Target, failure: str, count: int = 1) -> None:
        """Count failures in place of successes that have already been counted."""
        with counter_lock:
            self.attempts[*target, failure, FAILED] += count
            self.attempts[*target, "", RETRACTED] += count

    def add(
        self,
        service: ServiceName,
        instance_id: InstanceId,
        version: str,
        status: str,
        latency_ns: int | None,
        count: int = 1,
    ) -> None:
        """Count attempts. ``status`` is one of ``STATUSES``, ``REDIRECT``, or "" for a success."""
        bucket = bucket_for(status, latency_ns)
        self.count((service, instance_id, version, status, bucket), count)

    def take_reports(
        self, source: TrafficSource, consumer: str, period_ms: int
    ) -> list[TrafficReport]:
        """Return the counts as reports of an allowed size, and reset them."""
        attempts, routes = self.take_attempts()
        self._retractions.apply_to(attempts)
        rows = build_rows(attempts, routes)
        calls = list(self._take_calls().items())

        reports: list[TrafficReport] = []
        for start in range(0, max(len(rows), len(calls)), ROWS_PER_REPORT_MAX):
            end = start + ROWS_PER_REPORT_MAX
            report = TrafficReport(
                consumer, period_ms, services={}, calls=dict(calls[start:end]), source=source
            )
            for service, row in rows[start:end]:
                report.services.setdefault(service, []).append(row)
            reports.append(report)
        return reports

    def take_attempts(self) -> tuple[dict[AttemptKey, int], dict[RouteKey, int]]:
        """Return the counts of the attempts and of their routes, and reset them."""
        new_attempts = defaultdict[AttemptKey, int](int)
        new_routes = RouteCounts[RouteKey]()
        with counter_lock:
            attempts = self.attempts
            routes = self.routes
            self.attempts = new_attempts
            self.routes = new_routes
        # The copy cannot change, even if some code still has a reference to the old table.
        return attempts.copy(), routes

    def add_all(
        self,
        target: Target,
        attempts: Iterable[tuple[AttemptKey, int]],
        routes: Iterable[tuple[RouteKey, int]],
    ) -> None:
        """Add another tally's result of ``take_attempts``.

        ``target`` replaces the service, the instance and the version in each of its keys.
        """
        with counter_lock:
            for (_, _, _, status, bucket), count in attempts:
                self.attempts[*target, status, bucket] += count
            for (_, _, _, status, route), count in routes:
                self.routes.add((*target, status, route), count)

    def _take_calls(self) -> dict[ServiceName, CallCounts]:
        """Return the counts of the calls by service, and reset them."""
        empty = defaultdict[tuple[ServiceName, CallResult], int](int)
        with counter_lock:
            calls = self.calls
            self.calls = empty

        totals = defaultdict[ServiceName, CallCounts](CallCounts)
        for (service, result), count in list(calls.items()):  # A copy, as in ``take_attempts``.
            if result == "answered":
                totals[service].answered += count
            else:
                totals[service].failed += count
                if result == "no_instance":
                    totals[service].no_instance += count
        return totals
