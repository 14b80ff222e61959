"""A simulated cluster of members, with virtual time and a network that the test controls.

Each write stays queued until the test makes it durable. A crash keeps any prefix of the queue, and
never a partial write (driver guarantee D3). The entries applied by each node are recorded and
compared, to check that all nodes share one log.
"""

import random
from collections.abc import Callable

from waypost._consensus.core.contract import (
    FOREVER,
    KIND_SEAL,
    Ballot,
    Boot,
    Core,
    Done,
    Entry,
    HardState,
    Nid,
    Ns,
    RequestId,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import parse
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.external import ExternalCore, ExternalRequest
from waypost._consensus.core.settings import LAN
from waypost._consensus.core.solo import SoloCore
from waypost._consensus.epochs.member import Member, MemberStatus
from waypost._consensus.epochs.peer_messages import PeerMessage, decode_message, encode_message

LINEAGE = 0xABC
MS = 1_000_000


class Disk:
    """The durable state and the queued writes of one node."""

    def __init__(self) -> None:
        self.boot = Boot()
        self.queue: list[Write] = []
        self.snapshots: dict[int, tuple[SnapshotMeta, Epoch, tuple[bytes, ...]]] = {}

    def sync(self, count: int | None = None) -> int:
        """Make queued writes durable, and return the number of the last one."""
        count = len(self.queue) if count is None else count
        seq = 0
        for write in self.queue[:count]:
            self.boot = after_write(self.boot, write)
            seq = write.seq
        del self.queue[:count]
        return seq


def after_write(boot: Boot, write: Write) -> Boot:
    """Return the disk's state after a write."""
    entries, snap, hard = list(boot.entries), boot.snap, boot.hard
    epoch, left = boot.epoch, boot.left
    if write.left is not None:
        left = write.left
    if write.truncate is not None:
        assert snap.index < write.truncate <= snap.index + len(entries) + 1
        del entries[write.truncate - snap.index - 1 :]
    for entry in write.entries:
        assert entry.index == snap.index + len(entries) + 1, (entry.index, snap, len(entries))
        entries.append(entry)
    if write.snap is not None and write.snap.index > snap.index:
        del entries[: write.snap.index - snap.index]
        snap = write.snap
    if write.epoch is not None:
        epoch = write.epoch
    if write.hard is not None:
        hard = write.hard
    hard = HardState(hard.promised, hard.accepted, max(hard.commit, snap.index), hard.suspect)
    if left is not None and epoch is not None and left.number <= epoch.number:
        left = None
    return Boot(hard, snap, tuple(entries), (), epoch, left)


class Node:
    """A member with its disk and the entries that it has applied."""

    def __init__(self, cluster: Cluster, nid: Nid) -> None:
        self.cluster = cluster
        self.nid = nid
        self.disk = Disk()
        self.is_up = True
        self.is_retired = False
        self.start()

    def start(self) -> None:
        snap = self.disk.boot.snap
        self.applied: list[bytes] = []
        if snap.index:
            self.applied = list(self.disk.snapshots[snap.index][2])
        self.is_up = True
        self.done: dict[RequestId, Done] = {}
        self.reads: dict[RequestId, int] = {}
        self.reads_failed: set[RequestId] = set()
        self.statuses: list[MemberStatus] = []
        self.member = Member(
            self.nid,
            self.disk.boot,
            lineage=LINEAGE,
            applied=snap.index,
            now=self.cluster.now,
            make_core=self._make_core,
            random=self.cluster.rng.random,
            settings=LAN,
        )

    def _make_core(self, epoch: Epoch, boot: Boot, may_lead_first: bool) -> Core:
        return self.cluster.make_core(self.nid, epoch, boot, may_lead_first)

    @property
    def status(self) -> MemberStatus:
        return self.member.status

    def crash(self, retained: int) -> None:
        """Lose power. Only the first ``retained`` queued writes reach the disk."""
        self.disk.sync(retained)
        self.disk.queue.clear()
        self.is_up = False

    def drain(self) -> None:
        """Process the member's steps until there are none."""
        cluster = self.cluster
        while (step := self.member.ready()) is not None:
            if step.restore is not None:
                self.applied = list(self.disk.snapshots[step.restore.index][2])
            if step.write is not None:
                self.disk.queue.append(step.write)
            for to, message in step.send:
                assert to != self.nid
                cluster.send(self.nid, to, message)
            for entry in step.entries:
                self._apply(entry)
            if step.entries or step.restore is not None:
                self.member.applied(cluster.now, len(self.applied))
            for done in step.done:
                assert done.request_id not in self.done
                self.done[done.request_id] = done
                if done.what == "committed":
                    cluster.acknowledged(self, done)
            for request_id, index in step.reads:
                assert index <= len(self.applied), "a read was confirmed above the applied index"
                self.reads[request_id] = index
                cluster.read_served(request_id, index)
            self.reads_failed.update(step.reads_failed)
            for to, index in step.send_snapshot:
                cluster.send_snapshot(self, to, index)
            if step.status is not None:
                self.statuses.append(step.status)
            self.is_retired = self.is_retired or step.retired
        cluster.external_logs.request(self)

    def _apply(self, entry: Entry) -> None:
        assert entry.index == len(self.applied) + 1, "an entry was skipped or repeated"
        self.applied.append(entry.frame)
        self.cluster.committed(self, entry)

    def sync(self, count: int | None = None) -> None:
        """Make queued writes durable, and notify the member."""
        seq = self.disk.sync(count)
        if seq:
            self.member.persisted(self.cluster.now, seq)
        self.drain()

    def snapshot(self) -> None:
        """Snapshot the applied entries if they are all durable."""
        index = len(self.applied)
        if index > self.status.durable or index <= self.disk.boot.snap.index:
            return
        snap = self.member.snap(index)
        self.disk.snapshots[index] = (snap, self.status.epoch, tuple(self.applied))
        self.member.compact(snap)
        self.drain()


class ExternalLogs:
    """One simulated external log for each epoch that uses the external engine.

    Each node's requests and responses arrive in order. Partitions between nodes do not affect them.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.logs: dict[tuple[int, Ballot], list[tuple[int, bytes, ExternalCore | None, int]]] = {}
        self.cores: dict[Nid, tuple[Epoch, ExternalCore]] = {}
        self.requests: dict[Nid, list[tuple[Epoch, ExternalCore, ExternalRequest]]] = {}
        self.reads: list[tuple[Nid, ExternalCore, int, int]] = []

    def make(self, nid: Nid, epoch: Epoch, boot: Boot) -> ExternalCore:
        core = ExternalCore(nid, epoch, boot, now=self.cluster.now, settings=LAN)
        self.cores[nid] = epoch, core
        self.logs.setdefault((epoch.number, epoch.seal_ballot), [])
        return core

    def _is_current(self, nid: Nid, core: ExternalCore) -> bool:
        node = self.cluster.nodes[nid]
        return node.is_up and node.member._log.core is core

    def request(self, node: Node) -> None:
        """Queue the new requests of a node's core."""
        if node.nid in self.cores:
            epoch, core = self.cores[node.nid]
            requests = self.requests.setdefault(node.nid, [])
            requests += [(epoch, core, request) for request in core.take_requests()]

    def put(self, nid: Nid) -> bool:
        """Execute a node's oldest request. Return False if there is none."""
        if not self.requests.get(nid):
            return False
        epoch, core, request = self.requests[nid].pop(0)
        log = self.logs[epoch.number, epoch.seal_ballot]
        if request.kind is None:
            self.reads.append((nid, core, request.number, epoch.first - 1 + len(log)))
        elif not (log and log[-1][0] == KIND_SEAL):
            log.append((request.kind, request.payload, core, request.number))
        elif self._is_current(nid, core):
            core.completed(self.cluster.now, request.number, "refused")
            self._on_delivery(nid)
        return True

    def deliver_external(self, nid: Nid) -> bool:
        """Deliver a read confirmation or the next entry. Return False if there is neither."""
        if nid not in self.cores or not self._is_current(nid, self.cores[nid][1]):
            return False
        epoch, core = self.cores[nid]
        now = self.cluster.now
        for position, (requester, reader, number, index) in enumerate(self.reads):
            if requester == nid and reader is core and core.last >= index:
                del self.reads[position]
                core.confirmed(now, number)
                self._on_delivery(nid)
                return True
        log = self.logs[epoch.number, epoch.seal_ballot]
        position = core.last - epoch.first + 1
        if position == len(log):
            return False
        kind, payload, by, number = log[position]
        core.entry(now, core.last + 1, kind, payload, number if by is core else 0)
        self._on_delivery(nid)
        return True

    def _on_delivery(self, nid: Nid) -> None:
        node = self.cluster.nodes[nid]
        node.member.external_log_changed(self.cluster.now)
        node.drain()

    def act(self) -> bool:
        """Process one pending event. Return False if there is none."""
        return any(self.put(nid) or self.deliver_external(nid) for nid in list(self.cores))


class Cluster:
    """Members on a simulated network, with checks that they share one log."""

    def __init__(
        self,
        seed: int = 0,
        make_core: Callable[[Cluster, Nid, Epoch, Boot, bool], Core] | None = None,
    ) -> None:
        self.rng = random.Random(seed)
        self.now: Ns = 0
        self.nodes: dict[Nid, Node] = {}
        self.sent: list[tuple[Nid, Nid, PeerMessage]] = []
        """Every message that was sent."""
        self.in_flight: list[tuple[Nid, Nid, bytes]] = []
        self.snapshots_in_flight: list[tuple[Nid, Nid, int]] = []
        self.log: list[bytes] = []
        """The committed frames, as the first node to apply each one saw it."""
        self.kinds: list[tuple[int, int]] = []
        """The kind and epoch of each committed entry."""
        self.acked: dict[RequestId, int] = {}
        self.reads_begun: dict[RequestId, int] = {}
        self.cut: set[frozenset[Nid]] = set()
        self.external_logs = ExternalLogs(self)
        self._make = make_core
        self._last_request_id = 0

    def make_core(self, nid: Nid, epoch: Epoch, boot: Boot, may_lead_first: bool) -> Core:
        if self._make is not None:
            return self._make(self, nid, epoch, boot, may_lead_first)
        assert epoch.engine == "local"
        return SoloCore(nid, boot)

    def add(self, *nids: Nid) -> None:
        for nid in nids:
            self.nodes[nid] = Node(self, nid)

    def request_id(self) -> RequestId:
        self._last_request_id += 1
        return self._last_request_id

    # Invariants

    def committed(self, node: Node, entry: Entry) -> None:
        index = entry.index
        if index <= len(self.log):
            assert self.log[index - 1] == entry.frame, f"two entries at {index}"
            return
        assert index == len(self.log) + 1, f"a gap before {index}"
        epoch, before = entry.ballot.epoch, self.kinds[-1] if self.kinds else (0, 0)
        if before[0] == KIND_SEAL:
            assert epoch == before[1] + 1, f"entry {index} after the seal of its epoch"
        elif before[1]:
            assert epoch == before[1], f"entry {index} belongs to an epoch that has not started"
        self.log.append(entry.frame)
        self.kinds.append((entry.kind, epoch))

    def acknowledged(self, node: Node, done: Done) -> None:
        assert 0 < done.index <= len(self.log), "no node has applied the acknowledged entry"
        self.acked[done.request_id] = done.index

    def read_served(self, request_id: RequestId, index: int) -> None:
        assert index >= self.reads_begun[request_id], "a read missed an acknowledged write"

    # The network

    def send(self, src: Nid, to: Nid, message: PeerMessage) -> None:
        self.sent.append((src, to, message))
        if to in self.nodes:
            self.in_flight.append((src, to, encode_message(message)))

    def deliver(self, position: int = 0, *, keep: bool = False) -> None:
        src, to, data = self.in_flight[position] if keep else self.in_flight.pop(position)
        node = self.nodes[to]
        if node.is_up and frozenset((src, to)) not in self.cut:
            node.member.receive(self.now, src, decode_message(data))
            node.drain()

    def send_snapshot(self, node: Node, to: Nid, index: int) -> None:
        self.snapshots_in_flight.append((node.nid, to, index))

    def deliver_snapshot(self, position: int = 0) -> None:
        src, to, index = self.snapshots_in_flight.pop(position)
        sender, receiver = self.nodes[src], self.nodes[to]
        ok = sender.is_up and receiver.is_up and frozenset((src, to)) not in self.cut
        if ok:
            newest = max(sender.disk.snapshots)
            snap, epoch, state = sender.disk.snapshots[newest]
            receiver.disk.snapshots[newest] = (snap, epoch, state)
            receiver.member.snapshot_staged(self.now, src, snap, epoch)
            receiver.drain()
        if sender.is_up:
            sender.member.snapshot_sent(self.now, to, index, ok=ok)
            sender.drain()

    # Running

    def tick(self, node: Node) -> None:
        if node.is_up and self.now >= node.member.deadline:
            node.member.tick(self.now)
        if node.is_up:
            node.drain()

    def run(self, ms: int, *, until: Callable[[], bool] | None = None) -> None:
        """Run without faults for ``ms`` of virtual time, or until the condition is true."""
        end = self.now + ms * MS
        for node in self.up():
            node.drain()
        is_done = until if until is not None else lambda: False
        while self.now < end and not is_done():
            while self._act():
                if is_done():
                    return
            deadlines = [node.member.deadline for node in self.up()]
            due = max(min(deadlines, default=FOREVER), self.now + MS)
            self.now = min(due, self.now + 100 * MS, end)
            for node in self.up():
                self.tick(node)

    def _act(self) -> bool:
        """Process one pending event. Return False if there is none."""
        if self.in_flight:
            self.deliver()
        elif self.snapshots_in_flight:
            self.deliver_snapshot()
        elif self.external_logs.act():
            pass
        else:
            node = next((node for node in self.up() if node.disk.queue), None)
            if node is None:
                return False
            node.sync()
        return True

    def up(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.is_up]

    # Clients

    def cut_off(self, nid: Nid, *but: Nid) -> None:
        """Disconnect a node from all others except those in ``but``."""
        self.cut |= {frozenset((nid, other)) for other in self.nodes if other not in (nid, *but)}

    def payloads(self) -> list[bytes]:
        """Return the payloads of the committed entries."""
        return [bytes(parse(frame).payload) for frame in self.log]

    def bootstrap(self, engine: str, *nids: Nid, first_leader: Nid = 0) -> None:
        """Start the first epoch on its members."""
        epoch = Epoch(LINEAGE, 1, engine, members(*nids), 1, first_leader or nids[0])
        for nid in nids:
            self.nodes[nid].member.begin_epoch(self.now, epoch)
            self.nodes[nid].drain()
            self.nodes[nid].sync()

    def append(self, nid: Nid, payload: bytes = b"x") -> RequestId:
        request_id = self.request_id()
        self.nodes[nid].member.append(self.now, payload, request_id)
        self.nodes[nid].drain()
        return request_id

    def read(self, nid: Nid) -> RequestId:
        request_id = self.request_id()
        self.reads_begun[request_id] = max(self.acked.values(), default=0)
        self.nodes[nid].member.read(self.now, request_id)
        self.nodes[nid].drain()
        return request_id

    def change(self, nid: Nid, engine: str, *nids: Nid, first_leader: Nid = 0) -> RequestId:
        request_id = self.request_id()
        node = self.nodes[nid]
        node.member.change(self.now, engine, members(*nids), first_leader, {}, request_id)
        node.drain()
        return request_id

    def leader(self) -> Nid:
        """Return the leader with the highest ballot, or 0 if there is none."""
        leading = [
            (node.status.ballot, node.nid) for node in self.up() if node.status.role == "leader"
        ]
        return max(leading)[1] if leading else 0


def members(*nids: Nid) -> dict[Nid, Peer]:
    """Return a member list with generated names and addresses."""
    return {nid: Peer(f"n{nid}", f"10.0.0.{nid}:8300") for nid in nids}
