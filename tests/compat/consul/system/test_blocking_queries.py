"""Many Consul blocking queries on a changing service cost no election and no lease."""

import pytest

from benchmarks.blocking_queries import run

pytestmark = pytest.mark.timeout(400)


@pytest.mark.parametrize("queries", [500, pytest.param(10_000, marks=pytest.mark.prove)])
def test_blocking_queries_miss_no_change_and_cost_no_lease(queries: int) -> None:
    # A busy machine can deny the leader its CPU or disk for a whole election timeout. This test
    # therefore ignores elections. ../unit/test_stalls.py limits the leader's stalls.
    result = run(queries, 3)

    assert (result.lost_leases, result.outdated) == (0, 0)


@pytest.mark.prove
def test_cluster_stays_stable_under_blocking_queries() -> None:
    result = run(10_000, 120)

    assert (result.elections, result.lost_leases, result.outdated) == (0, 0, 0)
    assert result.reconnections <= result.responses // 100
