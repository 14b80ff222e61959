"""The production engine for a single node, a cluster member or a learner.

The consensus *member* is a state machine that does no I/O. ``MemberEngine`` connects it to the
disk, the network and the clock. Every event takes the same path:

1. A request, a peer message, a timer or a finished disk write calls a method of the engine.
2. ``_feed`` passes the event to the member, and then runs the ``Driver``.
3. The driver performs the work that the member has requested. For that, it calls the engine's
   ``Environment`` methods, such as ``send`` and ``write``.

The *sink* is the part of the node that applies committed entries and receives the results of its
requests. An *epoch* is a part of the log that has one set of members and one kind of storage. An
*external log* is stored in etcd instead of being replicated by the nodes.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Concatenate, Final, ParamSpec

from waypost._consensus.core.contract import FOREVER, Done, SnapshotMeta, Write
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.driver import Driver
from waypost._consensus.epochs.member import Member, MemberStatus
from waypost._consensus.epochs.peer_messages import PeerMessage
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.failed_entry import FailedEntry
from waypost._server.engine.disk_thread import DiskThread
from waypost._server.engine.epoch_changes import EpochChanges
from waypost._server.engine.external_log import ExternalLog, ExternalLogs
from waypost._server.engine.health import EngineHealth
from waypost._server.engine.member_time import Alarm, MemberTime
from waypost._server.engine.state_snapshots import OwnSnapshots, Storage
from waypost._server.engine.status_reports import RECOVERING, engine_status, log_status_change
from waypost._server.registry.consensus_trace import ConsensusTrace
from waypost._server.registry.engine import EngineStatus, Sink
from waypost._server.registry.peer_interfaces import LogPeers
from waypost._server.registry.writes.errors import unapplied
from waypost._server.runtime.tasks import cancel_all
from waypost._server.runtime.wakeups import wakeups
from waypost.errors import CorruptData, StorageFailed, Unavailable, WaypostError

P = ParamSpec("P")
log = logging.getLogger("waypost.consensus")

FRESHNESS_CACHE_NS: Final = 1_000_000
"""How long the value of ``fresh_ns`` is cached.

Computing the value requires building the core's status, which is too slow to do for every read.
"""
RESERVE_MARGIN_BYTES: Final = 64 << 10
"""The part of the last log segment that is kept free of new entries while the disk is full.

