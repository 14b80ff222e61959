"""A quiet leader sends fewer heartbeats, without more elections or a slower failover."""

from statistics import mean

import pytest

from waypost._consensus.core.messages import Ack, Append
from waypost._consensus.core.settings import LAN, Settings

from .timed_cluster import MS, STEP_MS, Cluster

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("engine", ["raft", "paxos"])]


def wait(cluster: Cluster, duration_ms: int) -> None:
    for _ in range(duration_ms // cluster.step_ms):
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


def quiet_cluster(engine: str, *, seed: int = 0, link_ms: int = 2) -> tuple[Cluster, int]:
    """Return a cluster with fast disks that gets about ten writes per second, and its leader."""
    cluster = Cluster(engine, 0, 0, 0, seed=seed, link_ms=link_ms, step_ms=2)
    leader = cluster.commit(within_ms=2000)
    write_quietly(cluster, 3)
    cluster.delivered.clear()
    return cluster, leader


def write_quietly(cluster: Cluster, count: int) -> None:
    for _ in range(count):
        cluster.commit(within_ms=2000)
        wait(cluster, 90)


def rounds_of(cluster: Cluster) -> set[int]:
    return {sent.round for _, sent in cluster.delivered if type(sent) is Append}


def test_lone_writes_replace_the_heartbeats(engine: str) -> None:
    cluster, leader = quiet_cluster(engine)

    write_quietly(cluster, 10)

    kinds = [type(sent) for _, sent in cluster.delivered]
    assert (kinds.count(Append), kinds.count(Ack)) == (40, 20)
    assert cluster.leaders == [leader]


def test_lone_write_shows_that_all_members_were_up_to_date_when_it_arrived(engine: str) -> None:
    cluster, leader = quiet_cluster(engine)
    arrived = cluster.now_ms * MS

    write_quietly(cluster, 1)

    assert cluster.core(leader).status.fresh == arrived
    for nid in cluster.hosts:
        assert arrived - 10 * MS <= cluster.core(nid).status.fresh <= arrived


@pytest.mark.parametrize("fault", ["lost follower", "slow follower", "slow leader", "slow links"])
def test_heartbeats_continue_between_lone_writes_during_a_fault(engine: str, fault: str) -> None:
    cluster, leader = quiet_cluster(engine, link_ms=50 if fault == "slow links" else 2)
    follower = leader % 3 + 1
    if fault == "lost follower":
        del cluster.hosts[follower]
    elif fault != "slow links":
        cluster.sync_ms[leader if fault == "slow leader" else follower] = 120

    for number in range(10):
        cluster.core(leader).propose(cluster.now_ms * MS, b"x", number + 1)
        wait(cluster, 90)

    assert len(rounds_of(cluster)) >= 8
    assert cluster.leaders == [leader]


def test_pause_brings_the_heartbeats_back(engine: str) -> None:
    cluster, leader = quiet_cluster(engine)
    paused = cluster.hosts.pop(leader)
    wait(cluster, 60)
    cluster.hosts[leader] = paused

    write_quietly(cluster, 10)

    assert len(rounds_of(cluster)) >= 10


def test_leader_whose_disk_stalls_between_lone_writes_hands_over(engine: str) -> None:
    cluster, leader = quiet_cluster(engine)
    cluster.sync_ms[leader] = 60_000

    for number in range(5):
        cluster.core(leader).propose(cluster.now_ms * MS, b"x", number + 1)
        wait(cluster, 90)

    assert cluster.leaders[-1] != leader


@pytest.mark.parametrize("after_ms", [0, 4, 8, 50, 90])
def test_lone_write_does_not_shorten_the_tolerated_pause(engine: str, after_ms: int) -> None:
    cluster, leader = quiet_cluster(engine, seed=after_ms)
    cluster.core(leader).propose(cluster.now_ms * MS, b"x", 1)
    wait(cluster, after_ms)

    paused = cluster.hosts.pop(leader)
    wait(cluster, 80)
    cluster.hosts[leader] = paused
    wait(cluster, 400)

    assert {sent.ballot for _, sent in cluster.delivered} == {cluster.core(leader).status.ballot}
    assert all(sent.connected for _, sent in cluster.delivered if type(sent) is Append)
