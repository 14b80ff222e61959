"""The latest calls of a service's versions, by which a deploy judges one without a canary."""

import pytest

from tests.support.traffic import TrafficHarness, traffic_harness
from waypost._base.protocol.native.diagnostics import RecentCalls, VersionCalls
from waypost._base.protocol.reports.traffic import (
    Counts,
    InstanceCounts,
    TrafficReport,
    TrafficSource,
)
from waypost._server.runtime.chunking import at_once

pytestmark = pytest.mark.slow


def report(harness: TrafficHarness, counts: Counts, source: TrafficSource = "proxy") -> None:
    rows = {"orders": [InstanceCounts("o-1", "1", counts)]}
    harness.traffic.accept(None, TrafficReport("shop", 1, rows, source=source))


def recent(harness: TrafficHarness) -> RecentCalls:
    return at_once(harness.traffic.recent_calls("orders"))


async def test_only_server_errors_fail_and_both_sides_count_once() -> None:
    async with traffic_harness() as harness:
        statuses = {"500": 3, "429": 2, "404": 4}
        for source in "proxy", "provider":
            report(harness, Counts(10, errors=5, client_errors=4, statuses=statuses), source)

        assert recent(harness) == RecentCalls(True, [VersionCalls("1", 0, calls=10, failed=3)])


async def test_calls_age_and_expire() -> None:
    async with traffic_harness() as harness:
        report(harness, Counts(7))

        harness.traffic._clock._offset_s += 20
        assert recent(harness) == RecentCalls(False, [VersionCalls("1", 20, calls=7, failed=0)])

        harness.traffic._clock._offset_s += 50
        assert recent(harness) == RecentCalls(False, [])


async def test_tcp_connections_are_no_calls() -> None:
    async with traffic_harness() as harness:
        report(harness, Counts(7), "tcp")

        assert recent(harness) == RecentCalls(False, [])
