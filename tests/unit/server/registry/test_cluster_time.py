"""Cluster time resumes from the log, and advances with the current leader's clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.native.commands import LogBatch
from waypost._server.catalog.access.token_expiry import TIME_ENTRY_EVERY_MS
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.registry.writes.cluster_time import ClusterClock, ClusterTime

MS = 1_000_000


def test_time_continues_from_the_highest_applied_stamp() -> None:
    time = ClusterTime(highest_applied_ms=5_000, now_ns=99 * MS)

    assert time.at(99 * MS) == 5_000
    assert time.at(149 * MS) == 5_050


@given(st.lists(st.integers(0, 10**15)))
def test_time_never_runs_backward(clock: list[int]) -> None:
    time = ClusterTime(1_000, 0)

    stamps = [time.at(now) for now in clock]

    assert stamps == sorted(stamps)
    assert all(stamp >= 1_000 for stamp in stamps)


def test_time_is_recorded_hourly_and_after_a_clock_jump() -> None:
    """The record is needed only while a token can expire."""
    catalog, wall_ms = Catalog(), [10**12]
    catalog.now_ms, catalog.wall_ms = 5_000, wall_ms[0]
    clock = ClusterClock(lambda: wall_ms[0])

    def is_due(idle_ms: int, jump_ms: int = 0) -> bool:
        wall_ms[0] = catalog.wall_ms + idle_ms + jump_ms
        return clock.mark_time_entry_if_due(catalog, idle_ms * MS)

    assert not is_due(0)
    assert not is_due(100_000, jump_ms=10**9)
    catalog.identities.next_end_ms = 10**10
    assert not is_due(200_000)
    assert is_due(300_000, jump_ms=-(10**9))
    assert is_due(TIME_ENTRY_EVERY_MS)


def test_clock_correction_is_recorded_immediately_and_once() -> None:
    catalog, wall_ms = Catalog(), [10**12 - 10**9]
    catalog.now_ms = catalog.wall_ms = 10**12
    catalog.identities.next_end_ms = 2 * 10**12
    clock = ClusterClock(lambda: wall_ms[0])
    assert clock.mark_time_entry_if_due(catalog, 0)
    assert not clock.mark_time_entry_if_due(catalog, MS)
    catalog.wall_ms = wall_ms[0]

    wall_ms[0] = 10**12

    assert clock.mark_time_entry_if_due(catalog, 2 * MS)


@pytest.mark.parametrize(
    ("error_before_ms", "error_after_ms"), [(-(10**9), 0), (-(10**9), -(10**9)), (10**9, 10**9)]
)
def test_downtime_is_correct_despite_a_wrong_wall_clock(
    error_before_ms: int, error_after_ms: int
) -> None:
    catalog = Catalog()
    catalog.now_ms, catalog.wall_ms = 10**12, 10**12 + error_before_ms

    assert ClusterClock(lambda: 10**12 + 700 + error_after_ms).read(catalog, 0) == 10**12 + 700


def test_downtime_is_measured_from_a_snapshot() -> None:
    catalog = Catalog()
    apply_entry(catalog, 1, LogBatch(5_000, [], wall_ms=10**12))
    loaded = load(dump(catalog))

    assert ClusterClock(lambda: 10**12 + 700).read(loaded, 0) == 5_700
    assert ClusterClock(lambda: 10**12 - 700).read(loaded, 0) == 5_000
