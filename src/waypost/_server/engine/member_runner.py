"""Pass events to a consensus member, and perform its I/O as the ``Environment`` of its driver."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Concatenate, Final

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.core.contract import Done, SnapshotMeta, Write
from waypost._consensus.core.epoch import Peer
from waypost._consensus.driver import Driver
from waypost._consensus.epochs.member import Member, MemberStatus
from waypost._consensus.epochs.peer_messages import PeerMessage
from waypost._server.catalog.failed_entry import FailedEntry
from waypost._server.engine.disk_thread import DiskThread
from waypost._server.engine.external_log import ExternalLog, ExternalLogs
from waypost._server.engine.member_time import Alarm, MemberTime
from waypost._server.engine.state_snapshots import OwnSnapshots, Storage
from waypost._server.registry.consensus_trace import ConsensusTrace
from waypost._server.registry.engine import Sink
from waypost._server.registry.peers import LogPeers
from waypost._server.registry.writes.errors import refusal, unapplied
from waypost._server.runtime.tasks import cancel_all
from waypost._server.runtime.wakeups import wakeups
from waypost.errors import CorruptData, Unavailable, WaypostError

log = logging.getLogger("waypost.consensus")

RECOVERING: Final = (
    "This node's disk has lost data or was restored from an old copy, so the node does not vote. "
    "It recovers by itself once it reaches every other member and a leader. Start any member "
    "that is down."
)


class EngineHealth:
    """The faults of an engine, which the engine and its runner set. By increasing severity:

    - A full disk makes the node read-only until there is space again.
    - A lost log file makes the node read-only for as long as it runs.
    - A fatal error stops the node.
    """

    def __init__(self) -> None:
        # False while the disk is full or read-only, and after a log file was lost.
        self.is_writable = True

        self.file_loss = ""  # The message that reports a lost log file, or "" if none was lost.
        self.failure: BaseException | None = None  # The fatal error that stopped this node.

    def problems(self) -> Iterator[NodeProblem]:
        if self.failure is not None:
            message = "This node has failed and is read-only. Check its log and restart it."
            yield NodeProblem("ComponentDown", "critical", message, "log")

        if self.file_loss:
            yield NodeProblem("ComponentDown", "critical", self.file_loss, "data directory")
        elif not self.is_writable:
            message = "The disk is full or failing, so this node is read-only. Free up some space."
            yield NodeProblem("DiskFull", "critical", message)

    def refusal(self, *, is_in_doubt: bool = False, is_led_elsewhere: bool = False) -> WaypostError:
        """Return the error for a request that the engine could not complete.

        A write that ``is_in_doubt`` may still be committed.
        """
        # A leader with a full disk tries to transfer leadership. The write may succeed on the new
        # leader, so the error then asks for a retry and does not blame the disk.
        may_retry = self.is_writable or is_led_elsewhere
        return refusal(self.failure, is_writable=may_retry, is_in_doubt=is_in_doubt)


class MemberRunner:
    """Runs one consensus member.

    On a node without a data directory, ``storage`` and ``disk`` are both None. Disk writes are then
    skipped and acknowledged immediately.

    The runner works until ``stop`` is called, or until ``fail`` reports a fatal error. Both set
    ``is_stopping``, after which peer messages and timers are ignored.
    """

    def __init__(
        self,
        member: Member,
        *,
        me: int,
        applied: int,
        storage: Storage | None,
        sink: Sink,
        trace: ConsensusTrace,
        time_of_member: MemberTime,
        external_logs: ExternalLogs | None,
        on_status: Callable[[MemberStatus], None],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """Create the runner for the node with the id ``me``.

        ``applied`` is the index of the last entry that ``sink`` already contains. ``on_status``
        receives each new status of the member, and ``on_fatal`` the error that stops the node.
        """
        self._member = member
        self._me = me
        self._storage = storage
        self._sink = sink
        self._trace = trace
        self._time = time_of_member
        self._external_logs = external_logs
        self._on_status = on_status
        self._on_fatal = on_fatal

        # The connections that replicate the log. A node without a disk has none.
        self.peers: LogPeers | None = None

        # Called whenever the cluster's members may have changed.
        self.on_change: list[Callable[[], None]] = []

        # Called before the node stops because an entry could not be applied.
        self.on_failed_entry: Callable[[FailedEntry], None] | None = None

        self.driver = Driver(member, self, sink, applied=applied, pump=self._after_steps)
        self.health = EngineHealth()

        # The result of each pending epoch change, by request id.
        self._changes: dict[int, asyncio.Future[None]] = {}

        # The request id of the last epoch change. The ids count down, because the driver recognizes
        # an epoch change by its negative id.
        self._last_change_id = -1

        self.writes_under_way = 0  # The number of submitted disk writes that are not durable yet.
        self.is_stopping = False

        # The latest task that loads a snapshot from another node.
        self._loading: asyncio.Task[None] | None = None

        self._loop = asyncio.get_running_loop()
        self._wakeups = wakeups()
        self._alarm = Alarm(time_of_member.clock, self._tick)
        self.disk: DiskThread | None = None
        if storage is not None:
            self.disk = DiskThread(
                storage.wal,
                self._loop,
                on_durable=self._on_durable,
                on_failed=self.fail,
                on_space=self.on_disk_space,
                on_synced=trace.synced,
            )
        self.snapshots = OwnSnapshots(self.driver, sink, storage, self.disk, self.run)

    @property
    def external(self) -> ExternalLog | None:
        """The external log of the current epoch, or None if the epoch does not use one."""
        return None if self._external_logs is None else self._external_logs.present

    # Passing events to the member

    def feed[**P](
        self, method: Callable[Concatenate[int, P], None], *args: P.args, **options: P.kwargs
    ) -> None:
        """Call ``method(now, *args, **options)``, and then run the work that results from it.

        ``method`` passes an event to the member, and is usually one of the member's own methods.
        An unexpected error stops the node.
        """
        now = self._time.see()
        try:
            method(now, *args, **options)
            self.driver.run(now)
        except CorruptData as error:
            self.fail(error)
        except WaypostError:
            # This error only rejects the current request, and the node keeps running. Finish any
            # pending work before re-raising the error.
            self.driver.run(now)
            raise
        except Exception as error:
            self.fail(error)
            raise

    def feed_unless_stopping[**P](
        self, method: Callable[Concatenate[int, P], None], *args: P.args, **options: P.kwargs
    ) -> None:
        if not self.is_stopping:
            self.feed(method, *args, **options)

    async def change(
        self, engine: str, members: dict[int, Peer], first_leader: int, settings: dict[str, str]
    ) -> None:
        """Propose the next epoch, and wait until the change is committed."""
        self._last_change_id -= 1
        request_id = self._last_change_id
        result: asyncio.Future[None] = self._loop.create_future()
        self._changes[request_id] = result

        try:
            self.feed(self._member.change, engine, members, first_leader, settings, request_id)
            await result
        finally:
            del self._changes[request_id]

    def _tick(self) -> None:
        self.feed_unless_stopping(self._member.tick)

    def run(self) -> None:
        """Run the member's pending work, without passing an event to it."""
        self.driver.run(self._time.see())

    def _after_steps(self) -> bool:
        """Truncate an in-memory log, and submit the pending requests to an external log.

        The driver calls this when it has no work left. Return True if it may have new work now.
        """
        has_compacted = self._storage is None and self.snapshots.compact_memory()
        has_submitted = self.external is not None and self.external.pump()
        return has_submitted or has_compacted

    # Events from the disk

    def _on_durable(self, seq: int, writes: int) -> None:
        """Handle a sync of ``writes`` writes, the last of which has sequence number ``seq``."""
        if self.health.failure is not None:
            return  # All pending requests were already rejected when the node failed.
        self.writes_under_way -= writes
        self.feed(self._member.persisted, seq)

    def on_disk_space(self, has_space: bool) -> None:
        """Accept or reject writes according to the disk space, unless a log file was lost."""
        if has_space == self.health.is_writable or self.health.file_loss:
            return

        if has_space:
            log.warning("Disk space is available again. Accepting writes.")
        else:
            log.warning("The disk is full or read-only. Rejecting writes until it has space.")
        self.set_writable(is_writable=has_space)

    def set_writable(self, *, is_writable: bool) -> None:
        self.health.is_writable = is_writable
        self._member.set_disk_space(is_writable)
        self._sink.changed()
        self.run()

    # The driver's Environment interface: I/O

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        if self.peers is not None:
            self.peers.send(messages)
            self._trace.sent(messages, self.driver.status)

    def write(self, write: Write) -> None:
        """Submit a write to the disk thread, or acknowledge it immediately if there is no disk."""
        if write.entries and self.driver.status.role == "leader":
            self._trace.proposed(write.entries[-1].index, self.driver.status)
        if self.disk is None:
            self._member.persisted(self._time.now, write.seq)
        else:
            self.writes_under_way += 1
            self.disk.submit(write)

    def note_applied(self, index: int) -> None:
        # The local engine treats every entry on its disk as committed, so it needs no record.
        if self.disk is not None and self.driver.status.epoch.engine != "local":
            self.disk.note_applied(index)

    def send_snapshot(self, nid: int, index: int) -> None:
        if self.peers is None:
            self._member.snapshot_sent(self._time.now, nid, index, ok=False)
        else:
            self.peers.send_snapshot(nid, index)

    def load(self, snap: SnapshotMeta) -> None:
        self._loading = self._loop.create_task(self._load(snap))

    async def _load(self, snap: SnapshotMeta) -> None:
        try:
            catalog = await self.snapshots.load(snap)
        except Exception as error:  # noqa: BLE001 - the node cannot run without its state
            self.fail(error)
            return
        self._sink.restored(catalog)
        self.feed(self.driver.loaded, catalog.revision)

    # The driver's Environment interface: changes of state

    def before_status_change(self, status: MemberStatus) -> None:
        """Handle a change of role, leader or epoch, before any further entries are applied."""
        if self._external_logs is not None:
            self._external_logs.moved(status)
        self._trace.moved(status)

        # The driver still has the previous status.
        _log_status_change(self.driver.status, status, is_external=self.external is not None)

        self._on_status(status)

    def after_status_change(self, status: MemberStatus) -> None:  # noqa: ARG002
        """Tell the listeners and the node that the role, the leader or the members have changed."""
        for callback in self.on_change:
            callback()
        self._sink.changed()

    def retired(self) -> None:
        log.warning(
            "This node is no longer a cluster member and is not needed. It is safe to stop it."
        )

    def settled(self) -> None:
        """Handle the end of a driver run.

        This lets the node append its next batch, resets the timer, and starts a snapshot if one is
        due.
        """
        if self._trace.traced_write is not None:
            self._trace.progressed(self._trace.traced_write, self._member.status)
        self._sink.settled()
        self._alarm.set(self._member.deadline)
        self.snapshot_if_due()
        # The node is awake anyway, so run the periodic work that is due soon.
        self._wakeups.share(self._loop)

    def snapshot_if_due(self) -> None:
        """Start a snapshot if one is due, unless another is being loaded or received."""
        if not self.snapshots.is_due:
            return
        if self.driver.is_loading or self.is_stopping:
            return

        peers = self.peers
        is_receiving_snapshot = peers is not None and peers.is_receiving_snapshot
        if not is_receiving_snapshot:
            self.snapshots.begin()

    # The driver's Environment interface: results and failures

    def change_completed(self, done: Done) -> None:
        """Pass on the result of an epoch change, unless its caller has stopped waiting."""
        result = self._changes.get(done.request_id)
        if result is None or result.done():
            return

        if done.what == "committed":
            result.set_result(None)
        else:
            result.set_exception(self.health.refusal(is_in_doubt=done.what == "unknown"))

    def not_committed(self, done: Done) -> None:
        """Report to the node that a batch was rejected or has an unknown outcome."""
        is_in_doubt = done.what == "unknown"
        # The hint is the node to retry on, or 0 if none is known.
        is_led_elsewhere = done.hint not in (0, self._me)
        error = done.why or self.health.refusal(
            is_in_doubt=is_in_doubt, is_led_elsewhere=is_led_elsewhere
        )
        self._sink.write_failed(done.request_id, error, is_certain=not is_in_doubt)

    def read_failed(self, request_id: int) -> None:
        error = self.health.refusal()
        if self.health.failure is None and self.external is not None:
            error = Unavailable(
                "The read was not confirmed by a majority of etcd members. Retry in a moment."
            )
        self._sink.read_failed(request_id, error)

    def not_applied(self, error: Exception) -> None:
        """Stop the node after a committed entry could not be applied.

        Skipping the entry would make this node's state differ from the state on the other nodes.
        """
        try:
            if self.disk is not None:
                # An entry can be committed by the other members before it is on this node's disk.
                # Finish the queued writes, because a recovery needs those entries.
                self.disk.block_until_written()
            if isinstance(error, FailedEntry) and self.on_failed_entry is not None:
                self.on_failed_entry(error)
        finally:
            self.fail(unapplied(self.driver.applied, error))

    # Stopping

    def fail(self, error: BaseException) -> None:
        """Stop the node permanently after an unrecoverable error, such as a failed fsync."""
        if self.health.failure is None:
            self.health.failure = error
            self.is_stopping = True
            self.driver.is_over = True
            cause = error.__cause__ if isinstance(error, FailedEntry) else None
            log.critical("Stopping this node after a fatal error: %s", error, exc_info=cause)
            self._sink.ended(self.health.refusal())
            self._on_fatal(error)

    async def stop(self) -> None:
        """Finish the disk writes in flight, and close the log."""
        self.is_stopping = True
        self._alarm.stop()
        await self.snapshots.close()
        if self._loading is not None:
            await cancel_all([self._loading])

        for result in self._changes.values():
            if not result.done():
                result.set_exception(Unavailable("This node is shutting down. Try another node."))

        if self.disk is not None:
            await self.disk.stop()
        if self._storage is not None:
            self._storage.close()


def _log_status_change(before: MemberStatus, now: MemberStatus, *, is_external: bool) -> None:
    """Log the start or end of a recovery, and a change of leader, epoch or role."""
    was_recovering = before.role == "recovering"
    is_recovering = now.role == "recovering"
    if is_recovering and not was_recovering:
        log.error("%s", RECOVERING)
    elif was_recovering and not is_recovering:
        log.warning("This node has recovered its lost data from the other members.")

    epoch = now.epoch
    if before.leader != now.leader or before.epoch.number != epoch.number:
        write = log.info
        summary = "all nodes write directly" if is_external else _describe_leader(now)
    elif before.role != now.role:
        write = log.debug
        summary = f"this node's role is {now.role}"
    else:
        return
    write("In epoch %d (%s), round %d, %s.", epoch.number, epoch.engine, now.ballot.round, summary)


def _describe_leader(status: MemberStatus) -> str:
    leader = status.epoch.members.get(status.leader)
    return f"the leader is {leader.name}" if leader else "there is no leader"
