"""The interface through which the rest of the server uses the log."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.core.contract import FOREVER, SnapshotMeta
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.epochs.member import Member, MemberStatus
from waypost._consensus.epochs.peer_messages import PeerMessage
from waypost._server.engine.external_log import ExternalLog, ExternalLogs
from waypost._server.engine.member_runner import RECOVERING, MemberRunner
from waypost._server.engine.member_time import MemberTime
from waypost._server.engine.state_snapshots import Storage
from waypost._server.registry.consensus_trace import ConsensusTrace
from waypost._server.registry.engine import EngineStatus, Sink
from waypost._server.registry.peers import LogPeers
from waypost.errors import StorageFailed

log = logging.getLogger("waypost.consensus")

# How long the value of `fresh_ns` is cached. Computing the value requires building the member's
# status, which is too slow to do for every read.
FRESHNESS_CACHE_NS: Final = 1_000_000

# The part of the last log segment that is kept free of new entries while the disk is full. It holds
# the headers of an entry, and the votes and commit records that may follow it.
RESERVE_MARGIN_BYTES: Final = 64 << 10
# The role that every node reports when the log is stored in etcd, where there is no leader.
_ROLE_WITHOUT_LEADER: Final = "member"


class MemberEngine:
    """The consensus engine of a running server.

    The status of the log is available in three forms:

    - ``member_status`` is exact, but the member has to build it for each read.
    - ``_driver.status`` is the copy that the member last reported. It is cheap to read, and is good
      for the role, the leader and the epoch. Its log indexes may be outdated.
    - ``status`` is the summary for the node. It adds the state of the disk and the external log.
    """

    def __init__(
        self,
        member: Member,
        *,
        me: int,
        name: str,
        applied: int,
        storage: Storage | None,
        sink: Sink,
        on_fatal: Callable[[BaseException], None],
        time_of_member: MemberTime,
        external_logs: ExternalLogs | None = None,
    ) -> None:
        """Create the engine.

        ``applied`` is the index of the snapshot that ``sink`` has loaded, or 0 if none.
        """
        self._member = member
        self._me = me
        self._name = name
        self.trace = ConsensusTrace(me, name)
        self._storage = storage
        self._sink = sink
        self._time = time_of_member
        self._external_logs = external_logs

        # The cached value of ``fresh_ns``, and the time at which it was computed.
        self._fresh_ns = member.fresh
        self._fresh_at_ns = time_of_member.now

        # The values from which the latest status was computed, and that status.
        self._status_cache: tuple[object, EngineStatus] | None = None

        self.runner = MemberRunner(
            member,
            me=me,
            applied=applied,
            storage=storage,
            sink=sink,
            trace=self.trace,
            time_of_member=time_of_member,
            external_logs=external_logs,
            on_status=self._refresh_fresh_ns,
            on_fatal=on_fatal,
        )
        self._driver = self.runner.driver
        self._health = self.runner.health
        self._snapshots = self.runner.snapshots

    def attach(self, peers: LogPeers) -> None:
        """Set the connections that replicate the log. A node without a disk has none."""
        self.runner.peers = peers

    def start(self) -> None:
        """Apply the entries recovered from the log, and start participating in consensus."""
        if self._storage is not None and not self._storage.wal.has_room(1):
            self.runner.on_disk_space(has_space=False)
        self.runner.run()

    # Status

    @property
    def status(self) -> EngineStatus:
        status = self._driver.status
        external = self.runner.external
        if external is not None:  # Changes of an external log are costly to detect.
            return self._status_of(status, external)

        # Cache the status, because many requests read it.
        is_writable = self._health.is_writable
        inputs = (status.epoch, status.leader, status.role, status.released, is_writable)
        if self._status_cache is not None:
            cached_inputs, cached_status = self._status_cache
            if cached_inputs == inputs:
                return cached_status

        new_status = self._status_of(status, None)
        self._status_cache = (inputs, new_status)
        return new_status

    def _status_of(self, status: MemberStatus, external: ExternalLog | None) -> EngineStatus:
        epoch = status.epoch
        known_nodes = {**epoch.sources, **epoch.members, self._me: Peer(self._name, "")}
        leader = known_nodes.get(status.leader) if external is None else None

        members = epoch.members if external is None else external.members
        addresses = {peer.name: peer.address for peer in members.values()}
        member_names = tuple(sorted(addresses))

        return EngineStatus(
            engine=epoch.engine,
            role=status.role if external is None else _ROLE_WITHOUT_LEADER,
            leader=leader.name if leader else "",
            epoch=epoch.number,
            durable=self._storage is not None or external is not None,
            members=member_names,
            addresses=tuple(addresses[member] for member in member_names if addresses[member]),
            released=status.released,
            is_disk_full=not self._health.is_writable,
            running=frozenset() if external is None else external.running,
        )

    @property
    def member_status(self) -> MemberStatus:
        """The consensus member's status, which may reflect entries that are not applied yet."""
        return self._member.status

    @property
    def members(self) -> dict[int, Peer]:
        """The members by node id. With an external log, they include the running diskless nodes."""
        external = self.runner.external
        return self._member.members if external is None else external.members

    @property
    def serving(self) -> set[str]:
        """The names of the nodes that may have clients, even if just cut off from etcd."""
        names = {member.name for member in self.members.values()}
        return names if self.runner.external is None else names | self.runner.external.missing

    @property
    def peers(self) -> dict[int, Peer]:
        """The nodes to stay connected to, by node id.

        These are the members and, on a node with a copy of the log, those of the previous epoch.
        """
        if self._storage is None:
            return dict(self.members)
        return self._member.status.peers | self.members

    @property
    def can_append(self) -> bool:
        """True on the leader, and on every node if the log is external."""
        return self._driver.status.role == "leader"

    @property
    def leader_nid(self) -> int:
        """The leader's node id, or 0 if no leader is known or the log is external."""
        return self._driver.status.leader if self.runner.external is None else 0

    @property
    def fresh_ns(self) -> int:
        """The latest clock time at which this node is known to have been up to date."""
        # Every read gets here. The first test saves a call on a node that can never use etcd.
        if self._external_logs is not None:
            external = self.runner.external
            if external is not None:
                return external.fresh_ns

        # FOREVER means that the node is always up to date, so the value needs no refresh.
        if self._fresh_ns != FOREVER:
            now = self._time.clock()
            if now - self._fresh_at_ns > FRESHNESS_CACHE_NS:
                self._fresh_ns = self._member.fresh
                self._fresh_at_ns = now
        return self._fresh_ns

    def _refresh_fresh_ns(self, status: MemberStatus) -> None:
        self._fresh_ns = status.fresh
        self._fresh_at_ns = self._time.clock()

    @property
    def has_external_quorum(self) -> bool:
        """True if the log is external and has a quorum, even if it responds slowly."""
        return self.runner.external is not None and self.runner.external.has_quorum

    @property
    def is_expirer(self) -> bool:
        """True if the log is external, and this node was elected to expire sessions."""
        return self.runner.external is not None and self.runner.external.is_expirer

    @property
    def is_busy(self) -> bool:
        """True while a write to the disk or the external log is in flight."""
        external = self.runner.external
        return self.runner.writes_under_way > 0 if external is None else external.is_busy

    @property
    def is_committing(self) -> bool:
        """True while entries are waiting for a disk, on this node or on other reachable members."""
        if self.runner.external is not None:
            return self.runner.external.is_busy and self.runner.external.has_quorum
        status = self._member.status
        return self.is_busy or (status.leader != 0 and status.last > status.commit)

    @property
    def applied(self) -> int:
        return self._driver.applied

    @property
    def is_taking_snapshot(self) -> bool:
        """True while a snapshot is being written or loaded."""
        return self._snapshots.is_writing or self._driver.is_loading

    @property
    def syncs(self) -> tuple[int, float]:
        """The number of durable writes and their total duration in seconds."""
        if self.runner.disk is not None:
            return self.runner.disk.syncs, self.runner.disk.seconds
        return (0, 0.0) if self.runner.external is None else self.runner.external.syncs

    def has_room(self, size: int) -> bool:
        """Return True if the log can take ``size`` more bytes without allocating disk space."""
        if self._health.file_loss:
            return False  # A write to a deleted file would succeed, but not survive a restart.
        return self._storage is None or self._storage.wal.has_room(size + RESERVE_MARGIN_BYTES)

    def problems(self) -> Iterator[NodeProblem]:
        yield from self._health.problems()
        if self._driver.status.role == "recovering":
            yield NodeProblem("MemberBehind", "critical", RECOVERING, self._name)
        if self.runner.external is not None:
            yield from self.runner.external.problems()
        yield from self._snapshots.problems()

    # Requests from the local node

    def append(self, payload: bytes, request_id: int) -> None:
        if not self._health.is_writable and self._storage is not None:
            # Although the disk is full, the entry may fit into the log's preallocated space.
            self._member.set_disk_space(ok=False, has_reserve=self.has_room(len(payload)))

        if self._health.failure is None:
            self.runner.feed(self._member.append, payload, request_id)
        else:
            # A node that has failed makes no promise about the outcome of any write.
            self._sink.write_failed(request_id, self._health.refusal(), is_certain=False)

    def barrier(self, request_id: int) -> None:
        """Call the sink's ``caught_up`` once all entries committed so far have been applied."""
        if self._health.failure is None:
            self.runner.feed(self._member.read, request_id)
        else:
            self._sink.read_failed(request_id, self._health.refusal())

    async def change(
        self, engine: str, members: dict[int, Peer], first_leader: int, settings: dict[str, str]
    ) -> None:
        """Start a new epoch with this configuration, and wait until the change is committed."""
        await self.runner.change(engine, members, first_leader, settings)

    async def presence(self, at_ns: int) -> int:
        external = self.runner.external
        return 0 if external is None else await external.presence(at_ns)

    async def require_private_log(self) -> None:
        """Raise ``Invalid`` if unauthenticated clients can write to the external log."""
        if self._external_logs is not None and self.runner.external is not None:
            await self._external_logs.require_private(self.runner.external.epoch.settings)

    def transfer(self, to: int) -> None:
        """Transfer leadership, if this node is the leader."""
        self.runner.feed(self._member.transfer, to)

    def begin_epoch(self, epoch: Epoch) -> None:
        """Enter this node's first epoch, after creating a cluster or joining an existing one."""
        self.runner.feed(self._member.begin_epoch, epoch)

    def snapshot(self) -> asyncio.Task[None]:
        return self._snapshots.begin()

    async def stop(self) -> None:
        """Finish the writes in flight and close the log."""
        if self._external_logs is not None:
            await self._external_logs.stop()

        await self.runner.stop()

    # Events from an external log

    def now(self) -> int:
        return self._time.see()

    def external_log_changed(self) -> None:
        """Run the member's pending work after the external log has passed input to it."""
        self.runner.feed_unless_stopping(self._member.external_log_changed)

    def external_nodes_changed(self) -> None:
        self.runner.after_status_change(self._driver.status)

    async def stage(self, snap: SnapshotMeta, epoch: Epoch, chunks: list[bytes]) -> None:
        """Store a snapshot from the external log. The caller must then call ``snapshot_staged``."""
        await self._snapshots.stage(snap, epoch, chunks)

    # Events from other nodes

    def receive(self, src: int, messages: list[PeerMessage]) -> None:
        if not self.runner.is_stopping:
            self.runner.feed(self._receive_all, src, messages)

    def _receive_all(self, now: int, src: int, messages: list[PeerMessage]) -> None:
        receive = self._member.receive
        for message in messages:
            receive(now, src, message)

    def peer_connected(self, nid: int) -> None:
        self.runner.feed_unless_stopping(self._member.peer_connected, nid)

    def peer_ended(self, nid: int) -> None:
        """Handle a report that the process of node ``nid`` has probably exited."""
        if not self.runner.is_stopping:
            self.trace.peer_ended(nid, self._driver.status)
            self.runner.feed(self._member.peer_ended, nid)

    def snapshot_sent(self, nid: int, index: int, ok: bool) -> None:
        self.runner.feed_unless_stopping(self._member.snapshot_sent, nid, index, ok=ok)

    def snapshot_damaged(self, why: str) -> None:
        """Replace the latest snapshot, which a peer needs but which can no longer be read."""
        if not self.runner.is_stopping:
            self._snapshots.mark_damaged(why)
            self.runner.snapshot_if_due()

    def snapshot_staged(self, src: int, snap: SnapshotMeta, epoch: Epoch) -> None:
        """Handle a snapshot from node ``src`` that has been received and stored durably."""
        self.runner.feed_unless_stopping(self._member.snapshot_staged, src, snap, epoch)

    # Events from the data directory

    def log_file_lost(self, path: Path) -> None:
        """Stop acknowledging writes after another program has removed a file of the log."""
        if self.runner.is_stopping:
            return

        problem = f"The log file {path} was deleted, moved or replaced while this node was running."
        is_only_member = self._member.status.epoch.members.keys() == {self._me}
        if not is_only_member:
            # The other members must not rely on votes and entries that this node cannot recover.
            fix = "Put the files back, or replace this node as you would after a lost disk."
            self.runner.fail(StorageFailed(f"{problem} {fix}"))
            return

        # The only member keeps serving reads, because its memory may hold the last copy.
        self._health.file_loss = (
            f"{problem} The node is read-only. Run 'waypost snapshot save' before you stop it, and "
            "then restore that backup."
        )
        log.critical("%s", self._health.file_loss)
        self.runner.set_writable(is_writable=False)
