"""Count attempts and calls until the next traffic report, under the keys of ``attempt_keys``.

A stream's body can stay open for long, so its age decides how it counts:

- If it ends before ``SERVED_S`` (10 s), it counts with its result, like any other attempt.
- Once it has been open for ``SERVED_S``, it counts as a success.
- If it then breaks before ``STREAM_S`` (60 s), a failure replaces that success.
  After ``STREAM_S``, it remains a success however it ends.

The load of a web page can fail although its own request has succeeded, for example if a script is
missing, so the statuses of the page's further requests decide.

Any thread may count. If threads share a tally, a direct update of ``attempts`` or ``calls`` needs
``counter_lock``, which is reentrant.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable
from typing import Final, Literal, NamedTuple

from waypost._base.os.counter_lock import counter_lock
from waypost._base.protocol.reports.attempt_keys import (
    FAILED,
    LONG_POLL,
    OVERDUE,
    PAGE_FAILURE,
    PAGE_PART,
    RETRACTED,
    UNTIMED,
    AttemptKey,
    RouteKey,
    Target,
    bucket_for,
    split_status,
)
from waypost._base.protocol.reports.routes import FIRST_ROUTES_MAX, RouteCounts
from waypost._base.protocol.reports.statuses import (
    CANCELED,
    CONNECT,
    FAILURES,
    REDIRECT,
    REDIRECT_LOOP,
)
from waypost._base.protocol.reports.traffic import (
    ROWS_PER_REPORT_MAX,
    SERVED_S,
    STREAM_S,
    CallCounts,
    Counts,
    InstanceCounts,
    PageRole,
    TrafficReport,
    TrafficSource,
)
from waypost.model import InstanceId, ServiceName

_PAGE_ROLES: Final[dict[str, PageRole]] = {PAGE_PART: "part", PAGE_FAILURE: "failure"}

# A service, an instance, its version and a status prefix.
_RowKey = tuple[ServiceName, InstanceId, str, str]

# The number of further reports in which a success may be omitted. They take about a minute.
_WAIT_REPORTS: Final = 12

_Series = tuple[ServiceName, InstanceId, str, str]  # An `AttemptKey` without its latency bucket.

PageFault = Literal["error", "missing file", "client error"]

# The number of failed page loads that are remembered. Clients can invent any number of them.
_FAILED_PAGES_MAX: Final = 4_096

CallResult = Literal["answered", "failed", "no_instance"]

# These statuses are not counted by route, because the route is not their cause.
_WITHOUT_ROUTE: Final = (CONNECT, PAGE_PART + CONNECT, LONG_POLL + CANCELED)


def build_rows(
    attempts: dict[AttemptKey, int], routes: dict[RouteKey, int]
) -> list[tuple[ServiceName, InstanceCounts]]:
    """Return one row for each version of an instance and status prefix, with its service."""
    counts_by_row = defaultdict[_RowKey, Counts](Counts)
    for (service, instance_id, version, full_status, bucket), count in attempts.items():
        prefix, status = split_status(full_status)
        _add_attempts(counts_by_row[service, instance_id, version, prefix], status, bucket, count)

    rows: dict[_RowKey, InstanceCounts] = {}
    for row_key, counts in counts_by_row.items():
        _, instance_id, version, prefix = row_key
        row = rows[row_key] = InstanceCounts(instance_id, version, counts)
        row.is_long_poll = prefix == LONG_POLL
        row.page_role = _PAGE_ROLES.get(prefix, "")

    for place, key in enumerate(sorted(routes, key=routes.__getitem__, reverse=True)):
        service, instance_id, version, full_status, route = key
        prefix, status = split_status(full_status)
        if (owner := rows.get((service, instance_id, version, prefix))) is not None:
            listed = owner.routes if place < FIRST_ROUTES_MAX else owner.more_routes
            listed.append((route, status, routes[key]))
    return [(service, row) for (service, *_), row in rows.items()]


def _add_attempts(counts: Counts, status: str, bucket: int, count: int) -> None:
    """Add ``count`` attempts with the same status and latency bucket to the counts of a row."""
    if bucket == OVERDUE:  # These attempts are still open. They count as requests when they end.
        counts.overdue += count
        return

    counts.requests += count
    if status == REDIRECT:
        counts.redirects += count
        status = ""  # In all other counts, a redirect is a success.
    if status:
        counts.statuses[status] = counts.statuses.get(status, 0) + count

    if bucket == FAILED:
        counts.errors += count
        return
    if status:  # The attempt has an error status such as 404, but the instance has not failed.
        counts.client_errors += count
    if bucket != UNTIMED:
        counts.latency[bucket] = counts.latency.get(bucket, 0) + count


class _Pending(NamedTuple):
    """The successes that are still to be omitted, and the number of reports left for that."""

    successes: int
    reports_left: int


class Retractions:
    """Takes back attempts that were counted as successes, but have failed since.

    The report with such a success may already have been sent, and cannot be corrected. One of the
    same instance's next successes is therefore omitted instead, which makes the totals right again.
    """

    def __init__(self) -> None:
        self._pending: dict[_Series, _Pending] = {}

    def apply_to(self, attempts: dict[AttemptKey, int]) -> None:
        """Remove the ``RETRACTED`` counts from ``attempts``, and as many successes as they cancel.

        Call this once per report, because it also ages the retractions that remain.
        """
        self._collect(attempts)
        if self._pending:
            self._omit_successes(attempts)
            self._age()

    def _collect(self, attempts: dict[AttemptKey, int]) -> None:
        """Move the counts with the marker ``RETRACTED`` from ``attempts`` to ``_pending``."""
        for key in list(attempts):
            series, bucket = _split_key(key)
            if bucket != RETRACTED:
                continue

            successes = attempts.pop(key)
            if series in self._pending:
                successes += self._pending[series].successes
            self._pending[series] = _Pending(successes, _WAIT_REPORTS)

    def _omit_successes(self, attempts: dict[AttemptKey, int]) -> None:
        """Subtract the retracted successes from ``attempts``, and keep any that are still owed."""
        for key in list(attempts):
            series, bucket = _split_key(key)
            if series not in self._pending or bucket in (FAILED, OVERDUE):
                continue

            owed, reports_left = self._pending[series]
            count = attempts.pop(key)
            self._pending[series] = _Pending(max(0, owed - count), reports_left)
            if count > owed:
                attempts[key] = count - owed

    def _age(self) -> None:
        """Count one report for each retraction, and forget those that are done or too old."""
        remaining: dict[_Series, _Pending] = {}
        for series, (successes, reports_left) in self._pending.items():
            if successes and reports_left:
                remaining[series] = _Pending(successes, reports_left - 1)
        self._pending = remaining


def _split_key(key: AttemptKey) -> tuple[_Series, int]:
    return key[:-1], key[-1]


class PagePart(NamedTuple):
    """A request that a web page has made, such as for a script or an image."""

    # The id of the page load that fails if this request fails, or b"" if there is none.
    load_id: bytes = b""

    # Whether the page works without the file, as it does without an image.
    may_be_missing: bool = False
    may_redirect: bool = True  # False after so many redirects that another one shows a loop.


def fault_of(part: PagePart, status: str) -> PageFault | None:
    """Return the kind of fault that the status of a page's request shows, if any."""
    # A browser cancels a page's requests whenever its user leaves the page.
    if status in ("", REDIRECT, CANCELED):
        return None
    if status == "404":
        return None if part.may_be_missing else "missing file"
    return "error" if status in FAILURES else "client error"


