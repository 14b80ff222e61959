"""Validate traffic reports, and limit the work that they cause on a node.

The CPU time for a report is estimated in rows: a cost of 1 is the time for one empty row.
``ReportPace`` asks all clients to report less often when the total cost is high, and
``ReportQuota`` refuses the reports of clients that send too many anyway.
"""

from typing import Final

from waypost._base.protocol.reports.routes import ROUTE_CHARS_MAX, ROUTES_PER_REPORT_MAX, is_route
from waypost._base.protocol.reports.statuses import FAILURES, STATUSES
from waypost._base.protocol.reports.traffic import (
    BUCKETS,
    ROWS_PER_REPORT_MAX,
    CallCounts,
    Counts,
    InstanceCounts,
    TrafficReport,
)
from waypost._server.features.traffic.slots import SLOT_S
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.errors import Invalid

REPORT_COST: Final = 15
CALLS_COST: Final = 1  # The cost of a report's counts of whole calls to one service.

# The cost of storing the total of one version, or of the calls that found no instance.
TOTAL_COST: Final = 2

# The cost of recording one failing request path, if a service's list of them is already full.
_ROUTE_COST: Final = 3

_ENTRIES_PER_UNIT: Final = 12  # This many latency buckets and statuses of a row cost one unit.

# The most attempts on one instance in one report. No process is nearly that fast.
_REQUESTS_MAX: Final = 10**8

# The rate of reported instances above which clients report less often. This rate takes 4% of a
# core.
ROWS_PER_S: Final = 4_000

# The number of rows from a node's own clients that the tenants share in each slot. The limit
# protects the peers from clients that ignore the interval. It allows one tenant 20,000 clients with
# a few instances each.
ROWS_PER_SLOT_MAX: Final = 720_000

# The longest interval between reports, so that a rollout still sees a failure soon.
INTERVAL_S_MAX: Final = 15.0


def cost_of_attempts(
    rows: list[InstanceCounts], rows_with_errors: list[InstanceCounts], versions: int
) -> int:
    """Return the cost of one service's rows, which are stored as totals for some ``versions``."""
    cost = TOTAL_COST * versions
    for row in rows:
        entries = len(row.counts.latency) + len(row.counts.statuses)
        cost += 1 + entries // _ENTRIES_PER_UNIT
    for row in rows_with_errors:
        cost += _ROUTE_COST * len(row.all_routes)
    return cost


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

    _validate_routes([row for rows in report.services.values() for row in rows if row.all_routes])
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
        for route, status, count in row.all_routes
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
    count = sum(len(row.all_routes) for row in rows)
    if count > ROUTES_PER_REPORT_MAX or not all(map(_has_valid_routes, rows)):
        raise Invalid(
            f"The routes are invalid. Send at most {ROUTES_PER_REPORT_MAX}, each with up to "
            f"{ROUTE_CHARS_MAX} printable ASCII characters, the status of an error and its count.",
            field="routes",
        )


class ReportPace:
    """Derives the interval between a client's reports from the cost of all recent reports."""

    def __init__(self, now_s: float) -> None:
        # The interval that would keep the cost at `ROWS_PER_S`, up to `INTERVAL_S_MAX`.
        self.required_s = 0.0
        self.previous_s = 0.0  # The interval that applied before the latest adjustment.
        self.rows = 0  # The cost of all reports since the latest adjustment.
        self._adjusted_s = now_s

    def adjust(self, now_s: float, interval_s: float) -> None:
        """Update ``required_s`` if the current interval has passed twice since the last update."""
        elapsed_s = now_s - self._adjusted_s
        if elapsed_s >= 2 * interval_s:
            load = self.rows / elapsed_s / ROWS_PER_S
            self.required_s = min(interval_s * load, INTERVAL_S_MAX)
            self.previous_s = interval_s
            self.rows = 0
            self._adjusted_s = now_s


class ReportQuota:
    """Counts the rows that a node's own clients send in each slot of ``SLOT_S`` seconds."""

    def __init__(self) -> None:
        self._slot = 0
        self.rows = SharedLimit(ROWS_PER_SLOT_MAX)  # The rows of each identity in the current slot.

    def admits(self, identity: str, now_s: float) -> bool:
        """Return False if an identity has used its share of the current slot's rows."""
        slot = int(now_s // SLOT_S)
        if slot != self._slot:
            self._slot = slot
            self.rows = SharedLimit(ROWS_PER_SLOT_MAX)

        # Rows are counted after a report is admitted, so one large report can use up all the room.
        # A tenant that has sent nothing in this slot is therefore always admitted.
        has_tenant_reported = self.rows.held_by_tenant(tenant_of(identity)) > 0
        return not has_tenant_reported or self.rows.room(identity) > 0
