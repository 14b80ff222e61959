"""Elections and writes proceed at the pace of the disks and links, however slow they are."""

from collections import defaultdict
from random import Random

import pytest

from waypost._consensus.core.contract import FOREVER, Core, HardState, Message
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.settings import LAN, Settings

from .hosts import Host

MS = 1_000_000
STEP_MS = 10
"""The resolution of the clock."""

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("engine", ["raft", "paxos"])]


class Cluster:
    """Members whose disks each take a given time per sync."""

    def __init__(
        self,
        engine: str,
        *sync_ms: int,
        seed: int = 0,
        link_ms: int = STEP_MS,
        settings: Settings = LAN,
    ) -> None:
        self._link_ms = link_ms
        self.reads: list[int] = []
        """The request ids of the confirmed reads."""
        self.delivered: list[tuple[int, Message]] = []
        """Every delivered message, with its receiver."""
        self.sync_ms = dict(enumerate(sync_ms, 1))
        epoch = Epoch(1, 1, engine, {nid: Peer(str(nid), "") for nid in self.sync_ms}, 1, 1)
        random = Random(seed).random
        self.hosts = {
            nid: Host(nid, epoch, engine, settings, random, HardState()) for nid in self.sync_ms
        }
        self.now_ms = 0
        self.leaders: list[int] = []
        """Every elected leader, in order."""
        self._leading: set[int] = set()
        self._messages: defaultdict[int, list[tuple[int, int, Message]]] = defaultdict(list)
        self._syncs: dict[int, tuple[int, int]] = {}  # The start time and the number of writes.
        for host in self.hosts.values():
            host.boot(0)

    def core(self, nid: int) -> Core:
        core = self.hosts[nid].core
        assert core is not None
        return core

    def step(self) -> None:
        self.now_ms += STEP_MS
        now = self.now_ms * MS
        for src, dst, message in self._messages.pop(self.now_ms, ()):
            if dst in self.hosts:
                self.delivered.append((dst, message))
                self.core(dst).receive(now, src, message)
        for nid, host in self.hosts.items():
            if nid in self._syncs and self.now_ms - self._syncs[nid][0] >= self.sync_ms[nid]:
                host.persist(now, self._syncs.pop(nid)[1])
            host.tick(now)
            for ready in host.drain(now):
                self._messages[self.now_ms + self._link_ms] += [(nid, *each) for each in ready.send]
                self.reads += [request_id for request_id, _ in ready.reads]
            if host.pending_writes:
                self._syncs.setdefault(nid, (self.now_ms, len(host.pending_writes)))
        leading = {nid for nid in self.hosts if self.core(nid).status.role == "leader"}
        self.leaders += leading - self._leading
        self._leading = leading

    def commit(self, within_ms: int) -> int:
        """Write one entry, and return the leader that committed it."""
        proposed: dict[int, int] = {}
        for _ in range(within_ms // STEP_MS):
            for nid in self._leading & self.hosts.keys():
                core = self.core(nid)
                if nid not in proposed:
                    proposed[nid] = core.status.last + 1
                    core.propose(self.now_ms * MS, b"x", self.now_ms)
                elif core.status.commit >= proposed[nid] <= core.status.durable:
                    return nid
            self.step()
        raise AssertionError(f"No write within {within_ms} ms. The leaders were {self.leaders}.")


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
