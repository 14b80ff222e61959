"""Takes one node from each epoch to the next.

A node runs at most one core.  When the Seal of its epoch is handed out, or a peer announces a newer
epoch, the node *leaves* its epoch: it stops the core, whose log becomes a plain learner log.  Once
that log has everything up to the Seal before the newest epoch, the node *starts* that epoch.  One
atomic write cuts what is left of the old epoch and records the new one.  If the node is a member of
the new epoch, it then creates a new core.

Invariants:

* there is either a core or a learner log, never both;
* an epoch starts only on a log that ends in its Seal, by index and ballot and not by length;
* no message of an epoch's core leaves before the start of the epoch is durable;
* nothing after the first committed Seal of an epoch is handed out in that epoch.
"""

from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from waypost._consensus.core.contract import (
    FOREVER,
    KIND_SEAL,
    Ballot,
    Boot,
    Core,
    Entry,
    Hard,
    Index,
    Nid,
    Ns,
    Ready,
    Seq,
    Snap,
    Write,
)
from waypost._consensus.core.entry import NO_BALLOT
from waypost._consensus.core.epoch import Epoch, after, decode_proposed
from waypost._consensus.core.external import ExternalCore
from waypost._consensus.core.messages import CoreMessage
from waypost._consensus.epochs.known_epochs import KnownEpochs
from waypost._consensus.epochs.learner_log import LearnerLog, count_before, unreadable
from waypost._consensus.epochs.outbox import Outbox
from waypost._consensus.epochs.peer_messages import InEpoch
from waypost._consensus.epochs.step import Step
from waypost._consensus.epochs.tokens import OPENING_ENTRY, Tokens
from waypost.errors import ProtocolViolation

SEAL_TIMEOUT: Ns = 300_000_000
"""How long to wait for a Seal from an external log after a peer has announced the next epoch."""

MakeCore = Callable[[Epoch, Boot, bool], Core]
"""Creates the core of an epoch.  The last argument says whether it may lead the first ballot."""


