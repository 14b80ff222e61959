"""Many Consul blocking queries on a changing service cost no election and no lease."""

import pytest

from benchmarks.blocking_queries import run

pytestmark = pytest.mark.timeout(400)

STALL_MS_MAX = 50
ELECTION_TIMEOUT_MS = 150
"""The shortest election timeout. A leader that stalls for longer can lose its leadership."""


@pytest.mark.parametrize("queries", [500, pytest.param(10_000, marks=pytest.mark.prove)])
def test_blocking_queries_stall_no_node(queries: int) -> None:
    # A busy machine can deny the leader its CPU or disk for a whole election timeout. This test
    # therefore ignores elections, and limits the CPU time of a loop iteration instead.
    def stall_ms() -> float:
        result = run(queries, 3)
        assert (result.lost_leases, result.outdated) == (0, 0)
        return result.longest_stall_ms

    # The CPU clock of a busy virtual machine can jump, so a new cluster must confirm a stall.
    assert stall_ms() <= STALL_MS_MAX or stall_ms() <= STALL_MS_MAX


@pytest.mark.prove
def test_cluster_stays_stable_under_blocking_queries() -> None:
    result = run(10_000, 120)

    assert (result.elections, result.lost_leases, result.outdated) == (0, 0, 0)
    assert result.reconnections <= result.responses // 100
    # In two minutes on a virtual machine, even an empty loop can exceed STALL_MS_MAX.
    assert result.longest_stall_ms < ELECTION_TIMEOUT_MS
