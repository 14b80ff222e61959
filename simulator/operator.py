"""A simulated operator that changes the cluster's members and engine.

A machine that loses its disk comes back as a new node. The operator then replaces the old node with
the new node, as a real leader does for the members named on its command line.
"""

from random import Random
from typing import Literal

import msgspec

from simulator.machine import Machine
from simulator.marks import Marks
from simulator.oracle import Oracle
from simulator.plan import MS
from waypost._consensus.core.contract import Nid, Ns
from waypost._consensus.core.epoch import Epoch, Peer
from waypost.errors import Invalid, Unavailable

EVERY: Ns = 60 * MS
"""Interval of operator actions and periodic node work. It is shorter than an election timeout."""
ATTEMPTS_MAX = 20
"""Maximum attempts per change, so that an impossible change does not block later ones."""


class OperatorChange(msgspec.Struct):
    """A pending membership or engine change."""

    kind: Literal["switch", "grow", "shrink", "swap"]
    machine: int
    attempts: int = 0


class Operator:
    """Proposes changes to the leader until they are accepted."""

    def __init__(self, machines: list[Machine], oracle: Oracle, marks: Marks, rng: Random) -> None:
        self._machines = machines
        self._oracle = oracle
        self._marks = marks
        self._rng = rng
        self._changes: list[OperatorChange] = []

    def change(self, change: OperatorChange) -> None:
        """Queue a change, which is retried until it succeeds or runs out of attempts."""
        self._changes.append(change)

    def drop_changes(self) -> None:
        """Drop all queued changes. Lost nodes are still replaced."""
        self._changes.clear()

    def try_next(self, now: Ns) -> None:
        """Propose the replacement of any lost nodes, or otherwise the next queued change."""
        epoch = self._oracle.epoch
        leader = self.leader()
        if leader is None or leader.is_paused or leader.process is None:
            return
        members = self._with_replacements(epoch)
        engine = epoch.engine
        if members == epoch.members:
            change = self._next_change()
            if change is None:
                return
            if not self._apply_to(change, members):
                self._changes.pop(0)
                return
            if change.kind == "switch":
                engine = "paxos" if epoch.engine == "raft" else "raft"
        members = dict(sorted(members.items()))
        roll = self._rng.random()
        first: Nid = leader.nid if leader.nid in members and roll < 0.6 else 0
        if roll > 0.8 or (first == 0 and roll < 0.6):
            first = self._rng.choice(list(members))
        try:
            leader.process.change(leader.clock.read(now), engine, members, first)
        except (Unavailable, Invalid) as error:
            self._marks.hit(f"change rejected: {type(error).__name__}")
        else:
            self._marks.hit("change proposed")
            if self._changes:
                self._changes.pop(0)
            leader.settle()

    def leader(self) -> Machine | None:
        """Return the machine of the leader with the highest ballot, if any."""
        best: Machine | None = None
        highest = None
        for machine in self._machines:
            if machine.process is not None:
                status = machine.process.member.status
                if status.role == "leader" and (highest is None or status.ballot > highest):
                    best, highest = machine, status.ballot
        return best

    def _next_change(self) -> OperatorChange | None:
        while self._changes:
            change = self._changes[0]
            change.attempts += 1
            if change.attempts <= ATTEMPTS_MAX:
                return change
            self._changes.pop(0)
            self._marks.hit("change abandoned")
        return None

    def _with_replacements(self, epoch: Epoch) -> dict[Nid, Peer]:
        """Return the members, with lost nodes replaced by their successors."""
        members: dict[Nid, Peer] = {}
        machines_by_name = {machine.name: machine for machine in self._machines}
        for nid, peer in epoch.members.items():
            machine = machines_by_name[peer.name]
            if machine.nid == nid or not machine.is_up:
                members[nid] = peer
            else:
                members[machine.nid] = machine.peer
        return members

    def _apply_to(self, change: OperatorChange, members: dict[Nid, Peer]) -> bool:
        """Apply a change to ``members``. Return False if it is impossible or unsafe."""
        outside = [m for m in self._machines if m.is_up and m.nid not in members]
        if change.kind in ("shrink", "swap"):
            if len(members) == 1:
                return False
            del members[list(members)[change.machine % len(members)]]
        if change.kind in ("grow", "swap"):
            if not outside:
                return False
            chosen = outside[change.machine % len(outside)]
            members[chosen.nid] = chosen.peer
        # Require a majority of intact disks. A wiped machine returns as a new node, so its old node
        # never votes again. A node with a damaged disk must query all other members before it
        # votes, so one of two voters could wait forever for the other.
        nodes = self._oracle.nodes
        sound = {m.nid for m in self._machines if m.nid in nodes and not nodes[m.nid].has_lost}
        return 2 * len(sound & members.keys()) > len(members)
