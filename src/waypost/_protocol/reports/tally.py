"""Counts single attempts and calls, and turns them into traffic reports. All sources use it.

A *call* is a request as the application sees it, and an *attempt* is one try of it at one instance.
Attempts are counted under an ``AttemptKey``, two of whose fields can carry extra information:

- The status is "" for a success. It may have a prefix, such as ``LONG_POLL``. Attempts with a
  prefix get their own row in the report.
- The latency bucket may be replaced by a negative marker, such as ``FAILED``.

Any thread may count. If threads share a tally, a direct update of ``attempts`` or ``calls`` needs
``counter_lock``.

A stream counts when it ends, or as a success once it has been open for ``SERVED_S``. If it then
breaks before ``STREAM_S``, its error replaces a success. A report cannot take back an earlier one,
so the tally omits one of the instance's next successes instead. This is called a *retraction*.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable
from typing import Final, Literal, NamedTuple

from waypost._os.counter_lock import counter_lock
from waypost._protocol.reports.routes import RouteCounts
from waypost._protocol.reports.statuses import CANCELED, CONNECT, FAILURES, REDIRECT, REDIRECT_LOOP
from waypost._protocol.reports.traffic import (
    OVERDUE_S,
    ROWS_PER_REPORT_MAX,
    SERVED_S,
    STREAM_S,
    CallCounts,
    Counts,
    InstanceCounts,
    PageRole,
    TrafficReport,
    TrafficSource,
    bucket_of,
)
from waypost.model import InstanceId, ServiceName

FAILED: Final = -1
"""The value that replaces the latency bucket of an attempt that failed."""
UNTIMED: Final = -2
"""The value that replaces the latency bucket of an attempt that has no meaningful duration."""
OVERDUE: Final = -3
"""The value that replaces the latency bucket of an open attempt that is overdue."""
RETRACTED: Final = -4
"""The value that replaces the latency bucket of a success that has turned out to be an error."""
LONG_POLL: Final = "long poll "
"""The prefix of the status of an attempt that belongs into a row with ``is_long_poll``."""
PAGE_PART: Final = "page part "
_PAGE_FAILURE: Final = "page failure "
_PAGE_ROLES: Final[dict[str, PageRole]] = {PAGE_PART: "part", _PAGE_FAILURE: "failure"}
"""The prefixes of the statuses that belong into a row with a ``page_role``."""
_FAILED_PAGES_MAX: Final = 4_096
"""The number of failed page loads that are remembered. Clients can invent any number of them."""
_RETRACTED_REPORTS: Final = 12
"""The number of reports in which a retraction can find a success, which take about a minute."""
OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 10**9)

CallResult = Literal["answered", "failed", "no_instance"]
_PageFault = Literal["error", "missing file", "client error"]
_Row = tuple[ServiceName, InstanceId, str]
"""A service, an instance and its version."""
AttemptKey = tuple[ServiceName, InstanceId, str, str, int]
"""A service, an instance, its version, a status and a latency bucket."""
RouteKey = tuple[ServiceName, InstanceId, str, str, str]
"""A service, an instance, its version, a status and a route."""
_Series = tuple[ServiceName, InstanceId, str, str]
"""An ``AttemptKey`` without its bucket."""
_WITHOUT_ROUTE: Final = (CONNECT, PAGE_PART + CONNECT, LONG_POLL + CANCELED)
"""A failed connection, or the end of a long poll, says nothing about a route."""


class _Retraction(NamedTuple):
    """The successes that are still to be omitted, and the number of reports left for that."""

    successes: int
    reports_left: int


class PagePart(NamedTuple):
    """An attempt that belongs to a web page. See ``PageRole``."""

    load_id: bytes = b""
    """The page load that the attempt can fail, or b"" if there is none."""
    may_be_missing: bool = False
    """Whether the page works without the file, as it does without an image."""
    may_redirect: bool = True
    """False after so many redirects that another one shows a loop."""


def _page_fault(part: PagePart, status: str) -> _PageFault | None:
    """Return the kind of fault that the status of a page's request shows, if any."""
    # A browser cancels a page's requests whenever its user leaves the page.
    if status in ("", REDIRECT, CANCELED):
        return None
    if status == "404":
        return None if part.may_be_missing else "missing file"
    return "error" if status in FAILURES else "client error"


def _split_status(text: str) -> tuple[str, str]:
    """Return the prefix of a key's status, which may be "", and the status itself."""
    status = text.rpartition(" ")[2]
    return text.removesuffix(status), status


