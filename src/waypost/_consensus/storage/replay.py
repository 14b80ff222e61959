"""Rebuild the log from the records in its segment files, batch by batch, tolerating damage.

A segment file is a sequence of batches, and a batch is a header followed by frames. A *frame* is
one stored record. It is either a log entry or a *note*, such as a truncation, the hard state
(promised ballots and commit index) or the start of an epoch (a period with fixed cluster members).
Each entry repeats the checksum of the entry before it.

A ``Gap`` is a run of unreadable bytes, which may have held any frames:

* Each entry that was lost in a gap is replaced by a placeholder and listed as *faulty*, so that the
  node fetches it from a peer.
* Whether a note was lost often shows only in later records, so ``Doubts`` tracks that question.
  If entries may have been replaced by lost records, they become faulty too. If the latest hard
  state or epoch may be lost, the log gets a ``suspicion``.

This module performs no I/O. ``recovery`` decides which data may be dropped.
"""

from collections.abc import Sequence

from waypost._consensus.core.contract import Entry, HardState, Index, SnapshotMeta
from waypost._consensus.core.entry import HEADER_BYTES
from waypost._consensus.storage.doubts import DoubtfulEntries, Doubts
from waypost._consensus.storage.heads import SegmentHead
from waypost._consensus.storage.records import (
    KIND_EPOCH,
    KIND_LEFT,
    BatchHeader,
    EpochLeft,
    EpochStarted,
    Frame,
    Gap,
    Hole,
    Truncate,
)
from waypost._consensus.storage.replayed_log import (
    UNKNOWN_CHECKSUM,
    Damage,
    ReplayedLog,
    placeholder,
)


