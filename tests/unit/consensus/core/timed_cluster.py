"""A cluster of consensus cores whose disks and links take time."""

from collections import defaultdict
from random import Random

from waypost._consensus.core.contract import Core, HardState, Message
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.settings import LAN, Settings

from .hosts import Host

MS = 1_000_000
STEP_MS = 10
"""The resolution of the clock."""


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