class FailedPages:
    """The latest page loads that have failed, so that a load counts once for each kind of fault.

    If it counted only once in all, a file that is missing in every version could hide a server
    error of the new version.
    """

    def __init__(self) -> None:
        # An ordered set of (load id, fault) pairs, the oldest first.
        self._seen: dict[tuple[bytes, PageFault], None] = {}

    def add(self, load_id: bytes, fault: PageFault) -> bool:
        """Remember a fault of a page load. Return False if it was already known."""
        if (load_id, fault) in self._seen:
            return False

        self._seen[load_id, fault] = None
        if len(self._seen) > _FAILED_PAGES_MAX:
            oldest = next(iter(self._seen))
            del self._seen[oldest]
        return True


def is_early(age_ns: float) -> bool:
    """Return True if a stream is so young that a break counts as a failure."""
    return age_ns < STREAM_S * 1e9


class Tally:
    """The attempts and calls since the last report."""

    __slots__ = (
        "_failed_pages", "_retractions", "attempts", "calls", "routes", "streams", "uncounted",
    )  # fmt: skip

    def __init__(self) -> None:
        # The attempts by service, instance, version, status and latency bucket.
        self.attempts = defaultdict[AttemptKey, int](int)

        # Some of the failed attempts, with their route in the place of the bucket.
        self.routes = RouteCounts[RouteKey]()
        self.calls = defaultdict[tuple[ServiceName, CallResult], int](int)
        # The time at which each open stream began, in nanoseconds.
        self.streams: dict[Hashable, int] = {}
        # The open streams that have not been counted, and the success that each would count as.
        self.uncounted: dict[Hashable, AttemptKey] = {}
        self._retractions = Retractions()
        self._failed_pages = FailedPages()

    def count(self, key: AttemptKey, count: int = 1) -> None:
        with counter_lock:
            self.attempts[key] += count

    def count_failure(self, key: AttemptKey, route: str) -> None:
        """Count a failed attempt with its route, which is "" if the reporter does not know it."""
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