def bucket_for(status: str, latency_ns: int | None) -> int:
    """Return the latency bucket of an attempt that has ended, or the value that replaces it."""
    if status in FAILURES:
        return FAILED
    return UNTIMED if latency_ns is None else bucket_of(latency_ns)


def long_poll_status(status: str, bucket: int) -> str:
    """Return the status for the key of an attempt that may be a long poll.

    The status gets the prefix ``LONG_POLL`` if the attempt was canceled, or if it has waited for
    ``OVERDUE_S`` without an error.
    """
    has_waited = not status and (bucket == OVERDUE or bucket >= OVERDUE_BUCKET)
    if has_waited or status == CANCELED:
        return LONG_POLL + status
    return status


def is_early(age_ns: float) -> bool:
    """Return True if a stream that breaks at this age has failed."""
    return age_ns < STREAM_S * 1e9


class Tally:
    """The attempts and calls since the last report."""

    __slots__ = (
        "_failed_pages", "_retracted", "attempts", "calls", "routes", "streams", "uncounted",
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
        self._retracted: dict[_Series, _Retraction] = {}
        """The retractions that have not yet found successes to omit. They outlast a report."""
        self._failed_pages: dict[tuple[bytes, _PageFault], None] = {}
        """The latest page loads that have failed, and their faults. The oldest is first."""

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

    def judge_page(self, row: _Row, part: PagePart, status: str) -> None:
        """Count a page load as failed if the status of one of its parts shows that it is broken.

        A load fails at most once by each kind of fault. A missing file or a 401 that every version
        has therefore cannot hide a fault of another kind.
        """
        if status == REDIRECT and not part.may_redirect:
            status = REDIRECT_LOOP
        fault = _page_fault(part, status)
        if fault is None or not part.load_id:
            return

        bucket = FAILED if fault == "error" else UNTIMED
        with counter_lock:
            if (part.load_id, fault) in self._failed_pages:
                return
            self._failed_pages[part.load_id, fault] = None
            if len(self._failed_pages) > _FAILED_PAGES_MAX:
                oldest = next(iter(self._failed_pages))
                del self._failed_pages[oldest]
            self.attempts[*row, _PAGE_FAILURE + status, bucket] += 1

    def open_stream(self, stream: Hashable, success: AttemptKey, now_ns: int) -> None:
        """Follow an attempt that has begun to stream. It must end with ``end_stream``."""
        if stream not in self.streams:  # Its request may have begun to stream before its response.
            self.streams[stream] = now_ns
            self.uncounted[stream] = success

    def forget_stream(self, stream: Hashable) -> None:
        """Stop following a stream that has turned out to be no attempt."""
        self.streams.pop(stream, None)
        self.uncounted.pop(stream, None)

    def count_open_streams(self, now_ns: int) -> None:
        """Count the streams that have been open for ``SERVED_S`` as successes."""
        for stream in self.uncounted.copy():
            age_ns = now_ns - self.streams.get(stream, now_ns)
            if age_ns < SERVED_S * 1e9:
                continue
            # ``pop`` is atomic, so either this thread or the one that ends the stream counts it.
            if success := self.uncounted.pop(stream, None):
                self.count(success)

    def end_stream(self, stream: Hashable, key: AttemptKey, now_ns: int, route: str = "") -> None:
        """Count the end of an open stream, for which ``key`` has the status and the bucket."""
        is_young = is_early(now_ns - self.streams.pop(stream))
        success = self.uncounted.pop(stream, None)
        service, instance_id, version, status, bucket = key

        if bucket == FAILED and is_young:
            with counter_lock:
                self.count_failure(key, route)
                if success is None:  # The stream has already been counted as a success.
                    prefix = PAGE_PART if status.startswith(PAGE_PART) else ""
                    self.count((service, instance_id, version, prefix, RETRACTED))
        elif success is not None:
            # A stream that has lasted for ``STREAM_S`` is a success, however it has ended.
            self.count(key if is_young else success)

    def revise(self, row: _Row, failure: str, count: int = 1) -> None:
        """Count failures in place of successes that have already been counted."""
        with counter_lock:
            self.attempts[*row, failure, FAILED] += count
            self.attempts[*row, "", RETRACTED] += count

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
        rows = list(self._rows_of(attempts).items())
        calls = list(self._take_calls().items())

        routes_by_row = defaultdict[tuple[_Row, str], list[tuple[str, str, int]]](list)
        for (service, instance_id, version, full_status, route), count in routes.items():
            prefix, status = _split_status(full_status)
            routes_by_row[(service, instance_id, version), prefix].append((route, status, count))

        reports: list[TrafficReport] = []
        for start in range(0, max(len(rows), len(calls)), ROWS_PER_REPORT_MAX):
            part = slice(start, start + ROWS_PER_REPORT_MAX)
            report = TrafficReport(
                consumer, period_ms, services={}, calls=dict(calls[part]), source=source
            )
            for (key, prefix), counts in rows[part]:
                service, instance_id, version = key
                row_routes = routes_by_row.get((key, prefix), [])
                row = InstanceCounts(instance_id, version, counts, row_routes)
                row.is_long_poll = prefix == LONG_POLL
                row.page_role = _PAGE_ROLES.get(prefix, "")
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
        return attempts.copy(), routes

    def add_all(
        self,
        row: _Row,
        attempts: Iterable[tuple[AttemptKey, int]],
        routes: Iterable[tuple[RouteKey, int]],
    ) -> None:
        """Add another tally's result of ``take_attempts``.

        ``row`` replaces the service, the instance and the version in each of its keys.
        """
        with counter_lock:
            for (_, _, _, status, bucket), count in attempts:
                self.attempts[*row, status, bucket] += count
            for (_, _, _, status, route), count in routes:
                self.routes.add((*row, status, route), count)

    def _rows_of(self, attempts: dict[AttemptKey, int]) -> dict[tuple[_Row, str], Counts]:
        """Apply the retractions, and sum up the attempts by row and status prefix.

        Call this once per report, because it also ages the retractions.
        """
        rows = defaultdict[tuple[_Row, str], Counts](Counts)
        for key, count in self._without_retracted(attempts).items():
            service, instance_id, version, full_status, bucket = key
            prefix, status = _split_status(full_status)
            counts = rows[(service, instance_id, version), prefix]
            if bucket == OVERDUE:
                counts.overdue += count
                continue

            counts.requests += count
            if status == REDIRECT:
                counts.redirects += count
                status = ""
            if status:
                counts.statuses[status] = counts.statuses.get(status, 0) + count

            if bucket == FAILED:
                counts.errors += count
                continue
            if status:  # The attempt has an error status, but has not failed.
                counts.client_errors += count
            if bucket != UNTIMED:
                counts.latency[bucket] = counts.latency.get(bucket, 0) + count
        return rows

    def _without_retracted(self, attempts: dict[AttemptKey, int]) -> dict[AttemptKey, int]:
        """Remove the retractions from the attempts, and as many successes as they cancel."""
        self._note_retractions(attempts)
        if self._retracted:
            self._omit_successes(attempts)
            self._age_retractions()
        return attempts

    def _note_retractions(self, attempts: dict[AttemptKey, int]) -> None:
        """Move the counts with the marker ``RETRACTED`` from ``attempts`` to ``_retracted``."""
        for key in list(attempts):
            bucket = key[-1]
            if bucket != RETRACTED:
                continue

            series = key[:-1]
            successes = attempts.pop(key)
            if series in self._retracted:
                successes += self._retracted[series].successes
            self._retracted[series] = _Retraction(successes, _RETRACTED_REPORTS)

    def _omit_successes(self, attempts: dict[AttemptKey, int]) -> None:
        """Subtract the retracted successes from ``attempts``, and keep any that are still owed."""
        for key in list(attempts):
            series = key[:-1]
            bucket = key[-1]
            if series not in self._retracted or bucket in (FAILED, OVERDUE):
                continue

            owed, reports_left = self._retracted[series]
            count = attempts.pop(key)
            self._retracted[series] = _Retraction(max(0, owed - count), reports_left)
            if count > owed:
                attempts[key] = count - owed

    def _age_retractions(self) -> None:
        """Count one report for each retraction, and forget those that are done or too old."""
        remaining: dict[_Series, _Retraction] = {}
        for series, (successes, reports_left) in self._retracted.items():
            if successes and reports_left:
                remaining[series] = _Retraction(successes, reports_left - 1)
        self._retracted = remaining

    def _take_calls(self) -> dict[ServiceName, CallCounts]:
        empty = defaultdict[tuple[ServiceName, CallResult], int](int)
        with counter_lock:
            calls = self.calls
            self.calls = empty

        totals = defaultdict[ServiceName, CallCounts](CallCounts)
        for (service, result), count in list(calls.items()):
            if result == "answered":
                totals[service].answered += count
            else:
                totals[service].failed += count
                if result == "no_instance":
                    totals[service].no_instance += count
        return totals
