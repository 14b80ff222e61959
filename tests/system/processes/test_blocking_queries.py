"""Many Consul blocking queries on a changing service cost no election and no lease."""

import pytest

from benchmarks.blocking_queries import run

pytestmark = pytest.mark.timeout(400)


def test_blocking_queries_stall_no_node() -> None:
    # A busy machine can deny the leader its CPU or disk for a whole election timeout. This test
    # therefore ignores elections, and limits the CPU time of a loop iteration instead.
    result = run(500, 3)

    assert (result.lost_leases, result.outdated) == (0, 0)
    assert result.longest_stall_ms <= 50


@pytest.mark.prove
def test_cluster_stays_stable_under_blocking_queries() -> None:
    result = run(10_000, 120)

    assert (result.elections, result.lost_leases, result.outdated) == (0, 0, 0)
    assert result.reconnections <= result.responses // 100
    assert result.longest_stall_ms <= 50
