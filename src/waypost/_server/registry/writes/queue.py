"""Batch a node's writes, and append them to the log or forward them to the leader.

New writes collect in an open batch while the previous batch is being written to disk. The open
batch is appended as soon as the disk write finishes.

When many clients connect at once, each one writes to attach its session. The queue gathers these
writes for a moment, so that they share log entries.

Pending writes are rerouted when the leader changes. A write that definitely did not reach the log
is retried. A write with an unknown outcome is retried only if it has an origin, which prevents it
from being applied twice.
"""

from collections.abc import Callable
from typing import Final

from waypost._base.protocol.native.commands import Command, Origin, decode_part
from waypost._base.protocol.versioned import require_version
from waypost._base.protocol.versions import NEWEST
from waypost._server.catalog.failed_entry import names_of
from waypost._server.catalog.state import Catalog
from waypost._server.registry.engine import OrderedLog
from waypost._server.registry.writes.cluster_time import ClusterClock
from waypost._server.registry.writes.forwarding import Forwarding, RemoteReceiver, Send
from waypost._server.registry.writes.full_disk import Reserve
from waypost._server.registry.writes.own import OwnWrites
from waypost._server.registry.writes.replica import OutcomeReceiver, Proposal, Replica
from waypost._server.registry.writes.timeouts import SlowLog
from waypost._server.runtime.timers import Timer, Timers
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import FORWARD, FORWARDED, Forward
from waypost.errors import Overloaded, ReadOnly, Rejected, TimedOut, Unavailable, WaypostError

# The longest time for which the writes that attach sessions are gathered into one batch. Connecting
# clients arrive one TLS handshake apart, which is too far apart to share a disk sync. Each would
# thus get its own log entry, which costs every node about as much as the handshake. In this time,
# up to 25 clients arrive and share one entry.
GATHER_S: Final = 0.05

# The delay before rejected writes are retried. It avoids a busy loop, and adds little latency.
RETRY_S: Final = 0.005

_NO_LEADER: Final = 0  # The node id that stands for no leader. Nothing is forwarded to it.

# The queue size above which the leader rejects forwarded writes. The value is half of the limit for
# all pending writes, which leaves room for clients that are connected directly to the leader.
FORWARDED_BYTES_MAX: Final = 32 << 20


