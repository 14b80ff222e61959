"""Random walks over cluster members, with epoch changes, engine changes, crashes and message loss.

For a longer run than the tests make, use ``python -m tests.unit.consensus.epochs.walk --seconds 60
[--seed N]``. A failing seed is printed, and reproduces the failure.

The walk checks these invariants:

- All nodes have the same entry at each index, and the log has no gaps.
- No acknowledged entry is lost.
- An epoch contains no entries after its first committed seal (the entry that ends the epoch).
- Each ballot has at most one leader.
- A read sees every write that was acknowledged before the read began.
- Once faults stop, the newest epoch starts on all its members, elects a leader and commits.
"""

import argparse
import random
import time

from tests.unit.consensus.epochs.cluster import MS, Cluster, Node
from waypost._consensus.core.contract import Ballot, Boot, Core, Nid
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.paxos import PaxosCore
from waypost._consensus.core.raft import RaftCore
from waypost._consensus.core.settings import LAN
from waypost._consensus.core.solo import SoloCore
from waypost.errors import Invalid, Unavailable

ENGINES = ("local", "raft", "paxos", "external")


CORES = {"raft": RaftCore, "paxos": PaxosCore}


def running_cluster(engine: str, *nids: Nid) -> Cluster:
    """Return a running cluster that is led by the first of its nodes."""
    cluster = Cluster(1, make_core)
    cluster.add(*nids)
    cluster.bootstrap(engine, *nids)
    cluster.run(300)
    assert cluster.leader() == nids[0]
    return cluster


def make_core(cluster: Cluster, nid: Nid, epoch: Epoch, boot: Boot, may_lead_first: bool) -> Core:
    """Create the core for an epoch's engine."""
    if epoch.engine == "local":
        return SoloCore(nid, boot)
    if epoch.engine == "external":
        return cluster.external_logs.make(nid, epoch, boot)
    return CORES[epoch.engine](
        nid,
        epoch,
        boot,
        now=cluster.now,
        may_lead_first=may_lead_first,
        settings=LAN,
        random=cluster.rng.random,
    )


