"""Rebuild the log from the frames in its segments, batch by batch, tolerating damage.

A gap of unreadable bytes may have held any frames. An unreadable entry is never silently dropped.
It is replaced by a placeholder and listed as faulty, so that the node fetches it from a peer.

A lost entry is easy to notice, because entries are numbered. A lost note is not, so each gap raises
three doubts, which later frames can clear:

1. The gap may have truncated or replaced the uncommitted entries before it. This doubt is cleared
   if the next entry repeats the checksum of its predecessor.
2. The gap may have held a newer hard state. A later hard state clears this doubt.
3. The gap may have started a new epoch. A later note of an epoch clears this doubt, and so does a
   later hard state whose promise belongs to a known epoch.

If the first doubt remains, those entries become faulty too. If another one remains, the log gets a
``suspicion``. This module performs no I/O, and ``recovery`` decides which data may be dropped.
"""

from collections.abc import Sequence

import msgspec

from waypost._consensus.core.contract import (
    NO_BALLOT,
    NO_SNAPSHOT,
    Entry,
    HardState,
    Index,
    SnapshotMeta,
)
from waypost._consensus.core.entry import HEADER_BYTES
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.records import (
    KIND_EPOCH,
    KIND_LEFT,
    BatchHeader,
    EpochLeft,
    EpochStarted,
    Frame,
    Gap,
    Hole,
    SegmentHead,
    Truncate,
)

# The value that stands for the checksum of an entry that is unreadable or not in the log.
UNKNOWN_CHECKSUM = 0


class Damage(msgspec.Struct, frozen=True):
    file: str
    offset: int
    what: str

    def __str__(self) -> str:
        return f"{self.what} ({self.file}, offset {self.offset})"


class ReplayedLog:
    """The entries of the log, the latest value of each note, and the damage found."""

    def __init__(self) -> None:
        self.first: Index = 1  # The index of the first item in `entries`.
        self.entries: list[Entry] = []
        self._checksum_before_first = UNKNOWN_CHECKSUM

        # The latest value of each note
        self.hard = HardState()
        self.snapshot = NO_SNAPSHOT
        self.epoch: Epoch | None = None  # The latest epoch that the node has started.

        # The latest epoch that the node has recorded before it could start that epoch.
        self.announced_epoch: Epoch | None = None

        # The damage

        # The indexes of the entries that are unreadable or untrustworthy, with the cause.
        self.faulty: dict[Index, Damage] = {}

        # The damage that may have caused votes or acknowledged writes to be lost, or None.
        self.suspicion: Damage | None = None

        # The anomalies to show to the operator, including those that caused no data loss.
        self.warnings: list[Damage] = []

        # The facts that the node needs in order to copy or continue the newest segment at startup

        # The lowest index that the newest segment has written or removed.
        self.first_changed: Index = 1

        # True if the newest segment discards all entries of the older segments.
        self.discards_older_segments = False

        # The header of the newest segment's last batch, or None if there is no readable one.
        self.last_batch: BatchHeader | None = None

    @property
    def last(self) -> Index:
        return self.first - 1 + len(self.entries)

    def checksum_at(self, index: Index) -> int:
        """Return the header checksum of the entry at ``index``, or ``UNKNOWN_CHECKSUM``."""
        if index < self.first:
            return self._checksum_before_first if index == self.first - 1 else UNKNOWN_CHECKSUM
        entry = self.entries[index - self.first]
        return entry.chain if entry.frame else UNKNOWN_CHECKSUM

    def begin_segment(self) -> None:
        """Reset the facts about the newest segment, because a newer segment follows."""
        self.first_changed = self.last + 1
        self.discards_older_segments = False
        self.last_batch = None

    def invalidate(self, index: Index, cause: Damage) -> None:
        """Replace the entry at ``index`` with a placeholder, and list it as faulty."""
        self.entries[index - self.first] = placeholder(index)
        self.faulty[index] = cause
        self.first_changed = min(self.first_changed, index)

    def truncate(self, start: Index) -> None:
        """Remove the entries from ``start`` onward."""
        if start > self.last:
            return
        if start < self.first:
            self.restart_at(start, UNKNOWN_CHECKSUM)
            return

        del self.entries[start - self.first :]
        self.first_changed = min(self.first_changed, start)
        self.faulty = {index: cause for index, cause in self.faulty.items() if index < start}

    def restart_at(self, first: Index, previous_checksum: int) -> None:
        """Discard all entries, and continue at ``first``, after an entry with this checksum."""
        self.first = first
        self.entries = []
        self.faulty = {}
        self.first_changed = first
        self.discards_older_segments = True
        self._checksum_before_first = previous_checksum

    def restart_after(self, snap: SnapshotMeta) -> None:
        """Discard all entries, so that the log continues directly after ``snap``."""
        self.restart_at(snap.index + 1, snap.chain)

    def accept_loss_from(self, start: Index) -> None:
        """Remove the entries from ``start`` onward, and stop suspecting data loss."""
        self.truncate(start)
        self.suspicion = None


