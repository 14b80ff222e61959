"""An idle leader sends half as many heartbeats, without more elections or a slower failover."""

from statistics import mean

import pytest

from waypost._consensus.core.messages import Append
from waypost._consensus.core.settings import LAN, Settings

from .timed_cluster import STEP_MS, Cluster

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("engine", ["raft", "paxos"])]


def wait(cluster: Cluster, duration_ms: int) -> None:
    for _ in range(duration_ms // STEP_MS):
        cluster.step()


def idle_cluster(
    engine: str, *, settings: Settings = LAN, seed: int = 0, link_ms: int = STEP_MS
) -> tuple[Cluster, int]:
    """Return a cluster of three members, and its leader."""
    cluster = Cluster(engine, 0, 0, 0, seed=seed, link_ms=link_ms, settings=settings)
    leader = cluster.commit(within_ms=2000)
    wait(cluster, 500 + seed * STEP_MS)
    return cluster, leader


def appends_per_second(cluster: Cluster) -> list[Append]:
    """Let a second pass, and return the appends that the leader has sent to one follower."""
    follower = cluster.leaders[-1] % 3 + 1
    cluster.delivered.clear()
    wait(cluster, 1000)
    return [sent for dst, sent in cluster.delivered if dst == follower and type(sent) is Append]


@pytest.mark.parametrize("link_ms", [10, 50])
def test_idle_leader_rests(engine: str, link_ms: int) -> None:
    cluster, leader = idle_cluster(engine, link_ms=link_ms)

    appends = appends_per_second(cluster)

    assert [append.connected for append in appends] == [True] * 10
    assert cluster.leaders == [leader]


def test_busy_leader_does_not_rest(engine: str) -> None:
    cluster, _ = idle_cluster(engine)
    for _ in range(5):
        cluster.commit(within_ms=100)
    cluster.delivered.clear()

    for _ in range(10):
        cluster.commit(within_ms=100)

    assert {sent.rest for _, sent in cluster.delivered if type(sent) is Append} == {0}


@pytest.mark.parametrize("seed", range(10))
def test_rest_does_not_shorten_the_tolerated_pause(engine: str, seed: int) -> None:
    cluster, leader = idle_cluster(engine, seed=seed)

    paused = cluster.hosts.pop(leader)
    wait(cluster, 80)
    cluster.hosts[leader] = paused
    cluster.delivered.clear()
    wait(cluster, 500)

    assert {sent.ballot for _, sent in cluster.delivered} == {cluster.core(leader).status.ballot}
    assert all(sent.connected for _, sent in cluster.delivered if type(sent) is Append)


def test_rest_does_not_delay_a_failover(engine: str) -> None:
    def failover_ms(seed: int, settings: Settings) -> int:
        cluster, leader = idle_cluster(engine, settings=settings, seed=seed)
        del cluster.hosts[leader]
        began_ms = cluster.now_ms
        cluster.commit(within_ms=2000)
        return cluster.now_ms - began_ms

    with_rests = mean(failover_ms(seed, LAN) for seed in range(20))
    without_rests = mean(failover_ms(seed, Settings(rest=0)) for seed in range(20))

    assert with_rests <= without_rests
