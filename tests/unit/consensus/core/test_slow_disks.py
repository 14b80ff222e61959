"""Elections and writes proceed at the pace of the disks and links, however slow they are."""

import pytest

from waypost._consensus.core.contract import FOREVER

from .timed_cluster import MS, STEP_MS, Cluster

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("engine", ["raft", "paxos"])]


@pytest.mark.parametrize("sync_ms", [400, 2000])
@pytest.mark.parametrize("members", [1, 3, 5])
def test_equally_slow_disks_elect_one_leader_and_keep_it(
    engine: str, members: int, sync_ms: int
) -> None:
    cluster = Cluster(engine, *[sync_ms] * members)

    for _ in range(3):
        cluster.commit(within_ms=1000 + 10 * sync_ms)

    assert len(cluster.leaders) == 1


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("sync_ms", [(1000, 1000), (0, 1000), (1000, 0)])
def test_failover_takes_a_few_syncs(engine: str, sync_ms: tuple[int, int], seed: int) -> None:
    cluster = Cluster(engine, 0, 0, 0, seed=seed)
    del cluster.hosts[cluster.commit(within_ms=1000)]
    cluster.sync_ms = dict(zip(cluster.hosts, sync_ms, strict=True))

    cluster.commit(within_ms=7000)


@pytest.mark.parametrize(("leader_ms", "others_ms"), [(500, 0), (FOREVER, 0), (FOREVER, 500)])
def test_slow_leader_hands_over_to_a_faster_disk(
    engine: str, leader_ms: int, others_ms: int
) -> None:
    cluster = Cluster(engine, 0, 0, 0)
    first = cluster.commit(within_ms=1000)
    cluster.sync_ms = dict.fromkeys(cluster.hosts, others_ms) | {first: leader_ms}

    for _ in range(2):
        last = cluster.commit(within_ms=1000 + 10 * others_ms)

    assert cluster.leaders == [first, last]
    assert last != first


@pytest.mark.parametrize("sync_ms", [50, 500, 2000])
def test_transfer_reaches_its_target_on_slow_disks(engine: str, sync_ms: int) -> None:
    cluster = Cluster(engine, sync_ms, sync_ms, sync_ms)
    first = cluster.commit(within_ms=1000 + 10 * sync_ms)
    for _ in range(2 * sync_ms // STEP_MS):
        cluster.step()
    target = first % 3 + 1

    cluster.core(first).transfer(cluster.now_ms * MS, target)
    for _ in range((1000 + 3 * sync_ms) // STEP_MS):
        cluster.step()

    assert cluster.leaders == [first, target]


def test_leader_stays_while_all_disks_hang(engine: str) -> None:
    cluster = Cluster(engine, 0, 0, 0)
    first = cluster.commit(within_ms=1000)
    cluster.sync_ms = dict.fromkeys(cluster.hosts, FOREVER)
    with pytest.raises(AssertionError, match="No write"):
        cluster.commit(within_ms=3000)
    cluster.sync_ms = dict.fromkeys(cluster.hosts, 0)

    cluster.commit(within_ms=100)

    assert cluster.leaders == [first]


@pytest.mark.parametrize("link_ms", [50, 150])
def test_follower_reads_on_slow_links(engine: str, link_ms: int) -> None:
    cluster = Cluster(engine, 0, 0, 0, link_ms=link_ms)
    follower = cluster.commit(within_ms=5000) % 3 + 1

    cluster.core(follower).read(cluster.now_ms * MS, 7)
    for _ in range(3):
        cluster.commit(within_ms=1000)

    assert cluster.reads == [7]
