"""Sum up the counts of a ``Tally`` into the rows of a traffic report.

A row covers one version of one instance. Attempts whose status has a prefix, such as
``LONG_POLL``, get a separate row for each prefix. See ``attempt_keys``.
"""

from collections import defaultdict
from typing import Final

from waypost._protocol.reports.attempt_keys import (
    FAILED,
    LONG_POLL,
    OVERDUE,
    PAGE_FAILURE,
    PAGE_PART,
    UNTIMED,
    AttemptKey,
    RouteKey,
    split_status,
)
from waypost._protocol.reports.statuses import REDIRECT
from waypost._protocol.reports.traffic import Counts, InstanceCounts, PageRole
from waypost.model import InstanceId, ServiceName

_PAGE_ROLES: Final[dict[str, PageRole]] = {PAGE_PART: "part", PAGE_FAILURE: "failure"}
"""The ``page_role`` of a row, by status prefix."""

_RowKey = tuple[ServiceName, InstanceId, str, str]
"""A service, an instance, its version and a status prefix."""


def build_rows(
    attempts: dict[AttemptKey, int], routes: dict[RouteKey, int]
) -> list[tuple[ServiceName, InstanceCounts]]:
    """Return the rows for the counted attempts and routes, each with the name of its service."""
    counts_by_row = defaultdict[_RowKey, Counts](Counts)
    for (service, instance_id, version, full_status, bucket), count in attempts.items():
        prefix, status = split_status(full_status)
        _add_attempts(counts_by_row[service, instance_id, version, prefix], status, bucket, count)

    routes_by_row = defaultdict[_RowKey, list[tuple[str, str, int]]](list)
    for (service, instance_id, version, full_status, route), count in routes.items():
        prefix, status = split_status(full_status)
        routes_by_row[service, instance_id, version, prefix].append((route, status, count))

    rows: list[tuple[ServiceName, InstanceCounts]] = []
    for row_key, counts in counts_by_row.items():
        service, instance_id, version, prefix = row_key
        row = InstanceCounts(instance_id, version, counts, routes_by_row.get(row_key, []))
        row.is_long_poll = prefix == LONG_POLL
        row.page_role = _PAGE_ROLES.get(prefix, "")
        rows.append((service, row))
    return rows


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
