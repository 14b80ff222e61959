"""Check that a client's traffic report is small enough, and that its numbers fit together."""

from typing import Final

from waypost._protocol.reports.routes import ROUTE_CHARS_MAX, ROUTES_PER_REPORT_MAX, is_route
from waypost._protocol.reports.statuses import FAILURES, STATUSES
from waypost._protocol.reports.traffic import (
    BUCKETS,
    ROWS_PER_REPORT_MAX,
    CallCounts,
    Counts,
    InstanceCounts,
    TrafficReport,
)
from waypost.errors import Invalid

_REQUESTS_MAX: Final = 10**8
"""The most attempts on one instance in one report. No process is nearly that fast."""


def validate_report(report: TrafficReport) -> None:
    """Raise ``Invalid`` if a report is too large or its numbers are inconsistent."""
    # A service without rows counts as one, so that the number of services is limited too.
    count = sum(len(rows) or 1 for rows in report.services.values())
    if count > ROWS_PER_REPORT_MAX:
        raise Invalid(
            f"The report has {count} instances. Send at most {ROWS_PER_REPORT_MAX} per frame.",
            field="services",
        )

    if not 0 <= report.period_ms < 2**32:
        raise Invalid(
            f"The period is {report.period_ms} ms. Send the time since the first attempt.",
            field="period_ms",
        )

    calls = report.calls.values()
    if len(calls) > ROWS_PER_REPORT_MAX or not all(map(_are_valid_calls, calls)):
        raise Invalid(
            f"The counts of calls are out of range. Report 1 to {_REQUESTS_MAX} calls each for at "
            f"most {ROWS_PER_REPORT_MAX} services per frame.",
            field="calls",
        )

    _validate_routes([row for rows in report.services.values() for row in rows if row.routes])
    for rows in report.services.values():
        for row in rows:
            if not _are_valid_counts(row.counts):
                raise Invalid(
                    f"The counts are inconsistent. Report 1 to {_REQUESTS_MAX} requests, which "
                    f"include the errors and the attempts in the buckets 0 to {BUCKETS - 1}.",
                    field="counts",
                )
            if row.counts.statuses and not _are_valid_statuses(row.counts):
                raise Invalid(
                    "The statuses are inconsistent. Count each error and client error at most "
                    'once, under a label such as "503", "UNAVAILABLE" or "timeout".',
                    field="statuses",
                )


def _has_valid_routes(row: InstanceCounts) -> bool:
    return all(
        is_route(route) and status in FAILURES and 0 < count <= row.counts.errors
        for route, status, count in row.routes
    )


def _are_valid_calls(calls: CallCounts) -> bool:
    is_consistent = calls.answered >= 0 and 0 <= calls.no_instance <= calls.failed
    return is_consistent and 0 < calls.answered + calls.failed <= _REQUESTS_MAX


def _are_valid_counts(counts: Counts) -> bool:
    timed = 0
    for bucket, attempts in counts.latency.items():
        if not 0 <= bucket < BUCKETS or attempts <= 0:
            return False
        timed += attempts

    # ``requests`` includes the errors, the client errors and the redirects, which are disjoint. The
    # histogram has no errors. An overdue attempt is not a request until it has ended.
    return (
        min(counts.errors, counts.client_errors, counts.overdue, counts.redirects) >= 0
        and counts.errors + timed <= counts.requests
        and counts.errors + counts.client_errors + counts.redirects <= counts.requests
        and 0 < counts.requests + counts.overdue <= _REQUESTS_MAX
    )


def _are_valid_statuses(counts: Counts) -> bool:
    return (
        counts.statuses.keys() <= STATUSES
        and min(counts.statuses.values()) > 0
        and sum(counts.statuses.values()) <= counts.errors + counts.client_errors
    )


def _validate_routes(rows: list[InstanceCounts]) -> None:
    count = sum(len(row.routes) for row in rows)
    if count > ROUTES_PER_REPORT_MAX or not all(map(_has_valid_routes, rows)):
        raise Invalid(
            f"The routes are invalid. Send at most {ROUTES_PER_REPORT_MAX}, each with up to "
            f"{ROUTE_CHARS_MAX} printable ASCII characters, the status of an error and its count.",
            field="routes",
        )