class WriteQueue:
    """The pending writes of one node.

    ``offer`` queues a write, and ``flush`` passes it on. The route depends on the node's role:

    - The leader collects writes in the open batch of its ``Replica``, and appends them to the log.
    - A follower collects writes in ``forwarding``, and sends them to the leader. They arrive there
      through ``on_peer_frame``, and are offered again with a ``RemoteReceiver``.
    - If etcd stores the log, there is no leader, and every node appends its own writes.

    In every role, ``forwarding`` also holds the writes that wait for a retry. ``_reroute`` then
    either leaves them there to be sent, or moves them back to the open batch.
    """

    def __init__(
        self,
        replica: Replica,
        clock: Callable[[], int],
        wall_ms: Callable[[], int],
        timers: Timers,
        send: Send,
    ) -> None:
        self.forwarding = Forwarding(send, clock)
        self.own = OwnWrites(self.offer)

        # The error that all further writes fail with, or None while the node accepts writes.
        self.failure: WaypostError | None = None

        # The remaining space of the log while the disk is full, and None otherwise.
        self.reserve: Reserve | None = None

        # The names of the writes that the option --shut-out refuses (see `names_of`).
        self.shut_out: tuple[str, ...] = ()

        # Whether this node appends to the log itself, as the leader or because etcd is used.
        self.can_append = False

        # The leader's node id. There is no leader during an election, and never with etcd.
        self.leader_nid = _NO_LEADER

        self._replica = replica
        self._clock = clock
        self._wall_ms = wall_ms

        # The replicated log, or None until the first call of `on_log_changed`.
        self._log: OrderedLog | None = None

        self.cluster_clock = ClusterClock(wall_ms)

        self._is_flush_due = False  # Whether a call of `flush` is already scheduled.
        self._is_retry_due = False  # Whether a call of `_retry` is already scheduled.

        # Whether gathering begins after the next flush that empties the queue.
        self._has_several_clients = False

        # Whether flushes are postponed so that more sessions can join the open batch.
        self._is_gathering = False

        self._gathering_timer: Timer | None = None
        self._latest_session = ""
        # True while `gather` runs its callback, whose writes need no immediate flush.
        self._may_offers_wait = False

        self._timers = timers
        self.slow_log = SlowLog(clock())

    @property
    def catalog(self) -> Catalog:
        return self._replica.catalog

    def waiting(self) -> tuple[int, int]:
        """Return the number of pending commands and their total size in bytes."""
        replica = self._replica
        forwarding = self.forwarding
        return (
            replica.waiting_commands + forwarding.waiting_commands,
            replica.waiting_bytes + forwarding.waiting_bytes,
        )

    # Accepting writes

    def offer(
        self,
        part: bytes,
        receiver: OutcomeReceiver,
        request_id: int,
        origin: Origin | None = None,
        protocol: str = "",
        decoded: list[Command] | None = None,
    ) -> None:
        """Queue a write and report its outcome to ``receiver``.

        ``part`` is the result of ``encode_part``. If the commands came from a MessagePack decoder,
        pass them as ``decoded`` to save time.

        Raises:
            msgspec.DecodeError: The write is malformed, and would stop every node that applied it.
        """
        # The leader must apply exactly the values that the other nodes decode. For example, the
        # decoder converts an integer weight to a float.
        commands = decoded or decode_part(part)

        if self.failure is not None:
            receiver.failed(request_id, self.failure)
            return
        # Forwarded writes are exempt, because refusing one would fail its whole batch. The node
        # that received such a write from its client has already applied its own --shut-out.
        if (
            self.shut_out
            and not isinstance(receiver, RemoteReceiver)
            and self.is_shut_out(commands)
        ):
            why = "The node refuses this write because of --shut-out. Ask the registry's operator."
            receiver.failed(request_id, ReadOnly(why))  # Clients retry this without a failover.
            return
        version = self._replica.catalog.version
        # Forwarded writes are exempt again. An older follower may forward a field that it does not
        # know, but the catalog then ignores that field on every node.
        if version < NEWEST and not isinstance(receiver, RemoteReceiver):
            try:
                require_version(commands, version)
            except Rejected as error:
                receiver.failed(request_id, error)
                return

        if self.can_append:
            self._replica.offer(part, commands, receiver, request_id, origin, protocol)
        else:
            self.forwarding.offer(part, commands, receiver, request_id, origin, protocol)

        if not self._may_offers_wait:
            self._is_gathering = False  # An ordinary write ends the delay for all writes.
            if not self._is_flush_due:
                self.flush_soon()

    def is_shut_out(self, commands: list[Command]) -> bool:
        return not names_of(commands).isdisjoint(self.shut_out)

    def gather(self, session: str, submit: Callable[[], None]) -> None:
        """Queue a write of a connecting client, which may wait for those of other such clients.

        ``submit`` is a callback that passes the write to ``offer``. Normally, the write is flushed
        at once. If it arrives while the write of another client is pending, more are likely to
        follow. In that case, once a flush has emptied the queue, the queue stops flushing for
        ``GATHER_S``, or until any other kind of write arrives.
        """
        pending_commands, _ = self.waiting()
        if pending_commands and session != self._latest_session:
            self._has_several_clients = True
        self._latest_session = session

        previous = self._may_offers_wait
        self._may_offers_wait = True
        try:
            submit()
        finally:
            self._may_offers_wait = previous
        self.flush_soon()  # This does nothing while the queue is gathering.

    def _start_gathering(self) -> None:
        if self._gathering_timer is not None:
            self._gathering_timer.cancel()

        self._is_gathering = True
        self._has_several_clients = False
        self._gathering_timer = self._timers.call_later(GATHER_S, self._end_gathering)

    def _end_gathering(self) -> None:
        self._is_gathering = False
        self.flush_soon()

    # Passing the writes on

    def flush_soon(self) -> None:
        """Schedule a flush for the end of this event loop iteration, if any writes are queued."""
        log = self._log
        if self._is_flush_due or self._is_gathering or log is None:
            return

        if self.can_append:
            is_due = self._replica.has_open_batch and not log.is_busy
        else:
            is_due = self.forwarding.has_open
        if is_due:
            self._is_flush_due = True
            self._timers.call_soon(self.flush)

    def flush(self) -> None:
        """Append or forward the queued writes, if possible."""
        self._is_flush_due = False
        log = self._log
        if log is None:
            return

        if self.can_append and self.reserve is not None and not log.is_busy:
            # The disk is full. Fail the writes that may not use the log's reserved space, which
            # may leave the open batch empty.
            self.reserve.ration_open_batch(self._replica)

        if not self.can_append:
            self.forwarding.flush(self.leader_nid)
        elif self._replica.has_open_batch and not log.is_busy:
            # Each entry carries the cluster time, which all nodes use when they apply it.
            stamp_ms = self.cluster_clock.stamp(self._replica.catalog, self._clock())
            batch_id, payload = self._replica.seal(stamp_ms, self._wall_ms())
            log.append(payload, batch_id)

        if self._has_several_clients:
            has_queued_writes = self._replica.has_open_batch or self.forwarding.has_open
            if not has_queued_writes:
                self._start_gathering()

    def cluster_ms(self, now_ns: int) -> int:
        """Return the current cluster time in milliseconds.

        The result is never earlier than the latest timestamp that this node has applied.
        """
        return self.cluster_clock.read(self._replica.catalog, now_ns)

    # Leader changes, timeouts and retries

    def on_log_changed(self, log: OrderedLog) -> bool:
        """Reroute pending writes after a leader change. Return True if this node became leader."""
        could_append = self.can_append
        previous_leader = self.leader_nid
        leader = log.leader_nid

        self._log = log
        self._reroute(log)

        if not self.can_append or leader == _NO_LEADER:
            return False  # This node is a follower, or etcd is used.
        return not could_append or leader != previous_leader

    def _reroute(self, log: OrderedLog) -> None:
        """Adopt the log's leader, and move the pending writes to where they now belong.

        They belong in the open batch if this node can append, and otherwise in ``forwarding``.
        """
        has_stepped_down = self.can_append and not log.can_append
        self.can_append = log.can_append
        leader = log.leader_nid

        if has_stepped_down and self._replica.has_open_batch:
            self.forwarding.put_back(self._replica.take_open())

        uses_etcd = self.can_append and leader == _NO_LEADER
        if uses_etcd:
            # After a switch to etcd, the former leader is still running and will respond to the
            # writes that were sent to it. Do not retry those writes, and move only the unsent ones.
            self.leader_nid = _NO_LEADER
            if self.forwarding.has_waiting:
                self._add_to_open_batch(self.forwarding.take_unsent())
        else:
            if leader != self.leader_nid:
                self.leader_nid = leader
                self.forwarding.leader_lost(new_leader=leader)
            if self.can_append and self.forwarding.has_waiting:
                self._add_to_open_batch(self.forwarding.take_unsent_and_retryable())

        self.flush_soon()

    def _add_to_open_batch(self, writes: Proposal) -> None:
        for item in writes.items:
            self._replica.offer(*item)

    def on_entries_applied(self) -> None:
        """Complete the forwarded writes that this node has applied, and schedule the next batch."""
        self.forwarding.applied(self._replica.catalog.revision)
        if not self._is_flush_due:
            self.flush_soon()

    def tick(self, now_ns: int) -> int:
        """Time out the forwarded writes that have waited too long.

        Return the nanoseconds by which slow disks have extended the timeouts since the last tick.
        """
        is_committing = self._log is not None and self._log.is_committing
        revision = self._replica.catalog.revision
        extension_ns = self.slow_log.tick(now_ns, revision, is_committing=is_committing)
        self.forwarding.extend(extension_ns)
        forward_to = _NO_LEADER if self.can_append else self.leader_nid
        self.forwarding.tick(now_ns, forward_to)
        return extension_ns

    def on_batch_refused(self, batch_id: int, error: WaypostError, *, is_certain: bool) -> None:
        """Retry or fail a batch that the log failed to commit.

        If ``is_certain`` is false, the outcome is unknown and the batch may still be applied.
        """
        if is_certain and self.reserve is not None:
            self.reserve.refund()

        # Only a temporary lack of a working log is worth a retry. The test is for the exact type,
        # because a subclass names a more specific cause, such as a full disk.
        was_unavailable = is_certain and type(error) is Unavailable
        has_timed_out = not is_certain and type(error) is TimedOut

        if self.failure is None and (was_unavailable or has_timed_out):
            self._retry_later(self._replica.take_sealed(batch_id), error, is_certain=is_certain)
        else:
            self._replica.refused(batch_id, error)

    def _retry_later(self, proposal: Proposal, error: WaypostError, *, is_certain: bool) -> None:
        """Keep the writes that are safe to retry in ``forwarding``, and fail the others."""
        repeatable = Proposal()
        for item in proposal.items:
            _part, _commands, receiver, request_id, origin, _protocol = item
            is_safe_to_retry = is_certain or origin is not None
            # A forwarded write is returned to its follower, which decides about the retry.
            if isinstance(receiver, RemoteReceiver) or not is_safe_to_retry:
                receiver.failed(request_id, error)
            else:
                repeatable.items.append(item)

        if repeatable.items:
            self.forwarding.put_back(repeatable)
            self._schedule_retry()

    def _schedule_retry(self) -> None:
        # Use one timer for all rejected batches. With a timer per batch, each timer would
        # resend all pending writes, and their rejections would start even more timers.
        if not self._is_retry_due:
            self._is_retry_due = True
            self._timers.call_later(RETRY_S, self._retry)

    def _retry(self) -> None:
        """Send the writes in ``forwarding`` to the leader, or append them if this node can."""
        self._is_retry_due = False
        if self._log is not None and self.failure is None:
            self._reroute(self._log)

    def refuse_all(self, error: WaypostError) -> None:
        """Fail all pending and future writes."""
        self.failure = error
        self._replica.refuse_all(error)
        self.forwarding.refuse_all(error)

    # Frames from peers

    def on_peer_frame(self, src: int, kind: int, body: bytes) -> None:
        """Handle a peer frame that contains forwarded writes or their outcomes."""
        forwarding = self.forwarding
        replica = self._replica
        if kind == FORWARD:
            self._take_forward(src, peer_frames.decode_forward(body))
        elif kind == FORWARDED:
            revision = replica.catalog.revision
            forwarding.forwarded(peer_frames.decode_forwarded(body), revision)
        else:
            forwarding.forward_failed(peer_frames.decode_forward_failed(body))
            self._schedule_retry()

    def _take_forward(self, src: int, message: Forward) -> None:
        """Add a follower's writes to the open batch, or reject them."""
        receiver = RemoteReceiver(self.forwarding.send, src, message.request_id, len(message.parts))
        waiting_bytes = self._replica.waiting_bytes

        # ``failed`` rejects the whole batch, and ignores its first argument.
        if self._log is None or not self._log.can_append:
            receiver.failed(0, Unavailable("This node is not the leader."))
            return
        if waiting_bytes > FORWARDED_BYTES_MAX:
            why = (
                f"The leader has {waiting_bytes >> 10} KiB of pending writes. Try again in a "
                "moment."
            )
            receiver.failed(0, Overloaded(why))
            return

        # The follower sends an empty list if no write has an origin, or none has a protocol.
        origins = message.origins or [None] * len(message.parts)
        protocols = message.protocols or [""] * len(message.parts)
        writes = list(zip(message.parts, origins, protocols, strict=True))
        for number, (part, origin, protocol) in enumerate(writes):
            self.offer(part, receiver, number, origin, protocol)
