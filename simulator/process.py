"""One process of a simulated node, from startup to exit.

The production ``Driver`` runs the production ``Member``, as in a real node. This module provides
the driver's environment and the state machine. All output goes through ``ProcessEnvironment``, and
the oracle checks each step before it is executed.

All times come from the machine's local clock. No state in this module survives a restart.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from simulator.clocks import VirtualTimers
from simulator.connections import SimulatedConnections
from simulator.marks import Marks
from simulator.network_messages import Reply, Request
from simulator.oracle import Oracle
from simulator.plan import MS
from simulator.request_check import ProcessHistory
from simulator.request_handling import Requests
from waypost._base.protocol.native.commands import decode_batch
from waypost._consensus.core.contract import (
    Boot,
    Done,
    Index,
    Nid,
    Ns,
    RequestId,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Peer
from waypost._consensus.core.settings import Settings
from waypost._consensus.driver import Driver
from waypost._consensus.epochs.member import MakeCore, Member, MemberStatus, Step
from waypost._consensus.epochs.peer_messages import InEpoch, PeerMessage
from waypost._server.catalog.snapshot_format import dump
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.registry.freshness import LinearizableReads
from waypost._server.registry.reads.watches import Watches
from waypost._server.registry.sessions.liveness import Liveness
from waypost._server.registry.writes.errors import refusal
from waypost._server.registry.writes.queue import WriteQueue
from waypost._server.registry.writes.replica import Replica

DIGEST_EVERY = 16
"""States are compared after this many entries, because dumping the catalog each time is slow."""
CUT_OFF: Ns = 1000 * MS
"""A node counts as partitioned after this long without a quorum, which is several elections."""
CHANGES: RequestId = -(1 << 60)
"""Request ids from this value downward are epoch changes, not reads."""
_encoder = msgspec.msgpack.Encoder()


class ProcessEnvironment(Protocol):
    """The services that a machine provides to its process."""

    def send(self, target: Nid, message: PeerMessage) -> None:
        """Send a message to another node."""
        ...

    def send_snapshot(self, target: Nid, index: Index) -> None:
        """Send the newest snapshot to another node."""
        ...

    def send_frame(self, target: Nid, kind: int, body: bytes) -> bool:
        """Send a frame to another node. Return False if there is no connection."""
        ...

    def call_later(self, delay: Ns, callback: Callable[[Ns], None]) -> None:
        """Call a function after a delay, unless the process has exited by then."""
        ...

    @property
    def is_writing(self) -> bool:
        """True if the disk has pending writes."""
        ...

    def submit(self, write: Write) -> None:
        """Submit a write to the disk."""
        ...

    def note_applied(self, index: Index) -> None:
        """Store the applied index with a later sync."""
        ...

    def reply(self, reply: Reply) -> None:
        """Send a response to a client."""
        ...

    def load(self, index: Index) -> None:
        """Start loading a snapshot, and call ``loaded`` when done."""
        ...

    def take_snapshot(self, snap: SnapshotMeta, data: bytes) -> None:
        """Start writing a snapshot, and call ``snapshot_saved`` once it is durable."""
        ...

    def simulation_time(self) -> Ns:
        """Return the simulation time, which only the oracle may use."""
        ...

    def observe(self, status: MemberStatus) -> None:
        """Report a change of role, leader or epoch."""
        ...


class WatchedMember(Member):
    """A member that passes each step to the oracle before returning it to the driver."""

    watch: Callable[[Step], None]

    def ready(self) -> Step | None:
        """Return the next step."""
        step = super().ready()
        if step is not None:
            self.watch(step)
        return step


class Process:
    """A node process, with its member, driver, replica and pending client requests."""

    def __init__(
        self,
        nid: Nid,
        name: str,
        environment: ProcessEnvironment,
        oracle: Oracle,
        marks: Marks,
        *,
        boot: Boot,
        history: ProcessHistory,
        catalog: Catalog,
        now: Ns,
        lineage: int,
        make_core: MakeCore,
        random: Callable[[], float],
        settings: Settings,
        snapshot_every: int,
    ) -> None:
        self.nid = nid
        self.history = history
        self.is_retired = False
        self._environment = environment
        self._oracle = oracle
        self._marks = marks
        self._replica = Replica(catalog)
        self.watches = Watches(catalog)
        self.is_publishing = False
        """True while one entry's changes are being sent to watchers, without coalescing."""
        self.name = name
        self.now = now
        """The time on the machine's clock."""
        self._timers = VirtualTimers(lambda: self.now, self._call_later)
        self.writes = WriteQueue(
            self._replica, lambda: self.now, lambda: 0, self._timers, environment.send_frame
        )
        self._last_contact: dict[str, Ns] = {}
        self._fresh: Ns = 0
        liveness = Liveness(
            name,
            self.writes,
            self.now_ns,
            is_cut_off=lambda: self.is_cut_off,
            age_ms=lambda: max(0, self.now - self.member.status.fresh) // 1_000_000,
            last_contact_ns=self.last_contact_ns,
            move_clients=self.move_clients,
        )
        self._connections = SimulatedConnections(
            name, liveness, self._replica, self.now_ns, random, marks
        )
        self._connections.liveness.reconcile(now)
        self._has_space = True
        self._snapshot_at = boot.snap.index
        self._snapshot_every = snapshot_every
        self._is_snapshotting = False
        self.is_receiving_snapshot = False
        """True while a snapshot from another node is being written to disk."""
        self._last_change = CHANGES
        self.rounds = LinearizableReads(self.barrier, self._timers)
        self._pending_reads: dict[
            RequestId, Index
        ] = {}  # The commit index at the start of each pending read.
        self.requests = Requests(self, oracle, marks, environment.reply)
        self.member = WatchedMember(
            nid,
            boot,
            lineage=lineage,
            applied=boot.snap.index,
            now=now,
            make_core=make_core,
            random=random,
            settings=settings,
        )
        self.member.watch = self._watch
        self.driver = Driver(self.member, self, self, applied=boot.snap.index, pump=_no_extra_work)

    @property
    def catalog(self) -> Catalog:
        """The replica's catalog."""
        return self._replica.catalog

    @property
    def applied(self) -> Index:
        """The index of the last applied entry."""
        return self.driver.applied

    @property
    def is_taking_snapshot(self) -> bool:
        """True while a snapshot is being written or loaded."""
        return self._is_snapshotting or self.is_receiving_snapshot or self.driver.is_loading

    # Input

    def at(self, now: Ns) -> Member:
        """Set the time and return the member. The caller must call ``run`` after its input."""
        self.now = now
        return self.member

    def tick(self, now: Ns) -> None:
        """Handle the member's timer if it is due."""
        if now >= self.member.deadline:
            self.at(now).tick(now)

    def do_regular_work(self, now: Ns) -> None:
        """Run the node's periodic work."""
        self.now = now
        self._connections.tick()
        self.writes.tick(now)

    def set_disk_space(self, ok: bool) -> None:
        """Report whether the disk has free space."""
        self._has_space = ok
        self.member.set_disk_space(ok)

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        """Handle the exit of a peer, which may have lost the last messages sent to it."""
        self.now = now
        self.member.peer_ended(now, nid)
        if nid == self.leader_nid:
            self.writes.forwarding.leader_lost()

    def receive(self, now: Ns, src: Nid, name: str, message: PeerMessage) -> None:
        """Handle a log replication message from a peer."""
        self.now = self._last_contact[name] = now
        self.member.receive(now, src, message)

    def take(self, now: Ns, src: Nid, kind: int, body: bytes) -> None:
        """Handle a write-forwarding frame from a peer."""
        self.now = now
        self.writes.on_peer_frame(src, kind, body)

    def request(self, now: Ns, request: Request) -> None:
        """Handle a client's request."""
        self.now = now
        self.requests.take(request)

    def change(self, now: Ns, engine: str, members: dict[Nid, Peer], first_leader: Nid) -> None:
        """Propose an epoch change for the operator. Errors of ``Member.change`` propagate."""
        self.now = now
        self._last_change -= 1
        request_id = self._last_change
        self.member.change(now, engine, members, first_leader, {}, request_id)
        self._oracle.requests.on_request(self.history, request_id)

    def snapshot_saved(self, now: Ns, compact_to: SnapshotMeta) -> None:
        """Compact the log up to ``compact_to`` after a snapshot has become durable."""
        self.now = now
        self._is_snapshotting = False
        self.member.compact(compact_to)

    def run(self) -> None:
        """Run all pending steps and callbacks."""
        self.driver.run(self.now)
        self._timers.run()

    def _watch(self, step: Step) -> None:
        """Let the oracle check a step of the member."""
        oracle, history = self._oracle, self.history
        if step.restore is not None:
            oracle.check_snapshot(self.nid, step.restore)
            history.handed = step.restore.index
        for done in step.done:
            oracle.requests.on_response(history, done)
        if step.entries:
            status, now = self.member.status, self._environment.simulation_time()
            for entry in step.entries:
                oracle.check_delivery(now, history, entry, status.ballot)
            oracle.check_commit_index(history, status.commit)
        for request_id, index in step.reads:
            oracle.requests.on_read_confirmed(
                history, request_id, index, self._pending_reads.pop(request_id)
            )
        for request_id in step.reads_failed:
            del self._pending_reads[request_id]
            oracle.requests.on_read_failed(history, request_id)

    # The driver's environment

    def send(self, messages: tuple[tuple[Nid, PeerMessage], ...]) -> None:
        """Send messages to other nodes."""
        for target, message in messages:
            if type(message) is InEpoch:
                self._oracle.check_message(self.nid, message.message)
            self._environment.send(target, message)

    def write(self, write: Write) -> None:
        """Submit a write to the disk."""
        self._environment.submit(write)

    def note_applied(self, index: Index) -> None:
        """Store the applied index with a later sync."""
        self._environment.note_applied(index)

    def send_snapshot(self, nid: Nid, index: Index) -> None:
        """Send the newest snapshot."""
        self._environment.send_snapshot(nid, index)

    def load(self, snap: SnapshotMeta) -> None:
        """Start loading a snapshot."""
        self._environment.load(snap.index)

    def loaded(self, now: Ns, catalog: Catalog) -> None:
        """Switch to a catalog loaded from a snapshot."""
        self.now = now
        self._marks.hit("snapshot installed")
        self._replica.catalog = catalog
        self.watches.replace(catalog)
        self._connections.liveness.reconcile(now)
        self._snapshot_at = self.history.applied = self.driver.loading
        self.driver.loaded(now, catalog.revision)

    def before_status_change(self, status: MemberStatus) -> None:
        """Check a change of role, leader or epoch with the oracle, and report it."""
        if status.role == "leader":
            self._oracle.check_leader(self.nid, status.ballot)
        if status.epoch.number:
            self._oracle.check_epoch(self.nid, status.epoch)
        self._oracle.check_commit_index(self.history, status.commit)
        self._environment.observe(status)

    def after_status_change(self, status: MemberStatus) -> None:  # noqa: ARG002
        """Forward the waiting writes to the new leader."""
        if self.writes.on_log_changed(self):
            self._connections.liveness.on_elected(self.now)

    def change_completed(self, done: Done) -> None:
        """Count the result of an epoch change. The operator retries if necessary."""
        self._marks.hit(f"change {done.what}")

    def not_committed(self, done: Done) -> None:
        """Fail the writes of a batch that was not committed."""
        self._marks.hit(f"proposal {done.what}")
        is_in_doubt = done.what == "unknown"
        error = refusal(None, is_writable=self._has_space, is_in_doubt=is_in_doubt)
        self.writes.on_batch_refused(done.request_id, error, is_certain=not is_in_doubt)

    def read_failed(self, request_id: RequestId) -> None:
        """Fail the reads that could not be confirmed."""
        self.rounds.refused(
            request_id, refusal(None, is_writable=self._has_space, is_in_doubt=False)
        )

    def not_applied(self, error: Exception) -> None:
        """Abort the run, because an entry could not be applied."""
        raise error

    def retired(self) -> None:
        """Mark the process as retired, so that the machine stops it."""
        self.is_retired = True

    def settled(self) -> None:
        """Run the follow-up work after all pending steps."""
        self.writes.on_entries_applied()
        self.requests.serve_parked()
        self._maybe_snapshot()

    def _call_later(self, delay: Ns, callback: Callable[[], None]) -> None:
        def do(now: Ns) -> None:
            self.now = now
            callback()

        self._environment.call_later(delay, do)

    # The interface that Liveness uses

    def now_ns(self) -> Ns:
        """Return the current local time."""
        return self.now

    @property
    def is_cut_off(self) -> bool:
        """True if this node has had no recent contact with a quorum."""
        self._fresh = max(self._fresh, self.member.status.fresh)
        return self.now - self._fresh > CUT_OFF

    def last_contact_ns(self, name: str) -> Ns:
        """Return the time of the last message from node ``name``."""
        return self._last_contact.get(name, 0)

    def move_clients(self) -> None:
        """Only count the event, because simulated clients fail over on their own."""
        self._marks.hit("clients redirected")

    # The log interface that WriteQueue uses

    @property
    def is_busy(self) -> bool:
        """True if the disk has pending writes."""
        return self._environment.is_writing

    @property
    def is_committing(self) -> bool:
        """True while entries are waiting for a disk on any member."""
        status = self.member.status
        return self.is_busy or (status.leader != 0 and status.last > status.commit)

    @property
    def can_append(self) -> bool:
        """True if this node is the leader."""
        return self.driver.status.role == "leader"

    @property
    def leader_nid(self) -> Nid:
        """The leader's node id, or 0 if unknown."""
        return self.driver.status.leader

    def append(self, payload: bytes, request_id: RequestId) -> None:
        """Propose an entry."""
        self._oracle.requests.on_request(self.history, request_id, payload)
        self.member.append(self.now, payload, request_id)
        self.driver.run(self.now)

    def barrier(self, request_id: RequestId) -> None:
        """Request a read index."""
        self._oracle.requests.on_request(self.history, request_id)
        self._pending_reads[request_id] = self._oracle.commit
        self.member.read(self.now, request_id)
        self.driver.run(self.now)

    # The state machine

    def committed(self, index: Index, payload: bytes | memoryview, request_id: RequestId) -> None:
        """Apply a committed batch, notify watchers, and check its effects with the oracle."""
        oracle, replica = self._oracle, self._replica
        oracle.check_batch(self.history, index, payload)
        applied = replica.committed(index, payload, request_id)
        self.is_publishing = True
        self.watches.publish(applied.entry)
        self.is_publishing = False
        self._connections.applied(applied)
        if oracle.effects.record_outcomes(self.nid, index, _effect_of(applied)):
            oracle.effects.record_writes(decode_batch(payload).origins, applied, index)
        if index % DIGEST_EVERY == 0:
            oracle.effects.state(self.nid, index, b"".join(dump(replica.catalog)))

    def caught_up(self, request_id: RequestId) -> None:
        """Complete the linearizable reads that share this request id."""
        self.rounds.caught_up(request_id)

    # Snapshots

    def snapshot(self) -> bool:
        """Take a snapshot if there are new durable entries. Return True if one was started."""
        index = self.applied
        if self.is_taking_snapshot or index <= self._snapshot_at:
            return False
        if index > self.member.status.durable:
            self._marks.hit("snapshot waited for a sync")
            return False
        data = b"".join(dump(self.catalog))
        self._oracle.effects.state(self.nid, index, data)
        snap, _ = self.driver.capture()
        self._oracle.check_snapshot(self.nid, snap)
        self._is_snapshotting = True
        self._snapshot_at = index
        self._environment.take_snapshot(snap, data)
        return True

    def _maybe_snapshot(self) -> None:
        if self.applied - self._snapshot_at >= self._snapshot_every:
            self.snapshot()


def _no_extra_work() -> bool:
    """Return False, because the simulator has no extra work between steps."""
    return False


def _effect_of(applied: Applied) -> bytes:
    """Encode all externally visible effects of an entry."""
    return _encoder.encode((applied.outcomes, applied.entry))