def placeholder(index: Index) -> Entry:
    """Return a placeholder for an entry that is completely unreadable."""
    return Entry(index, NO_BALLOT, kind=0, frame=b"")


class DoubtfulEntries(msgspec.Struct, frozen=True):
    """The uncommitted entries from ``first`` to ``last``, which may have been replaced."""

    first: Index
    last: Index
    cause: Damage


class _DoubtfulNote(msgspec.Struct, eq=False):
    """The reasons why the latest note of one kind may not have been read."""

    # The location of unreadable bytes that may have contained such a note.
    gap: Damage | None = None

    corrupt: Damage | None = None  # The location of a note that was found but cannot be decoded.

    @property
    def damage(self) -> Damage | None:
        """The location of either reason, or None if there is no doubt."""
        return self.gap or self.corrupt

    def clear(self) -> None:
        """Drop both reasons, because a later note of this kind is intact."""
        self.gap = None
        self.corrupt = None


class Doubts:
    """The three doubts, and the events that raise and clear them."""

    def __init__(self) -> None:
        self.entries: DoubtfulEntries | None = None
        self.hard_state = _DoubtfulNote()
        self.epoch = _DoubtfulNote()

    # Events that raise doubts

    def on_gap(self, cause: Damage, uncommitted: DoubtfulEntries) -> None:
        """Raise all three doubts. An earlier doubt about entries takes precedence."""
        self.hard_state.gap = cause
        self.epoch.gap = cause
        if self.entries is None:
            self.entries = uncommitted

    def on_checksum_mismatch(self, uncommitted: DoubtfulEntries) -> None:
        """Doubt the uncommitted entries, because the next entry had a different predecessor."""
        self.entries = uncommitted

    def on_corrupt_hard_state(self, cause: Damage) -> None:
        self.hard_state.corrupt = cause

    def on_corrupt_epoch(self, cause: Damage) -> None:
        self.epoch.corrupt = cause

    # Events that clear doubts

    def on_checksum_match(self) -> None:
        """Trust the entries again, because the checksum proves that none was replaced."""
        self.entries = None

    def on_hard_state(self, *, is_of_known_epoch: bool) -> None:
        """Handle an intact hard state.

        If its promise belongs to a known epoch, no gap before it can have started a newer epoch.
        """
        self.hard_state.clear()
        if is_of_known_epoch:
            self.epoch.gap = None

    def on_epoch(self) -> None:
        self.epoch.clear()

    def on_no_note_lost(self) -> None:
        """Clear the doubts that gaps have raised, because the gaps held only entries."""
        self.entries = None
        self.hard_state.gap = None
        self.epoch.gap = None

    def on_new_segment(self) -> None:
        """Handle the start of a segment file, which repeats the hard state and the epoch."""
        self.hard_state.clear()
        self.epoch.clear()

    def take_entries(self) -> DoubtfulEntries | None:
        entries = self.entries
        self.entries = None
        return entries


class Replayer:
    """Applies the log records of the segment files to ``log``.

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
        """Apply one frame. Its log record is None if it is a note that cannot be decoded."""
        log = self.log
        match frame.log_record:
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
                pass  # Losing this note is harmless, because peers announce the epoch again.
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
            # A gap must have held a snapshot note, after which the log skipped to a higher index.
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
        doubtful = self._doubts.take_entries()
        if doubtful is None:
            return

        first = max(doubtful.first, self.log.first)
        last = min(doubtful.last, self.log.last)
        for index in range(first, last + 1):
            self.log.invalidate(index, doubtful.cause)