class Handover:
    """The epoch, the core and the log of one node."""

    def __init__(
        self,
        me: Nid,
        boot: Boot,
        *,
        lineage: int,
        applied: Index,
        make_core: MakeCore,
        outbox: Outbox,
        tokens: Tokens,
    ) -> None:
        self._me = me
        self.known = KnownEpochs(me, lineage, boot.epoch, boot.left)
        self._make_core = make_core
        self._outbox = outbox
        self._tokens = tokens
        self._now: Ns = 0
        self.snap = boot.snap
        self.hard = boot.hard
        self.commit: Index = boot.snap.index  # of what can be handed out
        self.handed: Index = applied
        self.applied: Index = applied
        self.has_space = True
        self.core: Core | None = None
        self.learner_log: LearnerLog | None = None
        self._base: Seq = 0  # writes before the first one of the present core
        self._durable: Index = boot.snap.index + len(boot.entries)  # while there is no core
        self._writing: deque[tuple[Seq, Index]] = deque()  # writes under way, with the log's end
        self._heard: set[Nid] = set()  # members that have sent something in this epoch
        self._sealed_by: Epoch | None = None  # the next epoch, whose Seal was just handed out
        self._awaited: Epoch | None = None  # announced by a peer; the Seal before it is awaited
        self.deadline: Ns = FOREVER
        """When to stop waiting for the awaited Seal."""

    def boot(self, now: Ns, boot: Boot) -> None:
        """Continue after a restart.  An epoch that has started gets its leader by election."""
        self._now = now
        known, epoch = self.known, self.known.started
        is_lost = known.newest is None and bool(boot.entries)
        if is_lost:
            # The log was written in some epoch, but the record of that epoch is unreadable.
            # Without it, this node cannot tell which promises still hold.
            self.hard = msgspec.structs.replace(boot.hard, commit=boot.snap.index, suspect=True)
        if epoch is not None:
            self._maybe_release(epoch)
        if known.coming is None and epoch is not None and known.is_member(epoch):
            self._run_core(epoch, boot, may_lead_first=False)
        else:
            commit = boot.snap.index if is_lost else boot.hard.commit
            self.learner_log = LearnerLog(boot.snap, boot.entries, commit, boot.faulty)
            self.commit = self.learner_log.commit
            if known.coming is not None:
                self._try_start()

    # Status

    @property
    def has_voted(self) -> bool:
        """Whether this node was ever a member: only members make promises."""
        return self.hard.promised != NO_BALLOT

    @property
    def may_have_voted(self) -> bool:
        """Whether this node may have been a member.  A disk that lost data cannot rule that out."""
        return self.has_voted or self.hard.suspect

    @property
    def is_removed(self) -> bool:
        """Whether this node was a member, is not one now, and is no longer needed."""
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
        """Return the entries from ``first`` to ``last``, both included."""
        if self.core is not None:
            return self.core.entries(first, last)
        assert self.learner_log is not None
        return self.learner_log.slice(first, last)

    def set_time(self, now: Ns) -> None:
        """Set the present time."""
        assert now >= self._now, f"time went back from {self._now} to {now}"
        self._now = now

    # The core's work

    def advance(self) -> None:
        """Collect what the core wants done, hand out what is committed, and obey a Seal."""
        core = self.core
        ready = core.ready() if core is not None else None
        if core is not None and ready is not None:
            self._outbox.step(self._step_of(core, ready))
        elif self.handed < self.commit:
            self._outbox.step(self._handing_out())
        self._leave_if_sealed()

    def _step_of(self, core: Core, ready: Ready) -> Step:
        """Turn the core's requests into a step, with numbers and tokens that span all epochs."""
        write = ready.write
        if write is not None:
            self._outbox.seq = seq = self._base + write.seq
            if self._base:
                write = msgspec.structs.replace(write, seq=seq)
            if write.hard is not None:
                self.hard = write.hard
        if ready.restore is not None:
            self.snap = ready.restore
            self.handed = max(self.handed, ready.restore.index)
        self.commit = max(self.commit, ready.commit)
        if ready.status is not None:
            self._outbox.status_is_due = True
            self._propose_opening_entry(core)
        tokens = self._tokens
        if ready.reads:
            tokens.confirmed(ready.reads)
        done = tokens.take_answers(core, self._now, ready.done) if ready.done else ()
        entries = self._hand_out() if self.handed < self.commit else ()
        return Step(
            send=self._outbox.pass_gate(self._wrap(ready.send)) if ready.send else (),
            write=write,
            entries=entries,
            done=done,
            reads=tokens.take_reads(self.handed) if tokens.has_confirmed else (),
            reads_failed=tokens.failed(ready.reads_failed) if ready.reads_failed else (),
            send_snapshot=ready.send_snapshot,
            restore=ready.restore,
        )

    def _wrap(self, messages: Sequence[tuple[Nid, CoreMessage]]) -> tuple[tuple[Nid, InEpoch], ...]:
        """Address a core's messages, and attach the epoch for peers that may not know it."""
        epoch, lineage, heard = self.known.started, self.known.lineage, self._heard
        return tuple(
            [
                (nid, InEpoch(lineage, message, None if nid in heard else epoch))
                for nid, message in messages
            ]
        )

    def receive(self, src: Nid, number: int, message: CoreMessage) -> None:
        """Pass a message of epoch ``number`` to the core, if the core is in that epoch."""
        epoch, core = self.known.started, self.core
        if core is None or epoch is None or epoch.number != number or src not in epoch.members:
            return
        self._heard.add(src)
        core.receive(self._now, src, message)

    def snapshot_sent(self, to: Nid, index: Index, *, ok: bool) -> None:
        """Tell the core how a snapshot transfer ended, if the receiver is in its epoch."""
        epoch, core = self.known.started, self.core
        if core is not None and epoch is not None and to in epoch.members:
            core.snapshot_sent(self._now, to, index, ok)

    def persisted(self, seq: Seq) -> None:
        """Every write up to ``seq`` is durable."""
        writing = self._writing
        while writing and writing[0][0] <= seq:
            self._durable = writing.popleft()[1]
        if self.core is not None and seq > self._base:
            self.core.persisted(self._now, seq - self._base)

    # Handing out committed entries

    def _handing_out(self) -> Step:
        return Step(entries=self._hand_out(), reads=self._tokens.take_reads(self.handed))

    def _hand_out(self) -> tuple[Entry, ...]:
        """Return the newly committed entries; the Seal of the present epoch is always the last."""
        entries = tuple(self.slice(self.handed + 1, self.commit))
        epoch = self.known.started
        # A node on its way to a later epoch has only committed entries, and already knows where
        # it is going.  The Seals in between do not matter to it.
        if epoch is not None and self.known.coming is None:
            for entry in entries:
                if entry.kind == KIND_SEAL and entry.ballot.epoch == epoch.number:
                    assert entry.index == self.commit, f"{self.commit} is behind {entry.index}, G9"
                    proposed = decode_proposed(entry.payload)
                    self._sealed_by = after(epoch, entry.index, entry.ballot, proposed)
        self.handed = self.commit
        if epoch is not None and self.known.released < epoch.number:
            self._maybe_release(epoch)
        return entries

    def _maybe_release(self, epoch: Epoch) -> None:
        """Release the epoch once one of its entries is committed, or if nothing precedes it."""
        if self.handed >= epoch.first or epoch.first == 1:
            self.release(epoch.number)

    def release(self, number: int) -> None:
        """Note that the epochs before this one are no longer needed."""
        if number > self.known.released:
            self.known.released = number
            self._outbox.status_is_due = True

    def _leave_if_sealed(self) -> None:
        """Leave the epoch if its Seal was handed out."""
        if self._sealed_by is not None:
            epoch, self._sealed_by = self._sealed_by, None
            if epoch.number > self.known.number:
                self._leave_for(epoch)

    # Leaving an epoch

    def learn(self, epoch: Epoch, *, is_released: bool = False) -> None:
        """Learn that an epoch exists.  If it is newer than all known ones, go there."""
        self.known.validate_lineage(epoch)
        if is_released:
            self.release(epoch.number)
        if epoch.number > self.known.number and not self._waits_for_seal(epoch):
            self._leave_for(epoch)

    def _waits_for_seal(self, epoch: Epoch) -> bool:
        """Whether to stay in this epoch because its Seal will arrive from an external log.

        Staying is harmless until the next epoch starts here.  And with an external log, only the
        Seal tells what became of the writes that are still under way.
        """
        started = self.known.started
        if started is None or epoch.number != started.number + 1:
            return False
        if not isinstance(self.core, ExternalCore) or self._now >= self.deadline:
            return False
        self._awaited = epoch
        if self.deadline == FOREVER:
            self.deadline = self._now + SEAL_TIMEOUT
        return True

    def has_heard_of(self, number: int) -> bool:
        """Whether that epoch is known, even if this node has not gone there yet."""
        return number <= self.known.number or (
            self._awaited is not None and number <= self._awaited.number
        )

    def tick(self) -> None:
        """Stop waiting for the Seal and leave without it."""
        if self._awaited is not None:
            self.learn(self._awaited)

    def _leave_for(self, epoch: Epoch) -> None:
        self._awaited, self.deadline = None, FOREVER
        self.known.coming = epoch
        self._outbox.status_is_due = True
        self._stop_core()
        if not self._try_start():
            self._write(Write(self._seq, left=epoch))
        self._tokens.enter_epoch(self.core, self._now, epoch.first_leader)

    def _stop_core(self) -> None:
        """Stop the core after passing on everything that it has decided."""
        core = self.core
        if core is None:
            return
        while (ready := core.ready()) is not None:
            self._outbox.step(self._step_of(core, ready))
        if self.handed < self.commit:
            self._outbox.step(self._handing_out())
        self._sealed_by = None  # it cannot be newer than the epoch that this node leaves for
        status = core.status
        entries = core.entries(self.snap.index + 1, status.last)
        self.learner_log = LearnerLog(
            self.snap, entries, self.handed, unreadable(entries, self.handed)
        )
        self.core = None
        self.commit = self.handed
        self._durable = status.durable
        self._writing.append((self._outbox.seq, self.learner_log.last))

    # Starting an epoch

    def _try_start(self) -> bool:
        """Start the coming epoch if the log has everything before it."""
        epoch, learner_log = self.known.coming, self.learner_log
        assert epoch is not None
        assert learner_log is not None
        if not learner_log.holds_up_to(epoch):
            return False
        cut = learner_log.end_before(epoch.first)
        self.commit = learner_log.commit
        hard = learner_log.with_commit(self.hard)
        if self.known.is_member(epoch):
            accepted = Ballot(epoch.number, 0, 0)
            hard = Hard(epoch.first_ballot, accepted, learner_log.commit, self.hard.suspect)
        self.known.started, self.known.coming = epoch, None
        self._outbox.status_is_due = True
        self._write(Write(self._seq, hard, cut, epoch=epoch))
        self._outbox.close_gate()
        self._maybe_release(epoch)
        if self.known.is_member(epoch):
            boot = Boot(
                hard, learner_log.snap, tuple(learner_log.entries), learner_log.faulty, epoch
            )
            may_lead = epoch.first_leader == self._me and not hard.suspect
            self._run_core(epoch, boot, may_lead_first=may_lead)
        return True

    def _run_core(self, epoch: Epoch, boot: Boot, *, may_lead_first: bool) -> None:
        self.core = core = self._make_core(epoch, boot, may_lead_first)
        self.learner_log = None
        self._base = self._outbox.seq
        self._heard.clear()
        if not self.has_space:
            core.set_disk_space(False)
        self.commit = max(self.commit, core.status.commit)
        if self.applied >= boot.snap.index:  # otherwise that snapshot is still being loaded
            core.applied(self._now, self.applied)
        self._propose_opening_entry(core)

    def _propose_opening_entry(self, core: Core) -> None:
        """Propose an empty entry as the leader of an epoch without any, so that it is released."""
        epoch, status = self.known.started, core.status
        assert epoch is not None
        is_empty = status.last < epoch.first and epoch.number > self.known.released
        if is_empty and status.role == "leader":
            core.propose(self._now, b"", OPENING_ENTRY)

    # The log without a core

    def take(self, entries: Sequence[Entry]) -> None:
        """Add fetched entries.  If an epoch ends among them, continue in the next one."""
        while entries and (learner_log := self.learner_log) is not None:
            count = count_before(entries, self.known.started, self.known.coming)
            part, entries = entries[:count], entries[count:]
            cut, new = learner_log.take(part)
            self._write(Write(self._seq, learner_log.with_commit(self.hard), cut, new))
            self._log_grew(learner_log)

    def install(self, src: Nid, snap: Snap, epoch: Epoch) -> None:
        """Use a peer's snapshot, which is durable here.  ``epoch`` is the newest that it knew."""
        self.known.validate_lineage(epoch)
        if snap.index >= epoch.first:
            self.release(epoch.number)
        if epoch.number > self.known.number:
            self._leave_for(epoch)
        if snap.index <= self.commit:
            return  # this node has caught up in the meantime
        learner_log = self.learner_log
        if learner_log is None:
            assert self.core is not None
            self.core.snapshot_staged(self._now, src, snap)
            return
        cut = learner_log.install(snap)
        self.snap = snap
        self.handed = snap.index
        self._write(
            Write(self._seq, learner_log.with_commit(self.hard), cut, snap=snap), restore=snap
        )
        self._log_grew(learner_log)

    def _log_grew(self, learner_log: LearnerLog) -> None:
        """Hand out the new part of the learner log, and start the coming epoch if possible."""
        self.commit = learner_log.commit
        if self.handed < self.commit:
            self._outbox.step(self._handing_out())
        coming = self.known.coming
        if coming is not None and not self._try_start() and learner_log.commit >= coming.first - 1:
            raise ProtocolViolation(
                f"entry {coming.first - 1} is committed, but it is not the one before epoch "
                f"{coming.number}: this node or the one that announced the epoch has another "
                "history; check their data directories"
            )
        if coming is not None and self.known.coming is None:
            self._tokens.enter_epoch(self.core, self._now, coming.first_leader)
        self._leave_if_sealed()

    def compact(self, snap: Snap) -> None:
        """Drop the log up to a snapshot that is verified and durable."""
        if snap.index > self.snap.index:
            if self.core is not None:
                self.core.compact(snap)
            else:
                assert self.learner_log is not None
                self.learner_log.compact(snap)
                self._write(Write(self._seq, snap=snap))
            self.snap = snap

    def _write(self, write: Write, restore: Snap | None = None) -> None:
        """Add a write of this module.  There is no core at such a moment."""
        learner_log = self.learner_log
        assert learner_log is not None
        if write.hard is not None:
            self.hard = write.hard
        self._writing.append((write.seq, learner_log.last))
        self._outbox.write(write, restore)

    @property
    def _seq(self) -> Seq:
        """The number of the next write."""

        return self._outbox.seq + 1
