"""Counts single attempts and calls, and turns them into traffic reports. All sources use it.

Counting takes no lock, because it also runs in finalizers. CPython does not switch threads within
``attempts[key] += 1``, so no attempt is lost when another thread replaces the dictionary.
"""

from collections import defaultdict
from typing import Final, Literal

from waypost._protocol.statuses import FAILURES
from waypost._protocol.traffic import (
    ROWS_PER_REPORT_MAX,
    CallCounts,
    Counts,
    InstanceCounts,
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

CallResult = Literal["answered", "failed", "no_instance"]
_Row = tuple[ServiceName, InstanceId, str, bool]
_Key = tuple[ServiceName, InstanceId, str, bool, str, int]


def bucket_for(status: str, latency_ns: int | None) -> int:
    """Return the latency bucket of an attempt that has ended, or the value that replaces it."""
    if status in FAILURES:
        return FAILED
    return UNTIMED if latency_ns is None else bucket_of(latency_ns)


class Tally:
    """The attempts and calls since the last report."""

    __slots__ = ("attempts", "calls")

    def __init__(self) -> None:
        self.attempts = defaultdict[_Key, int](int)
        """The attempts by service, instance, version, pinning, status and latency bucket."""
        self.calls = defaultdict[tuple[ServiceName, CallResult], int](int)

    def add(
        self,
        service: ServiceName,
        instance_id: InstanceId,
        version: str,
        status: str,
        latency_ns: int | None,
        count: int = 1,
        is_pinned: bool = False,
    ) -> None:
        """Count attempts. ``status`` is one of ``STATUSES``, or "" for a success."""
        bucket = bucket_for(status, latency_ns)
        self.attempts[service, instance_id, version, is_pinned, status, bucket] += count

    def take_reports(
        self, source: TrafficSource, consumer: str, period_ms: int
    ) -> list[TrafficReport]:
        """Return the counts as reports of an allowed size, and reset them."""
        rows, calls = list(self._take_rows().items()), list(self._take_calls().items())
        reports: list[TrafficReport] = []
        for start in range(0, max(len(rows), len(calls)), ROWS_PER_REPORT_MAX):
            part = slice(start, start + ROWS_PER_REPORT_MAX)
            report = TrafficReport(consumer, period_ms, {}, dict(calls[part]), source)
            for (service, instance_id, version, is_pinned), counts in rows[part]:
                row = InstanceCounts(instance_id, version, counts, is_pinned)
                report.services.setdefault(service, []).append(row)
            reports.append(report)
        return reports

    def _take_rows(self) -> dict[_Row, Counts]:
        empty = defaultdict[_Key, int](int)
        attempts, self.attempts = self.attempts, empty
        rows = defaultdict[_Row, Counts](Counts)
        for key, count in list(attempts.items()):
            counts, (status, bucket) = rows[key[:4]], key[4:]
            if bucket == OVERDUE:
                counts.overdue += count
                continue
            counts.requests += count
            if status:
                counts.statuses[status] = counts.statuses.get(status, 0) + count
            if bucket == FAILED:
                counts.errors += count
                continue
            counts.client_errors += count if status else 0
            if bucket != UNTIMED:
                counts.latency[bucket] = counts.latency.get(bucket, 0) + count
        return rows

    def _take_calls(self) -> dict[ServiceName, CallCounts]:
        empty = defaultdict[tuple[ServiceName, CallResult], int](int)
        calls, self.calls = self.calls, empty
        totals = defaultdict[ServiceName, CallCounts](CallCounts)
        for (service, result), count in list(calls.items()):
            if result == "answered":
                totals[service].answered += count
            else:
                totals[service].failed += count
                totals[service].no_instance += count if result == "no_instance" else 0
        return totals