The margin holds the headers of an entry, and the votes and commit records that may follow it.
"""


class MemberEngine:
    """The consensus engine of a running server.

    This class implements the ``Engine`` interface for the node and the ``Environment`` interface
    for the driver. If ``storage`` is None, disk writes are skipped and acknowledged immediately.
    The status then reports the data as not durable, unless an external log stores the data.

    The engine runs from ``start`` until ``stop`` is called, or until ``fail`` reports a fatal
    error. Both set ``_is_stopping``, after which peer messages and timers are ignored.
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

        ``applied`` is the log index of the snapshot that has been loaded into ``sink``, or 0 if no
        snapshot was loaded.
        """
        self._member = member
        self._me = me
        self._name = name
        self.trace = ConsensusTrace(me, name)
        self._storage = storage
        self._sink = sink
        self._on_fatal = on_fatal
        self._time = time_of_member
        self._external_logs = external_logs
        self._peers: LogPeers | None = None
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run whenever ``members`` or ``peers`` may have changed."""
        self.on_failed_entry: Callable[[FailedEntry], None] | None = None
        """A callback that runs before the node stops because an entry could not be applied."""

        # The cached value of ``fresh_ns``, and the time at which it was computed.
        self._fresh_ns = member.fresh
        self._fresh_at_ns = time_of_member.now

        self._driver = Driver(member, self, sink, applied=applied, pump=self._pump)
        self._status_cache: tuple[object, EngineStatus] | None = None
        """The values from which the latest status was computed, and that status."""

        self._health = EngineHealth()
        self._epoch_changes = EpochChanges(self._health)
        self._loading: asyncio.Task[None] | None = None
        """The latest task that loads a snapshot from another node."""
        self._writes_under_way = 0
        self._is_stopping = False

        self._loop = asyncio.get_running_loop()
        self._wakeups = wakeups()
        self._alarm = Alarm(time_of_member.clock, self._tick)
        self._disk: DiskThread | None = None
        if storage is not None:
            self._disk = DiskThread(
                storage.wal,
                self._loop,
                on_durable=self._on_durable,
                on_failed=self.fail,
                on_space=self._on_space,
                on_synced=self.trace.synced,
            )
        self._snapshots = OwnSnapshots(self._driver, sink, storage, self._disk, self._run)

    def attach(self, peers: LogPeers) -> None:
        """Set the connections that replicate the log. A node without a disk has none."""
        self._peers = peers

    def start(self) -> None:
        """Apply the entries recovered from the log, and start participating in consensus."""
        if self._storage is not None and not self._storage.wal.has_room(1):
            self._on_space(False)
        self._run()

    # Status

    @property
    def _external(self) -> ExternalLog | None:
        """The external log of the current epoch, or None if the epoch does not use one."""
        return None if self._external_logs is None else self._external_logs.present

    @property
    def status(self) -> EngineStatus:
        status = self._driver.status
        external = self._external
        if external is not None:  # Changes of an external log are costly to detect.
            return self._status_of(status, external)

        # Cache the status, because many requests read it.
        health = self._health
        inputs = (
            status.epoch,
            status.leader,
            status.role,
            status.released,
            health.is_writable,
            health.failure,
        )
        if self._status_cache is not None:
            cached_inputs, cached_status = self._status_cache
            if cached_inputs == inputs:
                return cached_status

        new_status = self._status_of(status, None)
        self._status_cache = (inputs, new_status)
        return new_status

    def _status_of(self, status: MemberStatus, external: ExternalLog | None) -> EngineStatus:
        return engine_status(
            status,
            external,
            self._health,
            me=self._me,
            name=self._name,
            has_disk=self._storage is not None,
        )

    @property
    def member_status(self) -> MemberStatus:
        """The consensus member's status, which may reflect entries that are not applied yet."""
        return self._member.status

    @property
    def members(self) -> dict[int, Peer]:
        """The members by node id. With an external log, they include the running diskless nodes."""
        external = self._external
        return self._member.members if external is None else external.members

    @property
    def serving(self) -> set[str]:
        """The names of the nodes that may have clients, including those that just lost the log."""
        names = {member.name for member in self.members.values()}
        return names if self._external is None else names | self._external.missing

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
        """True if this node may append to the log.

        This is the case on the leader, and on every node if the log is external.
        """
        return self._driver.status.role == "leader"

    @property
    def leader_nid(self) -> int:
        """The leader's node id, or 0 if no leader is known or the log is external."""
        return self._driver.status.leader if self._external is None else 0

    @property
    def fresh_ns(self) -> int:
        """The latest clock time at which this node is known to have been up to date."""
        if self._external_logs is not None and (external := self._external) is not None:
            return external.fresh_ns
        # FOREVER means that the node is always up to date, so the value needs no refresh.
        if self._fresh_ns != FOREVER:
            now = self._time.clock()
            if now - self._fresh_at_ns > FRESHNESS_CACHE_NS:
                self._fresh_ns = self._member.fresh
                self._fresh_at_ns = now
        return self._fresh_ns

    @property
    def has_external_quorum(self) -> bool:
        """True if the log is external and has a quorum, even if it responds slowly."""
        return self._external is not None and self._external.has_quorum

    @property
    def is_expirer(self) -> bool:
        """True if the log is external, and this node was elected to expire sessions."""
        return self._external is not None and self._external.is_expirer

    @property
    def is_busy(self) -> bool:
        """True while a write to the disk or the external log is in flight."""
        external = self._external
        return self._writes_under_way > 0 if external is None else external.is_busy

    @property
    def is_committing(self) -> bool:
        """True while entries are waiting for a disk, on this node or on other reachable members."""
        if self._external is not None:
            return self._external.is_busy and self._external.has_quorum
        status = self._member.status
        return self.is_busy or (status.leader != 0 and status.last > status.commit)

    @property
    def applied(self) -> int:
        """The index of the last applied entry."""
        return self._driver.applied

    @property
    def is_taking_snapshot(self) -> bool:
        """True while a snapshot is being written or loaded."""
        return self._snapshots.is_writing or self._driver.is_loading

    @property
    def syncs(self) -> tuple[int, float]:
        """The number of durable writes and their total duration in seconds."""
        if self._disk is not None:
            return self._disk.syncs, self._disk.seconds
        return (0, 0.0) if self._external is None else self._external.syncs

    def has_room(self, size: int) -> bool:
        """Return True if the log can take ``size`` more bytes without allocating disk space."""
        if self._health.file_loss:
            return False  # A write to a deleted file would succeed, but not survive a restart.
        return self._storage is None or self._storage.wal.has_room(size + RESERVE_MARGIN_BYTES)

    def problems(self) -> Iterator[NodeProblem]:
        """Yield the current problems of the log and its storage."""
        yield from self._health.problems()
        if self._driver.status.role == "recovering":
            yield NodeProblem("MemberBehind", "critical", RECOVERING, self._name)
        if self._external is not None:
            yield from self._external.problems()
        yield from self._snapshots.problems()

    # Requests from the local node

    def append(self, payload: bytes, request_id: int) -> None:
        """Propose a log entry."""
        if not self._health.is_writable and self._storage is not None:
            # Although the disk is full, the entry may fit into the log's preallocated space.
            self._member.set_disk_space(False, has_reserve=self.has_room(len(payload)))
        if self._health.failure is None:
            self._feed(self._member.append, payload, request_id)
        else:
            self._sink.write_failed(request_id, self._health.refusal(), is_certain=False)

    def barrier(self, request_id: int) -> None:
        """Call the sink's ``caught_up`` once all entries committed so far have been applied."""
        if self._health.failure is None:
            self._feed(self._member.read, request_id)
        else:
            self._sink.read_failed(request_id, self._health.refusal())

    async def change(
        self, engine: str, members: dict[int, Peer], first_leader: int, settings: dict[str, str]
    ) -> None:
        """Start a new epoch with this configuration, and wait until the change is committed."""
        with self._epoch_changes.pending() as (request_id, committed):
            self._feed(self._member.change, engine, members, first_leader, settings, request_id)
            await committed

    async def require_private_log(self) -> None:
        """Raise ``Invalid`` if unauthenticated clients can write to the external log."""
        if self._external_logs is not None and self._external is not None:
            await self._external_logs.require_private(self._external.epoch.settings)

    def transfer(self, to: int) -> None:
        """Transfer leadership to node ``to`` if the local node is the leader."""
        self._feed(self._member.transfer, to)

    def begin_epoch(self, epoch: Epoch) -> None:
        """Enter this node's first epoch, after creating a cluster or joining an existing one."""
        self._feed(self._member.begin_epoch, epoch)

    async def stop(self) -> None:
        """Finish the writes in flight and close the log."""
        if self._external_logs is not None:
            await self._external_logs.stop()

        self._is_stopping = True
        self._alarm.stop()
        await self._snapshots.close()
        if self._loading is not None:
            await cancel_all([self._loading])

        self._epoch_changes.reject_all()

        if self._disk is not None:
            await self._disk.stop()
        if self._storage is not None:
            self._storage.close()

    # Events from an external log

    def now(self) -> int:
        """Read the clock and return the time to pass to the core."""
        return self._time.see()

    def external_log_changed(self) -> None:
        """Process the core's pending work after it has received input from the external log."""
        self._notify(self._member.external_log_changed)

    def external_nodes_changed(self) -> None:
        """Handle a node that has joined or left the external log."""
        self.after_status_change(self._driver.status)

    async def stage(self, snap: SnapshotMeta, epoch: Epoch, chunks: list[bytes]) -> None:
        """Store a snapshot from the external log. The caller must then call ``snapshot_staged``."""
        await self._snapshots.stage(snap, epoch, chunks)

    # Events from other nodes

    def receive(self, src: int, messages: list[PeerMessage]) -> None:
        """Handle a batch of messages from node ``src``."""
        if not self._is_stopping:
            self._feed(self._receive_all, src, messages)

    def _receive_all(self, now: int, src: int, messages: list[PeerMessage]) -> None:
        receive = self._member.receive
        for message in messages:
            receive(now, src, message)

    def peer_connected(self, nid: int) -> None:
        """Handle a new connection to node ``nid``."""
        self._notify(self._member.peer_connected, nid)

    def peer_ended(self, nid: int) -> None:
        """Handle a report that the process of node ``nid`` has probably exited."""
        if not self._is_stopping:
            self.trace.peer_ended(nid, self._driver.status)
            self._feed(self._member.peer_ended, nid)

    def snapshot_sent(self, nid: int, index: int, ok: bool) -> None:
        """Handle the success or failure of a snapshot transfer to node ``nid``."""
        self._notify(self._member.snapshot_sent, nid, index, ok=ok)

    def snapshot_damaged(self, why: str) -> None:
        """Replace the latest snapshot, which a peer needs but which can no longer be read."""
        if not self._is_stopping:
            self._snapshots.mark_damaged(why)
            self._maybe_snapshot()

    def snapshot_staged(self, src: int, snap: SnapshotMeta, epoch: Epoch) -> None:
        """Handle a snapshot from node ``src`` that has been received and stored durably."""
        self._notify(self._member.snapshot_staged, src, snap, epoch)

    # Events from the disk

    def _on_durable(self, seq: int, writes: int) -> None:
        """Handle a sync of ``writes`` writes, the last of which has sequence number ``seq``."""
        if self._health.failure is not None:
            return  # All pending requests were already rejected when the node failed.
        self._writes_under_way -= writes
        self._feed(self._member.persisted, seq)

    def _on_space(self, has_space: bool) -> None:
        """Accept or reject writes according to the disk space, unless a log file was lost."""
        if has_space == self._health.is_writable or self._health.file_loss:
            return

        if has_space:
            log.warning("Disk space is available again. Accepting writes.")
        else:
            log.warning("The disk is full or read-only. Rejecting writes until it has space.")
        self._set_writable(has_space)

    def _set_writable(self, is_writable: bool) -> None:
        self._health.is_writable = is_writable
        self._member.set_disk_space(is_writable)
        self._sink.changed()
        self._run()

    # Driver input

    def _notify(
        self, method: "Callable[Concatenate[int, P], None]", *args: P.args, **options: P.kwargs
    ) -> None:
        """Pass an event to the member, unless the engine is stopping."""
        if not self._is_stopping:
            self._feed(method, *args, **options)

    def _feed(
        self, method: "Callable[Concatenate[int, P], None]", *args: P.args, **options: P.kwargs
    ) -> None:
        """Call a member method with the current time, and then run the resulting work.

        An unexpected error stops the node.
        """
        now = self._time.see()
        try:
            method(now, *args, **options)
            self._driver.run(now)
        except CorruptData as error:
            self.fail(error)
        except WaypostError:
            # This error only rejects the current request, and the node keeps running. Finish any
            # pending work before re-raising the error.
            self._driver.run(now)
            raise
        except Exception as error:
            self.fail(error)
            raise

    def _tick(self) -> None:
        self._notify(self._member.tick)

    def _run(self) -> None:
        self._driver.run(self._time.see())

    def _pump(self) -> bool:
        """Do the work that follows the driver's steps. Return True if there may be new steps."""
        has_compacted = self._storage is None and self._snapshots.compact_memory()
        has_submitted = self._external is not None and self._external.pump()
        return has_submitted or has_compacted

    # The driver's Environment interface

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        if self._peers is not None:
            self._peers.send(messages)
            self.trace.sent(messages, self._driver.status)

    def write(self, write: Write) -> None:
        """Submit a write to the disk thread, or acknowledge it immediately if there is no disk."""
        if write.entries and self._driver.status.role == "leader":
            self.trace.proposed(write.entries[-1].index, self._driver.status)
        if self._disk is None:
            self._member.persisted(self._time.now, write.seq)
        else:
            self._writes_under_way += 1
            self._disk.submit(write)

    def note_applied(self, index: int) -> None:
        """Record on disk that the entries up to ``index`` are committed."""
        # The local engine treats every entry on its disk as committed, so it needs no record.
        if self._disk is not None and self._driver.status.epoch.engine != "local":
            self._disk.note_applied(index)

    def send_snapshot(self, nid: int, index: int) -> None:
        """Send the newest snapshot to node ``nid``."""
        if self._peers is None:
            self._member.snapshot_sent(self._time.now, nid, index, ok=False)
        else:
            self._peers.send_snapshot(nid, index)

    def before_status_change(self, status: MemberStatus) -> None:
        """Handle a change of role, leader or epoch."""
        if self._external_logs is not None:
            self._external_logs.moved(status)
        self.trace.moved(status)

        # The driver still has the previous status.
        log_status_change(self._driver.status, status, is_external=self._external is not None)

        self._fresh_ns = status.fresh
        self._fresh_at_ns = self._time.clock()

    def after_status_change(self, status: MemberStatus) -> None:  # noqa: ARG002
        """Update the peer connections after a status change, and notify the node of the change."""
        for callback in self.on_change:
            callback()
        self._sink.changed()

    def retired(self) -> None:
        """Log that this node was removed, and that the members no longer need its data."""
        log.warning(
            "This node is no longer a cluster member and is not needed. It is safe to stop it."
        )

    def settled(self) -> None:
        """Handle the end of a driver run.

        This lets the node append its next batch, resets the timer, and starts a snapshot if one is
        due.
        """
        if self.trace.traced_write is not None:
            self.trace.progressed(self.trace.traced_write, self._member.status)
        self._sink.settled()
        self._alarm.set(self._member.deadline)
        self._maybe_snapshot()
        self._wakeups.share(self._loop)

    # Results and failures

    def change_completed(self, done: Done) -> None:
        """Resolve the pending ``change`` call with the result of the epoch change."""
        self._epoch_changes.complete(done)

    def not_committed(self, done: Done) -> None:
        """Report to the node that a batch was rejected or has an unknown outcome."""
        is_in_doubt = done.what == "unknown"
        # The hint is the node to retry on, or 0 if none is known.
        is_led_elsewhere = done.hint not in (0, self._me)
        error = done.why or self._health.refusal(
            is_in_doubt=is_in_doubt, is_led_elsewhere=is_led_elsewhere
        )
        self._sink.write_failed(done.request_id, error, is_certain=not is_in_doubt)

    def read_failed(self, request_id: int) -> None:
        error = self._health.refusal()
        if self._health.failure is None and self._external is not None:
            error = Unavailable(
                "The read was not confirmed by a majority of etcd members. Retry in a moment."
            )
        self._sink.read_failed(request_id, error)

    def not_applied(self, error: Exception) -> None:
        """Stop the node after a committed entry could not be applied.

        Skipping the entry would make this node's state differ from the state on the other nodes.
        """
        try:
            if self._disk is not None:
                # An entry can be committed by the other members before it is on this node's disk.
                # Finish the queued writes, because a recovery needs those entries.
                self._disk.block_until_written()
            if isinstance(error, FailedEntry) and self.on_failed_entry is not None:
                self.on_failed_entry(error)
        finally:
            self.fail(unapplied(self._driver.applied, error))

    def fail(self, error: BaseException) -> None:
        """Stop the node permanently after an unrecoverable error, such as a failed fsync."""
        if self._health.failure is None:
            self._health.failure = error
            self._is_stopping = True
            self._driver.is_over = True
            cause = error.__cause__ if isinstance(error, FailedEntry) else None
            log.critical("Stopping this node after a fatal error: %s", error, exc_info=cause)
            self._sink.ended(self._health.refusal())
            self._on_fatal(error)

    def log_file_lost(self, path: Path) -> None:
        """Stop acknowledging writes after another program has removed a file of the log."""
        if self._is_stopping:
            return

        problem = f"The log file {path} was deleted, moved or replaced while this node was running."
        is_only_member = self._member.status.epoch.members.keys() == {self._me}
        if not is_only_member:
            # The other members must not rely on votes and entries that this node cannot recover.
            fix = "Put the files back, or replace this node as you would after a lost disk."
            self.fail(StorageFailed(f"{problem} {fix}"))
            return

        # The only member keeps serving reads, because its memory may hold the last copy.
        self._health.file_loss = (
            f"{problem} The node is read-only. Run 'waypost snapshot save' before you stop it, and "
            "then restore that backup."
        )
        log.critical("%s", self._health.file_loss)
        self._set_writable(False)

    # Snapshots

    def _maybe_snapshot(self) -> None:
        if not self._snapshots.is_due:
            return
        if self._driver.is_loading or self._is_stopping:
            return

        peers = self._peers
        is_receiving_snapshot = peers is not None and peers.is_receiving_snapshot
        if not is_receiving_snapshot:
            self.snapshot()

    def snapshot(self) -> "asyncio.Task[None]":
        """Return a task that writes a durable snapshot and then truncates the log."""
        return self._snapshots.begin()

    def load(self, snap: SnapshotMeta) -> None:
        """Start loading a snapshot that was received from another node."""
        self._loading = self._loop.create_task(self._load(snap))

    async def _load(self, snap: SnapshotMeta) -> None:
        try:
            catalog = await self._snapshots.load(snap)
        except Exception as error:  # noqa: BLE001 - the node cannot run without its state
            self.fail(error)
            return
        self._sink.restored(catalog)
        self._feed(self._driver.loaded, catalog.revision)
