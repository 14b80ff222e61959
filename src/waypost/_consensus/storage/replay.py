"""Rebuild the log from its frames, batch by batch, tolerating damage.

A ``ReplayedLog`` is contiguous from index ``first``. A durable entry that has become unreadable is
listed in ``faulty`` and is never silently dropped. An entry is also distrusted if a lost frame may
have replaced it, unless one of two checks rules that out. Either the next intact batch header's
count of notes (non-entry frames) shows that no note is missing, or the next entry's ``prev``
matches the entry's header checksum.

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


class ReplayedLog:
    """The log replayed so far, with its latest hard state and snapshot marker.

    The caller invokes ``begin`` for each segment, ``apply`` for each batch, and ``finish`` at the
    end. Unreadable bytes may have held any record, so they raise three doubts: about the
    uncommitted entries (``_replaced``), the hard state (``_promises_lost``) and the epoch
    (``_epoch_lost``). Later intact records can clear each doubt. Otherwise, the first doubt marks
    the entries as ``faulty``, and the other two set ``suspicion``.
    """

    def __init__(self) -> None:
        self.first: Index = 1
        self.entries: list[Entry] = []
        self.faulty: dict[Index, Damage] = {}
        self.hard = HardState()
        self.mark = NO_SNAPSHOT
        """The latest snapshot that the log has recorded."""
        self.epoch: Epoch | None = None
        self.left: Epoch | None = None
        """The epoch of the latest ``EpochLeft`` record, or None."""
        self.suspicion: Damage | None = None
        """The damage that may have caused votes or acknowledged writes to be lost, or None."""
        self.notes: list[Damage] = []
        """All anomalies found, including those that caused no data loss."""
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
        self._replaced: _DoubtfulEntries | None = None
        # The location of unreadable bytes that may have contained a hard state record.
        self._promises_lost: Damage | None = None
        self._promises_damaged: Damage | None = None  # A hard state record with a corrupt payload.
        # The location of unreadable bytes that may have contained an ``EpochStarted`` record.
        self._epoch_lost: Damage | None = None
        self._epoch_damaged: Damage | None = None  # An ``EpochStarted`` record that is corrupt.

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
            self._settle(head.first - 1, Damage(file, 0, "Entries before this segment are lost"))
            # A matching checksum proves that the last entry was not replaced.
            if head.chain and head.chain == self.chain_at(self.last):
                self._replaced = None
            self._distrust()

        self._lost_bytes = self._notes_seen = 0
        self.hard = head.hard
        self.mark = head.snap
        self._promises_lost = self._promises_damaged = None
        self._epoch_lost = self._epoch_damaged = None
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
            self._replaced = self._promises_lost = self._epoch_lost = None

        for part in parts:
            if isinstance(part, Frame):
                self._take(part, where)
                continue
            self._lost_bytes += part.end - part.offset
            self._lost_at = where
            if not has_all_notes:
                self._promises_lost = self._epoch_lost = where
                if self._replaced is None:
                    self._replaced = self._doubt_above_commit(self.last, where)

        if header is not None:
            self._settle(header.last, where)
            self._lost_bytes = 0

    def finish(self) -> None:
        """Finish the replay, and record which entries or hard state may have been lost."""
        self._distrust()
        lost = self._promises_lost or self._promises_damaged
        if lost is not None and self.suspicion is None:
            self.suspicion = Damage(lost.file, lost.offset, f"{lost.what}, so promises may be lost")

        lost = self._epoch_lost or self._epoch_damaged
        if lost is None and self.hard.promised.epoch > self._epoch_number:
            lost = Damage(
                "wal-*.log",
                0,
                f"The promises belong to the unknown epoch {self.hard.promised.epoch}",
            )
        if lost is not None and self.suspicion is None:
            self.suspicion = Damage(lost.file, lost.offset, f"{lost.what}, so an epoch may be lost")

    def _take(self, frame: Frame, where: Damage) -> None:
        """Apply one frame. Its record is None if it is a note that cannot be decoded."""
        match frame.record:
            case Entry() as entry:
                self._put(entry, frame.header.prev, where)
                if not frame.is_whole:
                    self.faulty[entry.index] = where
            case Hole(index):
                self._put(_hole(index), prev=0, where=where)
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
                    self._epoch_lost = None
                self._promises_lost = self._promises_damaged = None
            case EpochStarted(epoch):
                self.epoch = epoch
                self._epoch_lost = self._epoch_damaged = None
            case EpochLeft(epoch):
                self.left = epoch
            case None if frame.header.kind == KIND_EPOCH:
                self._epoch_damaged = where
            case None if frame.header.kind == KIND_LEFT:
                pass  # Losing this record is harmless, because peers announce the epoch again.
            case None:
                self._promises_damaged = where

    def _put(self, entry: Entry, prev: int, where: Damage) -> None:
        """Append ``entry`` at its index. ``prev`` is the checksum that it expects before it."""
        index = entry.index
        self._settle(index - 1, where)
        known = self.chain_at(index - 1)  # This is 0 if the previous entry is unreadable.
        if known and prev == known:
            self._replaced = None  # The checksum proves that no earlier entry was replaced.
        elif known and entry.frame and self._replaced is None:
            what = f"Entry {index} does not follow the previous entry"
            where = Damage(where.file, where.offset, what)
            self._replaced = self._doubt_above_commit(index - 1, where)
            self.notes.append(where)

        self._distrust()
        self.entries.append(entry)

    def _settle(self, last: Index, where: Damage) -> None:
        """Adjust the log so that it ends at index ``last``.

        Extra entries are removed. Missing entries are replaced by placeholders and marked as
        faulty.
        """
        if self.last > last:
            self._truncate(last + 1)
        missing = last - self.last
        if missing > self._lost_bytes // HEADER_BYTES:
            # The unreadable region is too small to have held all missing entries. It must instead
            # have held a snapshot record, after which the log continued at a higher index.
            self._restart(last + 1, chain=0)
            return

        for index in range(self.last + 1, last + 1):
            self.entries.append(_hole(index))
            self.faulty[index] = self._lost_at or where

    def _doubt_above_commit(self, last: Index, where: Damage) -> _DoubtfulEntries:
        """Return the range of uncommitted entries that may be outdated.

        An unreadable part of the file may have contained a record that replaced these entries.
        """
        return _DoubtfulEntries(max(self.hard.commit, self.mark.index), last, where)

    def _distrust(self) -> None:
        """Mark entries as faulty if an unreadable record may have replaced them."""
        if self._replaced is None:
            return

        commit = self._replaced.commit
        last = self._replaced.last
        where = self._replaced.where
        for index in range(max(commit + 1, self.first), min(last, self.last) + 1):
            self.entries[index - self.first] = _hole(index)
            self.faulty[index] = where
            self.low = min(self.low, index)
        self._replaced = None

    def _truncate(self, start: Index) -> None:
        if start > self.last:
            return
        if start < self.first:
            self._restart(start, chain=0)
            return

        del self.entries[start - self.first :]
        self.low = min(self.low, start)
        self._keep_faulty(0, start - 1)

    def _restart(self, first: Index, chain: int) -> None:
        """Empty the log and continue at index ``first``, after an entry with checksum ``chain``."""
        self.first = first
        self.entries = []
        self.faulty = {}
        self.low = first
        self.is_restarted = True
        self._chain = chain

    def _keep_faulty(self, first: Index, last: Index) -> None:
        if self.faulty:
            self.faulty = {i: why for i, why in self.faulty.items() if first <= i <= last}

    def cut(self, start: Index) -> None:
        """Drop the entries from ``start`` onward, and clear the data loss warning."""
        self._truncate(start)
        self.suspicion = None

    def restart_after(self, snap: SnapshotMeta) -> None:
        """Discard all entries, so that the log continues directly after ``snap``."""
        self._restart(snap.index + 1, snap.chain)


def _hole(index: Index) -> Entry:
    """Return a placeholder for an entry that is completely unreadable."""
    return Entry(index, NO_BALLOT, 0, b"")
