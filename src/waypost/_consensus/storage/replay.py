"""Rebuild the log from the records in its segment files, batch by batch, tolerating damage.

A *frame* is one stored record. It is either a log entry or a *note*, such as a truncation, the hard
state (promised ballots and commit index) or the start of an epoch. A ``Gap`` is a run of unreadable
bytes, which may have held any frames.

An unreadable entry is never silently dropped. It is listed in ``faulty``, and a placeholder keeps
the log contiguous if necessary. A lost note is harder to notice, so a gap raises three doubts:

1. The gap may have truncated or replaced the uncommitted entries before it. The doubt is cleared if
   the next entry repeats the checksum of its predecessor. Otherwise, those entries become faulty.
2. The gap may have held a newer hard state. A later hard state record clears the doubt.
3. The gap may have started a new epoch. A later epoch record clears the doubt, and so does a later
   hard state whose promise belongs to a known epoch.

Each batch header also counts the notes in its segment so far. If that many have been read, no note
was lost, which clears all three doubts. If doubt 2 or 3 remains at the end, it sets ``suspicion``.

This module performs no I/O. ``recovery`` decides which data may be dropped.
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


class Damage(msgspec.Struct, frozen=True):
    """A problem found in a file, and its location."""

    file: str
    offset: int
    what: str

    def __str__(self) -> str:
        return f"{self.what} ({self.file}, offset {self.offset})"


class _DoubtfulEntries(msgspec.Struct, frozen=True):
    """The entries from ``commit + 1`` to ``last``, which may be outdated.

    An unreadable part of the file may have contained a record that truncated or replaced them.
    """

    commit: Index
    last: Index
    where: Damage


class _DoubtfulRecord:
    """The reasons why the latest record of one kind may not have been read."""

    def __init__(self) -> None:
        self.gap: Damage | None = None
        """The location of unreadable bytes that may have contained such a record."""
        self.corrupt: Damage | None = None
        """The location of a record that was found but cannot be decoded."""

    @property
    def damage(self) -> Damage | None:
        """The location of either reason, or None if there is no doubt."""
        return self.gap or self.corrupt

    def clear(self) -> None:
        """Drop both reasons, because a later record of this kind is intact."""
        self.gap = None
        self.corrupt = None


class ReplayedLog:
    """The log replayed so far, with its latest hard state and snapshot marker.

    The caller invokes ``begin`` for each segment, ``apply`` for each batch, and ``finish`` at the
    end. A ``where`` argument is the location to report if data turns out to be missing.
    """

    def __init__(self) -> None:
        self.first: Index = 1
        """The index of the first item in ``entries``."""
        self.entries: list[Entry] = []
        self.faulty: dict[Index, Damage] = {}
        """The indexes of the entries that are unreadable or untrustworthy, with the cause."""
        self.hard = HardState()
        self.mark = NO_SNAPSHOT
        """The latest snapshot that the log has recorded."""
        self.epoch: Epoch | None = None
        self.left: Epoch | None = None
        """The epoch for which the node last left its old epoch, or None."""
        self.suspicion: Damage | None = None
        """The damage that may have caused votes or acknowledged writes to be lost, or None."""
        self.notes: list[Damage] = []
        """Warnings about all anomalies found, including those that caused no data loss."""
        self.low: Index = 1
        """The lowest log index that was written or truncated in the newest segment."""
        self.is_restarted = False
        """True if the newest segment discards all entries of the older segments."""
        self.tail: BatchHeader | None = None
        """The header of the last batch in the newest segment, or None if it has no batch."""

        self._chain = 0  # The checksum of entry self.first - 1, or 0 if unknown.
        self._notes_seen = 0  # The number of non-entry frames in the newest segment.
        self._lost_bytes = 0  # The number of unreadable bytes since the last intact batch header.
        self._lost_at: Damage | None = None  # The location of the latest unreadable bytes.

        # The three doubts that the module docstring describes
        self._entries_doubt: _DoubtfulEntries | None = None
        self._hard_state_doubt = _DoubtfulRecord()
        self._epoch_doubt = _DoubtfulRecord()

    @property
    def last(self) -> Index:
        """The index of the last entry."""
        return self.first - 1 + len(self.entries)

    @property
    def _epoch_number(self) -> int:
        return self.epoch.number if self.epoch is not None else 1

    def chain_at(self, index: Index) -> int:
        """Return the header checksum of the entry at ``index``, or 0 if it is unknown."""
        if index < self.first:
            return self._chain if index == self.first - 1 else 0
        entry = self.entries[index - self.first]
        return entry.chain if entry.frame else 0

    def begin(self, file: str, head: SegmentHead, *, is_oldest: bool) -> None:
        """Start replaying the next segment from the state stored in its header."""
        if is_oldest:
            self._restart(head.first, head.chain)
        else:
            self._end_log_at(
                head.first - 1, Damage(file, 0, "Entries before this segment are lost")
            )
            # A matching checksum proves that the last entry was not replaced.
            if head.chain and head.chain == self.chain_at(self.last):
                self._entries_doubt = None
            self._mark_doubtful_entries_faulty()

        # The header repeats the hard state, and every segment repeats the epoch records.
        self.hard = head.hard
        self.mark = head.snap
        self._hard_state_doubt.clear()
        self._epoch_doubt.clear()

        self._lost_bytes = 0
        self._notes_seen = 0
        self.low = self.last + 1
        self.is_restarted = False
        self.tail = None

    def apply(
        self,
        parts: Sequence[Frame | Gap],
        header: BatchHeader | None,
        where: Damage,
        *,
        is_damaged: bool,
    ) -> None:
        """Replay the frames of a batch. ``header`` is None if the batch header is unreadable."""
        self.tail = header
        if is_damaged:
            self.notes.append(where)

        for part in parts:
            if isinstance(part, Frame) and part.is_note:
                self._notes_seen += 1
        # If the counts agree, no note was lost, and any unreadable bytes held only entries.
        has_all_notes = header is not None and header.notes == self._notes_seen
        if has_all_notes:
            self._entries_doubt = None
            self._hard_state_doubt.gap = None
            self._epoch_doubt.gap = None

        for part in parts:
            if isinstance(part, Frame):
                self._apply_frame(part, where)
            else:
                self._lost_bytes += part.end - part.offset
                self._lost_at = where
                if not has_all_notes:
                    self._raise_doubts(where)

        if header is not None:
            self._end_log_at(header.last, where)
            self._lost_bytes = 0

    def finish(self) -> None:
        """Finish the replay, and record which entries or hard state may have been lost."""
        self._mark_doubtful_entries_faulty()
        self._suspect(self._hard_state_doubt.damage, "promises may be lost")

        epoch_damage = self._epoch_doubt.damage
        promised_epoch = self.hard.promised.epoch
        if epoch_damage is None and promised_epoch > self._epoch_number:
            what = f"The promises belong to the unknown epoch {promised_epoch}"
            epoch_damage = Damage("wal-*.log", 0, what)
        self._suspect(epoch_damage, "an epoch may be lost")

    def _suspect(self, damage: Damage | None, consequence: str) -> None:
        """Set ``suspicion`` to ``damage``, unless there is no damage or an earlier suspicion."""
        if damage is not None and self.suspicion is None:
            self.suspicion = Damage(damage.file, damage.offset, f"{damage.what}, so {consequence}")

    def _raise_doubts(self, where: Damage) -> None:
        """Record that the gap at ``where`` may have held any kind of note."""
        self._hard_state_doubt.gap = where
        self._epoch_doubt.gap = where
        if self._entries_doubt is None:
            self._entries_doubt = self._doubt_above_commit(self.last, where)

    def _apply_frame(self, frame: Frame, where: Damage) -> None:
        """Apply one frame. Its record is None if it is a note that cannot be decoded."""
        match frame.record:
            case Entry() as entry:
                self._append_entry(entry, frame.header.prev, where)
                if not frame.is_whole:
                    self.faulty[entry.index] = where
            case Hole(index):
                self._append_entry(_placeholder(index), prev=0, where=where)
                self.faulty[index] = where
            case Truncate(start):
                self._truncate(start)
            case SnapshotMeta() as snap:
                self.mark = snap
                if snap.index > self.last:
                    self._restart(snap.index + 1, snap.chain)
            case HardState() as hard:
                self.hard = hard
                if hard.promised.epoch <= self._epoch_number:
                    # The promised ballot does not belong to a newer epoch. The unreadable bytes
                    # therefore cannot have contained the record of a new epoch.
                    self._epoch_doubt.gap = None
                self._hard_state_doubt.clear()
            case EpochStarted(epoch):
                self.epoch = epoch
                self._epoch_doubt.clear()
            case EpochLeft(epoch):
                self.left = epoch
            case None if frame.header.kind == KIND_EPOCH:
                self._epoch_doubt.corrupt = where
            case None if frame.header.kind == KIND_LEFT:
                pass  # Losing this record is harmless, because peers announce the epoch again.
            case None:
                # Any other undecodable note counts as a lost hard state.
                self._hard_state_doubt.corrupt = where

    def _append_entry(self, entry: Entry, prev: int, where: Damage) -> None:
        """Append ``entry`` at its index. ``prev`` is the checksum expected of its predecessor."""
        index = entry.index
        self._end_log_at(index - 1, where)
        previous_checksum = self.chain_at(index - 1)  # This is 0 if that entry is unreadable.
        is_placeholder = not entry.frame
        if previous_checksum and prev == previous_checksum:
            self._entries_doubt = None  # The checksum proves that no earlier entry was replaced.
        elif previous_checksum and not is_placeholder and self._entries_doubt is None:
            what = f"Entry {index} does not follow the previous entry"
            where = Damage(where.file, where.offset, what)
            self._entries_doubt = self._doubt_above_commit(index - 1, where)
            self.notes.append(where)

        self._mark_doubtful_entries_faulty()
        self.entries.append(entry)

    def _end_log_at(self, last: Index, where: Damage) -> None:
        """Adjust the log so that it ends at index ``last``.

        Extra entries are removed. Missing entries are replaced by placeholders and marked as
        faulty.
        """
        if self.last > last:
            self._truncate(last + 1)
        missing = last - self.last
        most_lost_entries = self._lost_bytes // HEADER_BYTES  # Every entry has at least a header.
        if missing > most_lost_entries:
            # The unreadable region is too small to have held all missing entries. It must instead
            # have held a snapshot record, after which the log continued at a higher index.
            self._restart(last + 1, chain=0)
            return

        for index in range(self.last + 1, last + 1):
            self.entries.append(_placeholder(index))
            self.faulty[index] = self._lost_at or where

    def _doubt_above_commit(self, last: Index, where: Damage) -> _DoubtfulEntries:
        """Return the range of uncommitted entries that may be outdated.

        An unreadable part of the file may have contained a record that replaced these entries.
        """
        return _DoubtfulEntries(max(self.hard.commit, self.mark.index), last, where)

    def _mark_doubtful_entries_faulty(self) -> None:
        """Mark entries as faulty if an unreadable record may have replaced them."""
        if self._entries_doubt is None:
            return

        commit = self._entries_doubt.commit
        last = self._entries_doubt.last
        where = self._entries_doubt.where
        for index in range(max(commit + 1, self.first), min(last, self.last) + 1):
            self.entries[index - self.first] = _placeholder(index)
            self.faulty[index] = where
            self.low = min(self.low, index)
        self._entries_doubt = None

    def _truncate(self, start: Index) -> None:
        """Remove the entries from ``start`` onward."""
        if start > self.last:
            return
        if start < self.first:
            self._restart(start, chain=0)
            return

        del self.entries[start - self.first :]
        self.low = min(self.low, start)
        self.faulty = {index: cause for index, cause in self.faulty.items() if index < start}

    def _restart(self, first: Index, chain: int) -> None:
        """Empty the log and continue at index ``first``, after an entry with checksum ``chain``."""
        self.first = first
        self.entries = []
        self.faulty = {}
        self.low = first
        self.is_restarted = True
        self._chain = chain

    def cut(self, start: Index) -> None:
        """Drop the entries from ``start`` onward, and clear the data loss warning."""
        self._truncate(start)
        self.suspicion = None

    def restart_after(self, snap: SnapshotMeta) -> None:
        """Discard all entries, so that the log continues directly after ``snap``."""
        self._restart(snap.index + 1, snap.chain)


def _placeholder(index: Index) -> Entry:
    """Return a placeholder for an entry that is completely unreadable."""
    return Entry(index, NO_BALLOT, kind=0, frame=b"")