class Walk:
    """A random walk of one cluster, determined by a seed."""

    def __init__(self, seed: int, engines: tuple[str, ...] = ENGINES) -> None:
        self.rng = random.Random(seed)
        self.engines = engines
        self.cluster = Cluster(seed, make_core)
        self.leaders: dict[Ballot, Nid] = {}
        self.changes = 0
        self.epochs = 1
        self.last_nid = 0
        self.removed: set[Nid] = set()
        rng = self.rng
        self.weights = {
            "deliver": 40.0,
            "sync": 12 * rng.random() + 4,
            "time": 12 * rng.random() + 2,
            "append": 6 * rng.random() + 1,
            "read": 2 * rng.random(),
            "drop": 4 * rng.random() ** 2,
            "duplicate": 3 * rng.random() ** 2,
            "crash": 1.2 * rng.random() ** 2,
            "cut": 0.4 * rng.random() ** 2,
            "heal": 0.3,
            "join": 0.5 * rng.random(),
            "change": 5 * rng.random(),
            "snapshot": 1.0 * rng.random(),
            "stream": 2.0,
            "transfer": 0.3 * rng.random(),
            "put": 20.0,
            "deliver_external": 20.0,
        }

    def run(self, steps: int) -> None:
        """Take random steps, then heal the cluster and check for progress."""
        size = self.rng.choice((1, 1, 2, 3, 3)) if len(self.engines) > 1 else 1
        self.add_nodes(size)
        engine = self.rng.choice([e for e in self.engines if size == 1 or e != "local"])
        self.cluster.bootstrap(engine, *self.cluster.nodes, first_leader=1)
        names = list(self.weights)
        weights = [self.weights[name] for name in names]
        for name in self.rng.choices(names, weights, k=steps):
            getattr(self, name)()
            self.check_invariants()
        self.heal_and_check_progress()

    def add_nodes(self, count: int) -> None:
        for _ in range(count):
            self.last_nid += 1
            self.cluster.add(self.last_nid)

    def check_invariants(self) -> None:
        """Check the invariants that hold after every step, and stop the retired nodes."""
        for node in self.cluster.up():
            if node.is_retired:
                node.is_up = False
                self.removed.add(node.nid)
                continue
            status = node.status
            if status.role == "leader":
                other = self.leaders.setdefault(status.ballot, node.nid)
                assert other == node.nid, f"two leaders of {status.ballot}: {other}, {node.nid}"
            assert status.applied <= status.commit <= max(status.last, status.commit)

    # Steps

    def random_node(self) -> Node | None:
        nodes = self.cluster.up()
        return self.rng.choice(nodes) if nodes else None

    def deliver(self) -> None:
        in_flight = self.cluster.in_flight
        if in_flight:
            # Most messages arrive in order.
            position = 0 if self.rng.random() < 0.7 else self.rng.randrange(len(in_flight))
            self.cluster.deliver(position)

    def drop(self) -> None:
        if self.cluster.in_flight:
            del self.cluster.in_flight[self.rng.randrange(len(self.cluster.in_flight))]

    def duplicate(self) -> None:
        if self.cluster.in_flight:
            self.cluster.deliver(self.rng.randrange(len(self.cluster.in_flight)), keep=True)

    def sync(self) -> None:
        node = self.random_node()
        if node is not None and node.disk.queue:
            node.sync(self.rng.randint(1, len(node.disk.queue)))

    def time(self) -> None:
        cluster = self.cluster
        deadlines = [node.member.deadline for node in cluster.up()]
        if not deadlines:
            return
        if self.rng.random() < 0.5:
            cluster.now = max(cluster.now, min(*deadlines, cluster.now + 200 * MS))
        else:
            cluster.now += int(self.rng.random() * 20 * MS)
        for node in cluster.up():
            cluster.tick(node)

    def append(self) -> None:
        node = self.leader_or_any()
        if node is not None:
            self.cluster.append(node.nid, self.rng.randbytes(self.rng.choice((3, 20))))

    def read(self) -> None:
        node = self.random_node()
        if node is not None:
            self.cluster.read(node.nid)

    def leader_or_any(self) -> Node | None:
        leading = [node for node in self.cluster.up() if node.status.role == "leader"]
        if leading and self.rng.random() < 0.9:
            return self.rng.choice(leading)
        return self.random_node()

    def crash(self) -> None:
        node = self.random_node()
        if node is None:
            return
        node.crash(self.rng.randint(0, len(node.disk.queue)))
        if self.rng.random() < 0.3:
            return  # The node stays down until the next heal.
        node.start()
        node.drain()

    def cut(self) -> None:
        nids = sorted(self.cluster.nodes)
        if len(nids) > 1:
            one, other = self.rng.sample(nids, 2)
            if self.rng.random() < 0.5:
                self.cluster.cut |= {frozenset((one, nid)) for nid in nids if nid != one}
            else:
                self.cluster.cut.add(frozenset((one, other)))

    def heal(self) -> None:
        self.cluster.cut.clear()
        for node in self.cluster.nodes.values():
            if not node.is_up and not node.is_retired and self.rng.random() < 0.7:
                node.start()
                node.drain()

    def join(self) -> None:
        if len(self.cluster.nodes) - len(self.removed) >= 7:
            return
        contact = self.random_node()
        self.add_nodes(1)
        if contact is not None:
            node = self.cluster.nodes[self.last_nid]
            node.member.peer_connected(self.cluster.now, contact.nid)
            node.drain()

    def change(self) -> None:
        node = self.leader_or_any()
        if node is None:
            return
        cluster, rng = self.cluster, self.rng
        candidates = [nid for nid in cluster.nodes if nid not in self.removed]
        engine = rng.choice(self.engines)
        size = 1 if engine == "local" else min(rng.randint(1, 5), len(candidates))
        new_members = rng.sample(candidates, size)
        first = rng.choice(
            (node.nid if node.nid in new_members else new_members[0], rng.choice(new_members), 0)
        )
        try:
            cluster.change(node.nid, engine, *new_members, first_leader=first)
        except Invalid, Unavailable:
            return
        self.changes += 1

    def snapshot(self) -> None:
        node = self.random_node()
        if node is not None:
            node.snapshot()

    def stream(self) -> None:
        if self.cluster.snapshots_in_flight:
            self.cluster.deliver_snapshot(self.rng.randrange(len(self.cluster.snapshots_in_flight)))

    def transfer(self) -> None:
        node = self.leader_or_any()
        if node is not None and node.status.peers:
            try:
                node.member.transfer(self.cluster.now, self.rng.choice(list(node.status.peers)))
            except Invalid, Unavailable:
                return
            node.drain()

    def put(self) -> None:
        if self.cluster.external_logs.cores:
            self.cluster.external_logs.put(self.rng.choice(list(self.cluster.external_logs.cores)))

    def deliver_external(self) -> None:
        if self.cluster.external_logs.cores:
            self.cluster.external_logs.deliver_external(
                self.rng.choice(list(self.cluster.external_logs.cores))
            )

    # After the faults

    def heal_and_check_progress(self) -> None:
        cluster = self.cluster
        cluster.cut.clear()
        for node in cluster.nodes.values():
            if not node.is_up and node.nid not in self.removed:
                node.start()
                node.drain()
        pending: dict[Nid, int] = {}

        def makes_progress() -> bool:
            leader = cluster.leader()
            if leader == 0:
                return False
            newest = max(node.status.epoch.number for node in cluster.up())
            status = cluster.nodes[leader].status
            if status.epoch.number != newest:
                return False
            if leader not in pending:
                pending[leader] = cluster.append(leader, b"alive")
            response = cluster.nodes[leader].done.get(pending[leader])
            if response is None or response.what != "committed":
                if response is not None:
                    del pending[leader]
                return False
            return all(
                cluster.nodes[nid].status.started
                and cluster.nodes[nid].status.epoch.number == newest
                and len(cluster.nodes[nid].applied) == len(cluster.log)
                for nid in status.epoch.members
            )

        cluster.run(20_000, until=makes_progress)
        assert makes_progress(), "no progress: " + "; ".join(
            f"{node.nid}: {node.status.role} of {node.status.epoch.number} "
            f"({'started' if node.status.started else 'not started'}) at {node.status.commit}"
            for node in cluster.up()
        )
        for index in cluster.acked.values():
            assert index <= len(cluster.log)
        self.epochs = max(node.status.epoch.number for node in cluster.up())


def walks(seconds: float, seed: int, steps: int = 400) -> tuple[int, int]:
    """Run walks for ``seconds``, and return the number of walks and epochs."""
    end = time.monotonic() + seconds
    runs = epochs = 0
    while time.monotonic() < end:
        try:
            walk = Walk(seed + runs)
            walk.run(steps)
        except BaseException:
            print(f"seed {seed + runs} fails")
            raise
        runs += 1
        epochs += walk.epochs
    return runs, epochs


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--only", action="store_true", help="run only this seed")
    args = parser.parse_args()
    if args.only:
        Walk(args.seed).run(args.steps)
    else:
        print("{} runs, {} epochs".format(*walks(args.seconds, args.seed, args.steps)))
