"""Inject one or two faults at every step of an epoch change.

This search is systematic rather than random (see Emmi, Qadeer and Rakamaric, "Delay-bounded
scheduling", POPL 2011). The schedule is fixed except for one or two deviations, and each kind of
deviation is tried at each step. The tests try a sample of the pairs. Run as a program, this module
tries all pairs, which takes hours, or one in N:

    python -m tests.unit.consensus.epochs.every_fault [--one-in N]
"""

import argparse
from collections.abc import Iterator, Sequence
from itertools import islice

from tests.unit.consensus.epochs.cluster import MS, Cluster
from tests.unit.consensus.epochs.walk import Walk, make_core
from waypost._consensus.core.contract import Nid

STEPS = 46
Fault = tuple[str, Nid]
FAULTS: list[Fault] = [
    ("lose", 0),
    ("delay", 0),
    *[("crash", nid) for nid in (1, 2, 3)],
    *[("die", nid) for nid in (1, 2, 3)],
    *[("cut", nid) for nid in (1, 2, 3)],
]


class Scenario(Walk):
    """An epoch change on three nodes. ``faults`` maps a step to the fault that precedes it."""

    def __init__(
        self, faults: dict[int, Fault], old: str, new: str, new_members: Sequence[Nid]
    ) -> None:
        super().__init__(7)
        self.faults = faults
        self.cluster = cluster = Cluster(7, make_core)
        cluster.add(1, 2, 3)
        cluster.bootstrap(old, 1, 2, 3, first_leader=1)
        cluster.run(40)
        cluster.append(1, b"long before")
        cluster.run(100)
        cluster.append(1, b"before")
        cluster.change(1, new, *new_members, first_leader=new_members[0])
        cluster.append(1, b"held")

    def play(self) -> None:
        """Run the steps with their faults, then heal the cluster and check for progress."""
        for step in range(STEPS):
            if step in self.faults:
                self.inject(*self.faults[step])
            if not self.act():
                self.cluster.now += 40 * MS
                for node in self.cluster.up():
                    self.cluster.tick(node)
            self.check_invariants()
        self.heal_and_check_progress()

    def act(self) -> bool:
        """Process one event. Disk writes go first, so that they interleave with the messages."""
        for node in self.cluster.up():
            if node.disk.queue:
                node.sync(1)
                return True
        if self.cluster.in_flight:
            self.cluster.deliver()
            return True
        return False

    def inject(self, fault: str, nid: Nid) -> None:
        cluster = self.cluster
        if fault in ("lose", "delay"):
            if cluster.in_flight:
                message = cluster.in_flight.pop(0)
                cluster.in_flight += [message] if fault == "delay" else []
        elif fault == "cut":
            cluster.cut_off(nid)
        elif cluster.nodes[nid].is_up:
            cluster.nodes[nid].crash(0 if fault == "die" else len(cluster.nodes[nid].disk.queue))
            if fault == "crash":
                cluster.nodes[nid].start()
                cluster.nodes[nid].drain()


def play(faults: dict[int, Fault], old: str, new: str, new_members: Sequence[Nid]) -> None:
    scenario = Scenario(faults, old, new, new_members)
    try:
        scenario.play()
    except BaseException as error:
        raise AssertionError(f"{old} to {new} of {new_members} with {faults}") from error


CHANGES = [
    ("raft", "paxos", (1, 2, 3)),
    ("paxos", "raft", (2, 1, 3)),
    ("raft", "raft", (1, 2)),
    ("paxos", "local", (2,)),
]


def pairs(part: int, parts: int) -> Iterator[dict[int, Fault]]:
    """Yield one in ``parts`` of all pairs of faults at two steps, starting with ``part``."""
    every = (
        {first: one, second: other}
        for first in range(STEPS)
        for second in range(first + 1, STEPS)
        for one in FAULTS
        for other in FAULTS
    )
    return islice(every, part, None, parts)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--one-in", type=int, default=1, metavar="N")
    args = parser.parse_args()
    for old, new, new_members in CHANGES:
        tried = 0
        for faults in pairs(0, args.one_in):
            play(faults, old, new, new_members)
            tried += 1
        print(f"{old} to {new} of {new_members}: {tried} pairs of faults", flush=True)
