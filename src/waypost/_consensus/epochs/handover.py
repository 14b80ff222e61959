"""Move a node from one epoch to the next.

An *epoch* is a part of the log with fixed members and a fixed consensus protocol. It ends with a
*Seal*, which is a log entry that describes the next epoch. Each member runs a *core*, which is the
epoch's protocol. Any other node is a *learner*, which copies committed entries into a learner log.

A handover has three steps:

1. The node *leaves* its epoch when it delivers the Seal to the driver, or when a peer announces a
   newer epoch. It stops its core and keeps the entries as a learner log (``_leave_for``).
2. It fetches the entries that it lacks, up to the Seal before the new epoch (``append_fetched``).
3. It *starts* the new epoch. One atomic write removes the entries after the Seal and records the
   new epoch. If the node is a member of that epoch, it creates a new core (``_try_start``).

An epoch is *released* once a quorum of its members has all earlier entries, so that the members of
earlier epochs are no longer needed.

Invariants:

* A node has either a core or a learner log, never both.
* An epoch starts only if the log ends with the preceding Seal, matched by index and ballot.
* A core sends no message until the start of its epoch is durable.
* An epoch never delivers entries that follow its first committed Seal.
"""

from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from waypost._consensus.core.contract import (
    KIND_SEAL,
    Ballot,
    Boot,
    Core,
    Entry,
    HardState,
    Index,
    Nid,
    Ns,
    Ready,
    Seq,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import NO_BALLOT
from waypost._consensus.core.epoch import Epoch, after, decode_proposed
from waypost._consensus.core.external import ExternalCore
from waypost._consensus.core.messages import CoreMessage
from waypost._consensus.epochs.envelopes import Envelopes
from waypost._consensus.epochs.known_epochs import KnownEpochs
from waypost._consensus.epochs.learner_log import LearnerLog, count_before, unreadable
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.pending_requests import OPENING_ENTRY, PendingRequests
from waypost._consensus.epochs.seal_wait import SealWait
from waypost._consensus.epochs.step import Step
from waypost.errors import ProtocolViolation

MakeCore = Callable[[Epoch, Boot, bool], Core]
"""A function that creates the consensus core for an epoch.

The last argument is True if the node may become the first leader without an election.
"""


class Handover:
    """Manages a node's transitions between epochs, and holds the current consensus core and log.

    A node that knows an epoch is in one of three states:

    * It is a member of ``known.started``, and runs ``core``.
    * It is not a member of ``known.started``, and copies committed entries into ``learner_log``.
    * It has left its epoch for ``known.coming``, and fetches the entries that precede that epoch
      into ``learner_log``.

    In each state, an entry is first committed (``commit``), then passed to the driver in a ``Step``
    (``delivered``), and finally applied to the state machine (``applied``).
    """

    def __init__(
        self,
        me: Nid,
        boot: Boot,
        *,
        lineage: int,
        applied: Index,
        make_core: MakeCore,
        outbox: Outbox,
        requests: PendingRequests,
    ) -> None:
        self._me = me
        self.known = KnownEpochs(me, lineage, boot.epoch, boot.left)
        self._make_core = make_core
        self._outbox = outbox
        self._requests = requests
        self._now: Ns = 0

        self.snap = boot.snap
        """The latest snapshot. The log continues after it."""
        self.hard = boot.hard
        """The hard state (ballots and commit index) as of the latest write."""
        self.commit: Index = boot.snap.index
        """The last index that may be applied."""
        self.delivered: Index = applied
        """The last index that was passed to the driver, as an entry or within a snapshot."""
        self.applied: Index = applied
        """The last index that the driver has reported as applied."""
        self.has_space = True
        """False while the disk is full. The value is kept here so that a new core can be told."""

        self.core: Core | None = None
        self.learner_log: LearnerLog | None = None
        self._seq_offset: Seq = 0  # The number of writes before the core's first write.

        # A core tracks how much of its log is on disk. For a learner log, these two attributes do.
        self._durable: Index = boot.snap.index + len(boot.entries)
        self._writing: deque[tuple[Seq, Index]] = deque()  # Writes in flight, as (seq, last index).

        self._envelopes = Envelopes(self.known)
        self.seal_wait = SealWait()
        self._epoch_after_seal: Epoch | None = None
        """The next epoch, from the delivery of the Seal until ``_leave_if_sealed`` moves to it."""

    def boot(self, now: Ns, boot: Boot) -> None:
        """Resume from the state recovered from disk.

        A restarted node must win an election to become the leader, even if it is the epoch's
        designated first leader.
        """
        self._now = now
        known = self.known
        epoch = self.known.started
        is_epoch_lost = known.newest is None and bool(boot.entries)
        if is_epoch_lost:
            # The log has entries, but the record of the current epoch is unreadable. This node
            # cannot determine which of its earlier votes still apply, so treat the disk as having
            # lost data.
            self.hard = msgspec.structs.replace(boot.hard, commit=boot.snap.index, suspect=True)

        if epoch is not None:
            self._maybe_release(epoch)

        if known.coming is None and epoch is not None and known.is_member(epoch):
            self._run_core(epoch, boot, may_lead_first=False)
        elif is_epoch_lost:
            self._boot_as_learner(boot, commit=boot.snap.index)
        else:
            # If the record that started the next epoch is damaged, the stored commit index can lie
            # in that epoch. Starting the epoch again discards its entries, so only the entries
            # before it may count as committed.
            commit = min(boot.hard.commit, self._last_before_next_epoch(boot))
            self._boot_as_learner(boot, commit)

    def _boot_as_learner(self, boot: Boot, commit: Index) -> None:
        """Create the learner log, and finish a handover that the restart has interrupted."""
        self.learner_log = LearnerLog(boot.snap, boot.entries, commit, boot.faulty)
        self.commit = self.learner_log.commit
        if self.known.coming is not None:
            self._try_start()

    def _last_before_next_epoch(self, boot: Boot) -> Index:
        """Return the index at which the current epoch ends, or the log's last index if unknown."""
        coming = self.known.coming
        if coming is not None:
            return coming.first - 1
        return boot.snap.index + count_before(boot.entries, self.known.started, coming=None)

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
        """The index up to which the log is on disk."""
        return self.core.status.durable if self.core is not None else self._durable

    def slice(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last``, inclusive."""
        if self.core is not None:
            return self.core.entries(first, last)
        assert self.learner_log is not None
        return self.learner_log.slice(first, last)

    def set_time(self, now: Ns) -> None:
        """Advance the clock to ``now``."""
        assert now >= self._now, f"Time went backward from {self._now} to {now}."
        self._now = now

    # Running the core

    def advance(self) -> None:
        """Queue the core's output and the newly committed entries for the driver.

        If those entries end the current epoch, also move to the next epoch.
        """
        core = self.core
        ready = core.ready() if core is not None else None
        if core is not None and ready is not None:
            self._outbox.step(self._process_ready(core, ready))
        elif self.delivered < self.commit:
            self._outbox.step(self._delivery_step())
        self._leave_if_sealed()

    def _process_ready(self, core: Core, ready: Ready) -> Step:
        """Update this object and the pending requests from the core's output.

        Return the ``Step`` that passes this output on to the driver.
        """
        write = ready.write
        if write is not None:
            # Each new core numbers its writes from 1, but the driver expects one sequence.
            seq = self._seq_offset + write.seq
            self._outbox.seq = seq
            if self._seq_offset:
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
        done = requests.take_results(core, self._now, ready.done) if ready.done else ()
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
        core.receive(self._now, src, message)

    def snapshot_sent(self, to: Nid, index: Index, *, ok: bool) -> None:
        """Pass the result of a snapshot transfer to the core, if the recipient is a voter."""
        epoch = self.known.started
        core = self.core
        if core is not None and epoch is not None and to in epoch.members:
            core.snapshot_sent(self._now, to, index, ok)

    def persisted(self, seq: Seq) -> None:
        """Record that all writes up to ``seq`` are durable."""
        while self._writing:
            write_seq, last = self._writing[0]
            if write_seq > seq:
                break
            self._writing.popleft()
            self._durable = last

        # The core only knows its own writes, which it numbers from 1.
        if self.core is not None and seq > self._seq_offset:
            self.core.persisted(self._now, seq - self._seq_offset)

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
                    self._epoch_after_seal = after(epoch, entry.index, entry.ballot, proposed)

        self.delivered = self.commit
        if epoch is not None and self.known.released < epoch.number:
            self._maybe_release(epoch)
        return entries

    def _maybe_release(self, epoch: Epoch) -> None:
        """Mark the earlier epochs as no longer needed if ``epoch`` has a committed entry.

        If ``epoch`` starts at index 1, there are no earlier entries, so no committed entry is
        required.
        """
        if self.delivered >= epoch.first or epoch.first == 1:
            self.release(epoch.number)

    def release(self, number: int) -> None:
        """Record that the epochs before ``number`` are no longer needed."""
        if number > self.known.released:
            self.known.released = number
            self._outbox.status_is_due = True

    def _leave_if_sealed(self) -> None:
        """Move to the next epoch if the last entry of the current epoch has been delivered."""
        if self._epoch_after_seal is not None:
            epoch = self._epoch_after_seal
            self._epoch_after_seal = None
            if epoch.number > self.known.number:
                self._leave_for(epoch)

    # Leaving an epoch

    def learn(self, epoch: Epoch, *, is_released: bool = False) -> None:
        """Record that ``epoch`` exists, and switch to it if it is newer than all known epochs."""
        self.known.validate_lineage(epoch)
        if is_released:
            self.release(epoch.number)
        if epoch.number <= self.known.number:
            return

        if self._should_wait_for_seal(epoch):
            self.seal_wait.wait(self._now, epoch)
        else:
            self._leave_for(epoch)

    def _should_wait_for_seal(self, epoch: Epoch) -> bool:
        """Return True if an external log may still deliver the Seal that precedes ``epoch``."""
        started = self.known.started
        is_next = started is not None and epoch.number == started.number + 1
        has_time = self._now < self.seal_wait.deadline
        return is_next and isinstance(self.core, ExternalCore) and has_time

    def knows_epoch(self, number: int) -> bool:
        """Return True if epoch ``number`` is known, even if this node has not moved to it yet."""
        announced = self.seal_wait.next_epoch
        is_announced = announced is not None and number <= announced.number
        return number <= self.known.number or is_announced

    def give_up_on_seal(self) -> None:
        """Move to the announced epoch, because the deadline of ``seal_wait`` has passed."""
        if self.seal_wait.next_epoch is not None:
            self.learn(self.seal_wait.next_epoch)

    def _leave_for(self, epoch: Epoch) -> None:
        """Leave the current epoch, and start ``epoch`` if the log has all earlier entries.

        Otherwise, record on disk that the node has left, so that it does not return to the old
        epoch after a restart.
        """
        self.seal_wait.stop()
        self.known.coming = epoch
        self._outbox.status_is_due = True
        self._stop_core()
        has_started = self._try_start()
        if not has_started:
            self._write(Write(self._next_seq, left=epoch))
        self._requests.enter_epoch(self.core, self._now, epoch.first_leader)

    def _stop_core(self) -> None:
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
        self._epoch_after_seal = None  # The node is already leaving its epoch.

        status = core.status
        entries = core.entries(self.snap.index + 1, status.last)
        faulty = unreadable(entries, above=self.delivered)
        self.learner_log = LearnerLog(self.snap, entries, commit=self.delivered, faulty=faulty)

        self.core = None
        self.commit = self.delivered
        self._durable = status.durable
        # The whole log is durable once the core's last write has finished.
        self._writing.append((self._outbox.seq, self.learner_log.last))

    # Starting an epoch

    def _try_start(self) -> bool:
        """Start the next epoch if the log has all earlier entries. Return True if it started."""
        epoch = self.known.coming
        learner_log = self.learner_log
        assert epoch is not None
        assert learner_log is not None
        if not learner_log.holds_up_to(epoch):
            return False

        truncate_from = learner_log.end_before(epoch.first)
        self.commit = learner_log.commit
        hard = self._initial_hard_state(epoch, learner_log)

        self.known.started = epoch
        self.known.coming = None
        self._outbox.status_is_due = True
        self._write(Write(self._next_seq, hard=hard, truncate=truncate_from, epoch=epoch))
        # Hold back the new core's messages until this write is durable.
        self._outbox.close_gate()
        self._maybe_release(epoch)

        if self.known.is_member(epoch):
            boot = Boot(
                hard=hard,
                snap=learner_log.snap,
                entries=tuple(learner_log.entries),
                faulty=learner_log.faulty,
                epoch=epoch,
            )
            may_lead = epoch.first_leader == self._me and not hard.suspect
            self._run_core(epoch, boot, may_lead_first=may_lead)
        return True

    def _initial_hard_state(self, epoch: Epoch, learner_log: LearnerLog) -> HardState:
        """Return the ballots and the commit index with which this node starts ``epoch``."""
        if not self.known.is_member(epoch):
            return learner_log.with_commit(self.hard)

        # A member replaces the ballots of the old epoch with the initial ones of the new epoch.
        return HardState(
            promised=epoch.first_ballot,
            accepted=Ballot(epoch=epoch.number, round=0, node=0),
            commit=learner_log.commit,
            suspect=self.hard.suspect,
        )

    def _run_core(self, epoch: Epoch, boot: Boot, *, may_lead_first: bool) -> None:
        """Create the core of ``epoch``, and tell it the disk space and the applied index."""
        core = self._make_core(epoch, boot, may_lead_first)
        self.core = core
        self.learner_log = None
        self._seq_offset = self._outbox.seq
        self._envelopes.active_members.clear()

        if not self.has_space:
            core.set_disk_space(False)

        self.commit = max(self.commit, core.status.commit)
        is_snapshot_loaded = self.applied >= boot.snap.index
        if is_snapshot_loaded:
            core.applied(self._now, self.applied)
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
        is_released = epoch.number <= self.known.released
        if is_empty and not is_released and status.role == "leader":
            core.propose(self._now, b"", OPENING_ENTRY)

    # The learner log

    def append_fetched(self, entries: Sequence[Entry]) -> None:
        """Append entries fetched from a peer, switching epochs at each epoch boundary."""
        # The learner log disappears if the entries start an epoch in which this node is a member.
        while entries and self.learner_log is not None:
            learner_log = self.learner_log
            count = count_before(entries, self.known.started, self.known.coming)
            before_boundary = entries[:count]
            entries = entries[count:]
            truncate_from, new_entries = learner_log.take(before_boundary)
            hard = learner_log.with_commit(self.hard)
            self._write(
                Write(self._next_seq, hard=hard, truncate=truncate_from, entries=new_entries)
            )
            self._after_log_grew(learner_log)

    def install(self, src: Nid, snap: SnapshotMeta, epoch: Epoch) -> None:
        """Install a snapshot that was received from node ``src`` and saved to the local disk.

        ``epoch`` is the epoch recorded in the snapshot.
        """
        self.known.validate_lineage(epoch)
        # A snapshot covers only committed entries, and a committed entry releases its epoch.
        if snap.index >= epoch.first:
            self.release(epoch.number)
        if epoch.number > self.known.number:
            self._leave_for(epoch)

        if snap.index <= self.commit:
            return  # Ignore the snapshot, because this node has already caught up.

        learner_log = self.learner_log
        if learner_log is None:
            assert self.core is not None
            self.core.snapshot_staged(self._now, src, snap)
            return

        truncate_from = learner_log.install(snap)
        self.snap = snap
        self.delivered = snap.index
        hard = learner_log.with_commit(self.hard)
        self._write(
            Write(self._next_seq, hard=hard, truncate=truncate_from, snap=snap), restore=snap
        )
        self._after_log_grew(learner_log)

    def _after_log_grew(self, learner_log: LearnerLog) -> None:
        """Deliver newly fetched entries to the driver, and start the next epoch if possible."""
        self.commit = learner_log.commit
        if self.delivered < self.commit:
            self._outbox.step(self._delivery_step())

        coming = self.known.coming
        if coming is not None:
            if self._try_start():
                self._requests.enter_epoch(self.core, self._now, coming.first_leader)
            elif learner_log.commit >= coming.first - 1:
                raise ProtocolViolation(
                    f"Committed entry {coming.first - 1} is not the entry that precedes epoch "
                    f"{coming.number}, so this node and the node that announced the epoch have "
                    "different histories. Check their data directories."
                )
        self._leave_if_sealed()

    def compact(self, snap: SnapshotMeta) -> None:
        """Discard the entries covered by a verified, durable snapshot."""
        if snap.index <= self.snap.index:
            return

        if self.core is not None:
            self.core.compact(snap)
        else:
            assert self.learner_log is not None
            self.learner_log.compact(snap)
            self._write(Write(self._next_seq, snap=snap))
        self.snap = snap

    def _write(self, write: Write, restore: SnapshotMeta | None = None) -> None:
        """Queue a disk write on behalf of a node that is not running a consensus core."""
        learner_log = self.learner_log
        assert learner_log is not None
        if write.hard is not None:
            self.hard = write.hard
        self._writing.append((write.seq, learner_log.last))
        self._outbox.write(write, restore)

    @property
    def _next_seq(self) -> Seq:
        """The sequence number of the next write."""
        return self._outbox.seq + 1
