"""Estimate the CPU time that a traffic report costs a node.

A report has one *row* of counts for each instance that was called. The unit of cost is the time
that it takes to process one empty row. ``report_limits`` sets its limits in that unit.
"""

from typing import Final

from waypost._protocol.reports.traffic import InstanceCounts

REPORT_COST: Final = 15
"""The cost of an empty report."""
CALLS_COST: Final = 1
"""The cost of a report's counts of whole calls to one service."""
TOTAL_COST: Final = 2
"""The cost of storing the total of one version, or of the calls that found no instance."""
_ROUTE_COST: Final = 3
"""The cost of recording one failing request path, if a service's list of them is already full."""
_ENTRIES_PER_UNIT: Final = 12
"""The number of a row's latency buckets and statuses that together cost one unit."""


def cost_of_attempts(
    rows: list[InstanceCounts], rows_with_errors: list[InstanceCounts], versions: int
) -> int:
    """Return the cost of one service's rows, which are stored as totals for some ``versions``."""
    cost = TOTAL_COST * versions
    for row in rows:
        entries = len(row.counts.latency) + len(row.counts.statuses)
        cost += 1 + entries // _ENTRIES_PER_UNIT
    for row in rows_with_errors:
        cost += _ROUTE_COST * len(row.routes)
    return cost
