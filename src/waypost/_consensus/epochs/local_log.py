"""This node's copy of the log, the epochs that it knows, and the delivery of committed entries.

A node always keeps its entries in exactly one place, either a core or a learner log. ``Handover``
decides when to switch between them.

Each disk write, message and committed entry is queued in a ``Step``. An entry passes three indexes:

1. ``commit``: The cluster has agreed on the entry.
2. ``delivered``: The entry is in a step for the driver.
3. ``applied``: The driver has applied the entry to the state machine.

An epoch never delivers entries that follow its first committed Seal.
"""

from collections.abc import Callable, Sequence

import msgspec

from waypost._consensus.core.contract import (
    KIND_SEAL,
    Boot,
    Core,
    Entry,
    Index,
    Nid,
    Ns,
    Ready,
    Seq,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import NO_BALLOT
from waypost._consensus.core.epoch import Epoch, Peer, after, decode_proposed
from waypost._consensus.core.messages import CoreMessage
from waypost._consensus.epochs.learner_log import LearnerLog, LearnerWrites, unreadable
from waypost._consensus.epochs.peer_messages import InEpoch
from waypost._consensus.epochs.pending_requests import OPENING_ENTRY, PendingRequests
from waypost._consensus.epochs.step import Outbox, Step
from waypost.errors import ProtocolViolation

# A function that creates the consensus core for an epoch. The last argument is True if the node may
# become the first leader without an election.
MakeCore = Callable[[Epoch, Boot, bool], Core]


class KnownEpochs:
    """The current and upcoming epochs of one node.

    Both have the same lineage, and ``coming`` is always newer than ``started``. An epoch that is
    released stays released.
    """

    def __init__(self, me: Nid, lineage: int, started: Epoch | None, coming: Epoch | None) -> None:
        """Begin with the epochs recorded on disk. ``coming`` is ignored unless it is newer."""
        self._me = me
        self.lineage = lineage

        # The epoch in which this node participates, as a member or a learner.
        self.started = started

        # The epoch that this node will start after it has fetched all earlier entries, or None.
        self.coming: Epoch | None = None

        self.newest_released = 0  # The number of the newest epoch that is known to be released.
        for epoch in (started, coming):
            if epoch is not None:
                self.validate_lineage(epoch)
        if coming is not None and (started is None or coming.number > started.number):
            self.coming = coming

    @property
    def newest(self) -> Epoch | None:
        return self.coming or self.started

    @property
    def newest_number(self) -> int:
        """The number of the newest known epoch, or 0 if no epoch is known."""
        newest = self.newest
        return newest.number if newest is not None else 0

    @property
    def is_released(self) -> bool:
        return 0 < self.newest_number <= self.newest_released

    @property
    def peers(self) -> dict[Nid, Peer]:
        """The members of the two newest epochs, excluding this node."""
        newest = self.newest
        known = {} if newest is None else {**newest.sources, **newest.members}
        return {nid: known[nid] for nid in sorted(known) if nid != self._me}

    def is_member(self, epoch: Epoch | None) -> bool:
        return epoch is not None and self._me in epoch.members

    def validate_lineage(self, epoch: Epoch) -> None:
        """Raise ``ProtocolViolation`` if ``epoch`` belongs to a different cluster history."""
        if epoch.lineage != self.lineage:
            raise ProtocolViolation(
                f"Epoch {epoch.number} has lineage {epoch.lineage:#x}, but this cluster has "
                f"lineage {self.lineage:#x}. Check the address of the node that sent it."
            )


class Envelopes:
    """Puts a core's outgoing messages into ``InEpoch`` envelopes.

    A member that has not sent a message in the current epoch may not know that epoch yet. Its
    envelopes therefore include the epoch's definition.
    """

    def __init__(self, known: KnownEpochs) -> None:
        self._known = known

        # The members that have sent a message in the current epoch. `LocalLog` updates the set.
        self.active_members: set[Nid] = set()

    def wrap(self, messages: Sequence[tuple[Nid, CoreMessage]]) -> tuple[tuple[Nid, InEpoch], ...]:
        epoch = self._known.started
        lineage = self._known.lineage
        active = self.active_members
        wrapped: list[tuple[Nid, InEpoch]] = []
        for nid, message in messages:
            definition = None if nid in active else epoch
            wrapped.append((nid, InEpoch(lineage, message, definition)))
        return tuple(wrapped)


class LocalLog:
    """Holds the core or the learner log, and turns its output into steps for the driver."""

    def __init__(
        self,
        known: KnownEpochs,
        boot: Boot,
        *,
        applied: Index,
        make_core: MakeCore,
        outbox: Outbox,
        requests: PendingRequests,
    ) -> None:
        """Prepare the log. ``start_core`` or ``load_as_learner`` must be called next."""
        self.known = known
        self._make_core = make_core
        self._outbox = outbox
        self._requests = requests
        self._envelopes = Envelopes(known)
        self._has_space = True  # This is kept so that a new core can be told about a full disk.
        self.now: Ns = 0

        self.snap = boot.snap  # The latest snapshot. The log continues after it.
        self.hard = boot.hard  # The ballots and the commit index as of the latest write.
        self.commit: Index = boot.snap.index
        self.delivered: Index = applied
        self.applied: Index = applied

        # The epoch that a delivered Seal describes, until `Handover` moves the node to it.
        self.epoch_after_seal: Epoch | None = None

        self.core: Core | None = None

        # The offset from a core's write numbers to the driver's. Each core numbers its disk writes
        # from 1.
        self._writes_before_core: Seq = 0

        self.learner_log: LearnerLog | None = None
        self._learner_writes = LearnerWrites(durable=boot.snap.index + len(boot.entries))

    # Status

    @property
    def has_voted(self) -> bool:
        """True if this node has ever promised a ballot, which only voting members do."""
        return self.hard.promised != NO_BALLOT

    @property
    def may_have_voted(self) -> bool:
        """True if this node has been a voting member, or if data loss makes this uncertain."""
        return self.has_voted or self.hard.suspect

    @property
    def is_removed(self) -> bool:
        """True if this node is a former member that the cluster no longer needs."""
        known = self.known
        return (
            known.coming is None
            and known.is_released
            and not known.is_member(known.started)
            and self.has_voted
        )

    @property
    def durable(self) -> Index:
        return self.core.status.durable if self.core is not None else self._learner_writes.durable

    def slice(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last``, inclusive."""
        if self.core is not None:
            return self.core.entries(first, last)
        assert self.learner_log is not None
        return self.learner_log.slice(first, last)

    def snapshot_meta_at(self, index: Index) -> SnapshotMeta:
        if self.core is not None:
            return self.core.snap(index)
        assert self.learner_log is not None
        return self.learner_log.snapshot_meta_at(index)

    # Notifications from the driver

    def set_time(self, now: Ns) -> None:
        assert now >= self.now, f"Time went backward from {self.now} to {now}."
        self.now = now

    def set_disk_space(self, ok: bool, *, has_reserve: bool) -> None:
        """Tell the current core and all later ones whether the disk has free space."""
        self._has_space = ok
        if self.core is not None:
            self.core.set_disk_space(ok, has_reserve=has_reserve)

    def persisted(self, seq: Seq) -> None:
        if self._learner_writes.in_flight:
            self._learner_writes.persisted(seq)
        if self.core is not None and seq > self._writes_before_core:
            self.core.persisted(self.now, seq - self._writes_before_core)

    def compact(self, snap: SnapshotMeta) -> None:
        if snap.index <= self.snap.index:
            return

        if self.core is not None:
            self.core.compact(snap)
        else:
            assert self.learner_log is not None
            self.learner_log.compact(snap)
            self.write(Write(self.next_seq, snap=snap))
        self.snap = snap

    # Running the core

    def start_core(self, epoch: Epoch, boot: Boot, *, may_lead_first: bool) -> None:
        """Create the core of ``epoch``, and tell it the disk space and the applied index."""
        core = self._make_core(epoch, boot, may_lead_first)
        self.core = core
        self.learner_log = None
        self._writes_before_core = self._outbox.seq
        self._envelopes.active_members.clear()

        if not self._has_space:
            core.set_disk_space(False)

        self.commit = max(self.commit, core.status.commit)
        is_snapshot_loaded = self.applied >= boot.snap.index
        if is_snapshot_loaded:
            core.applied(self.now, self.applied)
        self._propose_opening_entry(core)

    def _propose_opening_entry(self, core: Core) -> None:
        """Propose an empty entry if this node is the leader of an epoch that has no entries yet.

        Once that entry is committed, a quorum of the new members is known to have the whole log.
        Removed members can then shut down safely.
        """
        epoch = self.known.started
        status = core.status
        assert epoch is not None
        is_empty = status.last < epoch.first
        is_released = epoch.number <= self.known.newest_released
        if is_empty and not is_released and status.role == "leader":
            core.propose(self.now, b"", OPENING_ENTRY)

    def stop_core(self) -> None:
        """Drain the core's remaining output, then replace the core with a learner log."""
        core = self.core
        if core is None:
            return

        ready = core.ready()
        while ready is not None:
            self._outbox.step(self._process_ready(core, ready))
            ready = core.ready()
        if self.delivered < self.commit:
            self._outbox.step(self._delivery_step())
        self.epoch_after_seal = None  # The node is already leaving its epoch.

        status = core.status
        entries = core.entries(self.snap.index + 1, status.last)
        faulty = unreadable(entries, above=self.delivered)
        self.learner_log = LearnerLog(self.snap, entries, commit=self.delivered, faulty=faulty)

        self.core = None
        self.commit = self.delivered
        self._learner_writes.durable = status.durable
        # The whole log is durable once the core's last write has finished.
        self._learner_writes.started(self._outbox.seq, self.learner_log.last)

    def advance(self) -> None:
        """Queue the core's output and the newly committed entries for the driver."""
        core = self.core
        ready = core.ready() if core is not None else None
        if core is not None and ready is not None:
            self._outbox.step(self._process_ready(core, ready))
        elif self.delivered < self.commit:
            self._outbox.step(self._delivery_step())

    def _process_ready(self, core: Core, ready: Ready) -> Step:
        """Update this object and the pending requests from the core's output.

        Return the ``Step`` that passes this output on to the driver.
        """
        write = ready.write
        if write is not None:
            seq = self._writes_before_core + write.seq
            self._outbox.seq = seq
            if self._writes_before_core:
                write = msgspec.structs.replace(write, seq=seq)
            if write.hard is not None:
                self.hard = write.hard

        if ready.restore is not None:
            self.snap = ready.restore
            self.delivered = max(self.delivered, ready.restore.index)
        self.commit = max(self.commit, ready.commit)
        if ready.status is not None:
            self._outbox.status_is_due = True
            self._propose_opening_entry(core)

        requests = self._requests
        if ready.reads:
            requests.confirmed(ready.reads)
        done = requests.take_results(core, self.now, ready.done) if ready.done else ()
        entries = self._deliver_committed() if self.delivered < self.commit else ()

        # The outbox holds the messages back until the start of the epoch is durable.
        send = self._outbox.pass_gate(self._envelopes.wrap(ready.send)) if ready.send else ()
        reads = requests.take_reads(self.delivered) if requests.has_confirmed else ()
        reads_failed = requests.failed(ready.reads_failed) if ready.reads_failed else ()
        return Step(
            send=send,
            write=write,
            entries=entries,
            done=done,
            reads=reads,
            reads_failed=reads_failed,
            send_snapshot=ready.send_snapshot,
            restore=ready.restore,
        )

    def receive(self, src: Nid, number: int, message: CoreMessage) -> None:
        """Pass a message to the core, unless ``number`` differs from the core's epoch number."""
        epoch = self.known.started
        core = self.core
        if core is None or epoch is None or epoch.number != number or src not in epoch.members:
            return
        self._envelopes.active_members.add(src)
        core.receive(self.now, src, message)

    def snapshot_sent(self, to: Nid, index: Index, *, ok: bool) -> None:
        """Pass the result of a snapshot transfer to the core, if the recipient is a voter."""
        epoch = self.known.started
        core = self.core
        if core is not None and epoch is not None and to in epoch.members:
            core.snapshot_sent(self.now, to, index, ok)

    # Delivering committed entries

    def _delivery_step(self) -> Step:
        """Return a step that delivers the newly committed entries and the reads waiting on them."""
        return Step(
            entries=self._deliver_committed(), reads=self._requests.take_reads(self.delivered)
        )

    def _deliver_committed(self) -> tuple[Entry, ...]:
        """Return the newly committed entries, and mark them as delivered to the driver.

        If the last entry is the Seal that ends the current epoch, also record the next epoch.
        """
        entries = tuple(self.slice(self.delivered + 1, self.commit))
        epoch = self.known.started
        # Look for the Seal. A node that is already catching up to a later epoch skips the search,
        # because it will move directly to that epoch.
        if epoch is not None and self.known.coming is None:
            for entry in entries:
                if entry.kind == KIND_SEAL and entry.ballot.epoch == epoch.number:
                    assert entry.index == self.commit, (
                        f"Commit index {self.commit} is past the Seal at {entry.index}."
                    )
                    proposed = decode_proposed(entry.payload)
                    self.epoch_after_seal = after(epoch, entry.index, entry.ballot, proposed)

        self.delivered = self.commit
        if epoch is not None and self.known.newest_released < epoch.number:
            self.release_if_committed(epoch)
        return entries

    def release_if_committed(self, epoch: Epoch) -> None:
        """Mark ``epoch`` as released if one of its entries has been delivered.

        An epoch that starts at index 1 has no earlier entries, so it is released at once.
        """
        if self.delivered >= epoch.first or epoch.first == 1:
            self.mark_released(epoch.number)

    def mark_released(self, number: int) -> None:
        if number > self.known.newest_released:
            self.known.newest_released = number
            self._outbox.status_is_due = True

    # Changing the learner log

    def load_as_learner(self, boot: Boot, commit: Index) -> None:
        self.learner_log = LearnerLog(boot.snap, boot.entries, commit, boot.faulty)
        self.commit = self.learner_log.commit

    def append_committed(self, entries: Sequence[Entry]) -> None:
        """Add a peer's committed entries to the learner log, then write and deliver them."""
        learner_log = self.learner_log
        assert learner_log is not None
        truncate_from, new_entries = learner_log.take(entries)
        hard = learner_log.with_commit(self.hard)
        self.write(Write(self.next_seq, hard=hard, truncate=truncate_from, entries=new_entries))
        self._deliver_up_to(learner_log.commit)

    def install_snapshot(self, snap: SnapshotMeta) -> None:
        """Continue the learner log from a peer's snapshot, and have the driver load it."""
        learner_log = self.learner_log
        assert learner_log is not None
        truncate_from = learner_log.install(snap)
        self.snap = snap
        self.delivered = snap.index
        hard = learner_log.with_commit(self.hard)
        self.write(Write(self.next_seq, hard=hard, truncate=truncate_from, snap=snap), restore=snap)
        self._deliver_up_to(learner_log.commit)

    def _deliver_up_to(self, commit: Index) -> None:
        self.commit = commit
        if self.delivered < self.commit:
            self._outbox.step(self._delivery_step())

    def write(self, write: Write, restore: SnapshotMeta | None = None) -> None:
        """Queue a disk write on behalf of a node that is not running a consensus core."""
        learner_log = self.learner_log
        assert learner_log is not None
        if write.hard is not None:
            self.hard = write.hard
        self._learner_writes.started(write.seq, learner_log.last)
        self._outbox.write(write, restore)

    @property
    def next_seq(self) -> Seq:
        return self._outbox.seq + 1
