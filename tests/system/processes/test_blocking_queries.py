"""Many Consul blocking queries on a changing service cost no election and no lease."""

import pytest
from benchmarks.blocking_queries import run


@pytest.mark.parametrize(
    ("count", "seconds"), [(500, 3), pytest.param(10_000, 120, marks=pytest.mark.prove)]
)
@pytest.mark.timeout(400)
def test_cluster_stays_stable_under_blocking_queries(count: int, seconds: int) -> None:
    result = run(count, seconds)

    assert (result.elections, result.lost_leases, result.outdated) == (0, 0, 0)
    assert result.longest_stall_ms <= 50