class Replayer:
    """Applies the records of the segment files to ``log``.

    Call ``begin_segment`` for each segment, ``apply_batch`` for each of its batches, and ``finish``
    at the end. A ``cause`` argument is the damage to report if data turns out to be missing.
    """

    def __init__(self) -> None:
        self.log = ReplayedLog()
        self._doubts = Doubts()
        self._notes_read = 0  # The number of notes that were read in the current segment.
        self._gap_bytes = 0  # The number of unreadable bytes since the last intact batch header.
        self._latest_gap: Damage | None = None

    def begin_segment(self, file: str, head: SegmentHead, *, is_oldest: bool) -> None:
        """Start replaying the next segment from the state stored in its header."""
        log = self.log
        if is_oldest:
            log.restart_at(head.first, previous_checksum=head.chain)
        else:
            self._join_to_previous_segment(file, head)

        log.hard = head.hard
        log.snapshot = head.snap
        log.begin_segment()
        self._doubts.on_new_segment()
        self._gap_bytes = 0
        self._notes_read = 0

    def _join_to_previous_segment(self, file: str, head: SegmentHead) -> None:
        """Make the log end just before the segment, and compare the checksums at the joint."""
        cause = Damage(file, 0, "Entries before this segment are lost")
        self._truncate_or_pad_to(head.first - 1, cause)

        # ``head.chain`` is the checksum of the last entry before the segment.
        if head.chain != UNKNOWN_CHECKSUM and head.chain == self.log.checksum_at(self.log.last):
            self._doubts.on_checksum_match()
        self._invalidate_doubtful_entries()

    def apply_batch(
        self,
        parts: Sequence[Frame | Gap],
        header: BatchHeader | None,
        cause: Damage,
        *,
        is_damaged: bool,
    ) -> None:
        """Replay the frames of a batch. ``header`` is None if the batch header is unreadable."""
        self.log.last_batch = header
        if is_damaged:
            self.log.warnings.append(cause)

        # Each batch header counts the notes in its segment so far. If that many have been read, the
        # gaps held only entries.
        for part in parts:
            if isinstance(part, Frame) and part.is_note:
                self._notes_read += 1
        has_all_notes = header is not None and header.notes == self._notes_read
        if has_all_notes:
            self._doubts.on_no_note_lost()

        for part in parts:
            if isinstance(part, Frame):
                self._apply_frame(part, cause)
            else:
                self._gap_bytes += part.end - part.offset
                self._latest_gap = cause
                if not has_all_notes:
                    self._doubts.on_gap(cause, self._uncommitted_up_to(self.log.last, cause))

        if header is not None:
            self._truncate_or_pad_to(header.last, cause)
            self._gap_bytes = 0

    def finish(self) -> None:
        """Turn the doubts that remain into faulty entries and a ``suspicion``."""
        self._invalidate_doubtful_entries()
        self._suspect(self._doubts.hard_state.damage, "promises may be lost")

        epoch_damage = self._doubts.epoch.damage
        if epoch_damage is None and not self._is_promise_of_known_epoch():
            what = f"The promises belong to the unknown epoch {self.log.hard.promised.epoch}"
            epoch_damage = Damage("wal-*.log", 0, what)
        self._suspect(epoch_damage, "an epoch may be lost")

    def _suspect(self, damage: Damage | None, consequence: str) -> None:
        """Set ``suspicion`` to ``damage``, unless there is no damage or an earlier suspicion."""
        if damage is not None and self.log.suspicion is None:
            what = f"{damage.what}, so {consequence}"
            self.log.suspicion = Damage(damage.file, damage.offset, what)

    def _is_promise_of_known_epoch(self) -> bool:
        """Return True unless the promised ballot belongs to an epoch after the recorded one."""
        log = self.log
        known_number = log.epoch.number if log.epoch is not None else 1  # Epochs count from 1.
        return log.hard.promised.epoch <= known_number

    def _apply_frame(self, frame: Frame, cause: Damage) -> None:
        """Apply one frame. Its record is None if it is a note that cannot be decoded."""
        log = self.log
        match frame.record:
            case Entry() as entry:
                self._append_entry(entry, frame.header.prev, cause)
                if not frame.is_whole:
                    log.faulty[entry.index] = cause
            case Hole(index):  # An earlier start has stored this in place of an unreadable entry.
                self._append_entry(placeholder(index), UNKNOWN_CHECKSUM, cause)
                log.faulty[index] = cause
            case Truncate(start):
                log.truncate(start)
            case SnapshotMeta() as snap:
                log.snapshot = snap
                if snap.index > log.last:
                    log.restart_after(snap)
            case HardState() as hard:
                log.hard = hard
                self._doubts.on_hard_state(is_of_known_epoch=self._is_promise_of_known_epoch())
            case EpochStarted(epoch):
                log.epoch = epoch
                self._doubts.on_epoch()
            case EpochLeft(newer_epoch):
                log.announced_epoch = newer_epoch
            case None if frame.header.kind == KIND_EPOCH:
                self._doubts.on_corrupt_epoch(cause)
            case None if frame.header.kind == KIND_LEFT:
                pass  # Losing this record is harmless, because peers announce the epoch again.
            case None:
                # Any other undecodable note counts as a lost hard state.
                self._doubts.on_corrupt_hard_state(cause)

    def _append_entry(self, entry: Entry, previous_checksum: int, cause: Damage) -> None:
        """Append ``entry``, which states that its predecessor has ``previous_checksum``."""
        self._truncate_or_pad_to(entry.index - 1, cause)
        self._check_predecessor(entry, previous_checksum, cause)
        self._invalidate_doubtful_entries()
        self.log.entries.append(entry)

    def _check_predecessor(self, entry: Entry, expected_checksum: int, cause: Damage) -> None:
        """Trust or doubt the entries before ``entry``, depending on the last one's checksum."""
        actual_checksum = self.log.checksum_at(entry.index - 1)
        if actual_checksum == UNKNOWN_CHECKSUM:
            return  # The predecessor is unreadable, so there is nothing to compare.
        if actual_checksum == expected_checksum:
            self._doubts.on_checksum_match()
            return
        if not entry.frame:
            return  # A placeholder says nothing about its predecessor.
        if self._doubts.entries is not None:
            return  # A gap already explains the mismatch.

        what = f"Entry {entry.index} does not follow the previous entry"
        mismatch = Damage(cause.file, cause.offset, what)
        self._doubts.on_checksum_mismatch(self._uncommitted_up_to(entry.index - 1, mismatch))
        self.log.warnings.append(mismatch)

    def _truncate_or_pad_to(self, last: Index, cause: Damage) -> None:
        """Make the log end at index ``last``.

        Extra entries are removed, and missing entries become faulty placeholders. If more entries
        are missing than the gaps can have held, the log is emptied and continues after ``last``.
        """
        log = self.log
        if log.last > last:
            log.truncate(last + 1)

        missing = last - log.last
        most_lost_entries = self._gap_bytes // HEADER_BYTES  # Every entry has at least a header.
        if missing > most_lost_entries:
            # A gap must have held a snapshot record, after which the log skipped to a higher index.
            log.restart_at(last + 1, UNKNOWN_CHECKSUM)
            return

        for index in range(log.last + 1, last + 1):
            log.entries.append(placeholder(index))
            log.faulty[index] = self._latest_gap or cause

    def _uncommitted_up_to(self, last: Index, cause: Damage) -> DoubtfulEntries:
        """Return the entries up to ``last`` that may have been replaced, being uncommitted."""
        commit = max(self.log.hard.commit, self.log.snapshot.index)
        return DoubtfulEntries(first=commit + 1, last=last, cause=cause)

    def _invalidate_doubtful_entries(self) -> None:
        """Mark the entries that are still in doubt as faulty."""
        doubtful = self._doubts.take_entries()
        if doubtful is None:
            return

        first = max(doubtful.first, self.log.first)
        last = min(doubtful.last, self.log.last)
        for index in range(first, last + 1):
            self.log.invalidate(index, doubtful.cause)
