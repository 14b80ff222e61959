"""Rebuilds the log from its frames, batch by batch, even if some are damaged.

A ``ReplayedLog`` has no gap, and its entries begin at ``first``.  An entry that was durable and has
become unreadable is in ``faulty``; it never just disappears.  An entry that a lost frame may have
replaced is not trusted.  Two things prove that nothing was replaced: the next intact batch header
counts the notes (frames that are not entries), and none is missing; or the ``prev`` of the next
entry equals the header checksum of the entry before it.

This module is pure.  It does not decide what may be cut; ``recovery`` does.
"""

from collections.abc import Sequence

import msgspec

from waypost._consensus.core.contract import NO_BALLOT, NO_SNAP, Entry, Hard, Index, Snap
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
    """Something that is not as it should be, and its place."""

    file: str
    offset: int
    what: str

    def __str__(self) -> str:
        return f"{self.file}: offset {self.offset}: {self.what}"


class _DoubtfulEntries(msgspec.Struct, frozen=True):
    """Frames were lost, and may have replaced the entries after ``commit`` and up to ``last``."""

    commit: Index
    last: Index
    where: Damage


class ReplayedLog:
    """The log so far, with the newest promises (``hard``) and snapshot mark (``mark``)."""

    def __init__(self) -> None:
        self.first: Index = 1
        self.entries: list[Entry] = []
        self.faulty: dict[Index, Damage] = {}
        self.hard = Hard()
        self.mark = NO_SNAP
        self.epoch: Epoch | None = None
        self.left: Epoch | None = None
        self.suspicion: Damage | None = None
        """Why promises or acknowledged writes may be missing."""
        self.notes: list[Damage] = []
        """Everything unusual, even if nothing was lost by it."""
        self.low: Index = 1
        """The lowest index that the newest segment has changed."""
        self.is_restarted = False
        """Whether the newest segment starts the log over, so that no older one matters."""
        self._chain = 0  # the header checksum of the entry before first; 0 if unknown
        self._notes_seen = 0  # in the newest segment
        self._lost_bytes = 0  # unreadable bytes since the last index was known for certain
        self._lost_at: Damage | None = None  # the last of them
        self._replaced: _DoubtfulEntries | None = None
        self._promises_lost: Damage | None = None  # in frames that are completely unreadable
        self._promises_damaged: Damage | None = None  # in a frame with an unreadable payload
        self._epoch_lost: Damage | None = None  # the same for the start of a newer epoch
        self._epoch_damaged: Damage | None = None

    @property
    def last(self) -> Index:
        """The index of the last entry."""
        return self.first - 1 + len(self.entries)

    @property
    def _epoch_number(self) -> int:
        return self.epoch.number if self.epoch is not None else 1

    def chain_at(self, index: Index) -> int:
        """Return the header checksum of the entry at ``index``; 0 if unknown."""
        if index < self.first:
            return self._chain if index == self.first - 1 else 0
        entry = self.entries[index - self.first]
        return entry.chain if entry.frame else 0

    def begin(self, file: str, head: SegmentHead, *, is_oldest: bool) -> None:
        """Continue with another segment.  Its head repeats the state before it."""
        if is_oldest:
            self._restart(head.first, head.chain)
        else:
            self._settle(head.first - 1, Damage(file, 0, "entries before this segment are lost"))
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

    def apply(
        self,
        parts: Sequence[Frame | Gap],
        header: BatchHeader | None,
        where: Damage,
        *,
        is_damaged: bool,
    ) -> None:
        """Apply the content of a batch.  ``header`` is None if it is unreadable."""
        if is_damaged:
            self.notes.append(where)
        self._notes_seen += sum(isinstance(part, Frame) and part.is_note for part in parts)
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
                self._replaced = self._replaced or self._doubt_above_commit(self.last, where)
        if header is not None:
            self._settle(header.last, where)
            self._lost_bytes = 0

    def finish(self) -> None:
        """End the log.  Whatever could not be proved by now stays in doubt."""
        self._distrust()
        lost = self._promises_lost or self._promises_damaged
        if lost is not None and self.suspicion is None:
            self.suspicion = Damage(lost.file, lost.offset, f"promises may be lost: {lost.what}")
        lost = self._epoch_lost or self._epoch_damaged
        if lost is None and self.hard.promised.epoch > self._epoch_number:
            lost = Damage("wal-*.log", 0, f"promises are of epoch {self.hard.promised.epoch}")
        if lost is not None and self.suspicion is None:
            self.suspicion = Damage(lost.file, lost.offset, f"an epoch may be lost: {lost.what}")

    def _take(self, frame: Frame, where: Damage) -> None:
        match frame.record:
            case Entry() as entry:
                self._put(entry, frame.header.prev, where)
                if not frame.is_whole:
                    self.faulty[entry.index] = where
            case Hole(index):
                self._put(_hole(index), 0, where)
                self.faulty[index] = where
            case Truncate(start):
                self._truncate(start)
            case Snap() as snap:
                self.mark = snap
                if snap.index > self.last:
                    self._restart(snap.index + 1, snap.chain)
            case Hard() as hard:
                self.hard = hard
                if hard.promised.epoch <= self._epoch_number:
                    self._epoch_lost = None  # a member's promises are of the epoch that it started
                self._promises_lost = self._promises_damaged = None
            case EpochStarted(epoch):
                self.epoch = epoch
                self._epoch_lost = self._epoch_damaged = None
            case EpochLeft(epoch):
                self.left = epoch
            case None if frame.header.kind == KIND_EPOCH:
                self._epoch_damaged = where
            case None if frame.header.kind == KIND_LEFT:
                pass  # harmless: any member of that epoch will announce it again
            case None:
                self._promises_damaged = where

    def _put(self, entry: Entry, prev: int, where: Damage) -> None:
        index = entry.index
        self._settle(index - 1, where)
        known = self.chain_at(index - 1)
        if known and prev == known:
            self._replaced = None
        elif known and entry.frame and self._replaced is None:
            what = f"entry {index} does not follow the one before it"
            where = Damage(where.file, where.offset, what)
            self._replaced = self._doubt_above_commit(index - 1, where)
            self.notes.append(where)
        self._distrust()
        self.entries.append(entry)

    def _settle(self, last: Index, where: Damage) -> None:
        """Make the log end at ``last``, as the lost frames would have done."""
        if self.last > last:
            self._truncate(last + 1)
        missing = last - self.last
        if missing > self._lost_bytes // HEADER_BYTES:
            # The lost bytes cannot have contained so many entries, but the mark of a newer
            # snapshot.
            self._restart(last + 1, 0)
            return
        for index in range(self.last + 1, last + 1):
            self.entries.append(_hole(index))
            self.faulty[index] = self._lost_at or where

    def _doubt_above_commit(self, last: Index, where: Damage) -> _DoubtfulEntries:
        """Note that frames are lost.  They cannot have replaced what was committed before."""
        return _DoubtfulEntries(max(self.hard.commit, self.mark.index), last, where)

    def _distrust(self) -> None:
        """Mark doubtful entries as faulty: nothing proves that they were not replaced."""
        if self._replaced is None:
            return
        commit, last, where = self._replaced.commit, self._replaced.last, self._replaced.where
        for index in range(max(commit + 1, self.first), min(last, self.last) + 1):
            self.entries[index - self.first] = _hole(index)
            self.faulty[index] = where
            self.low = min(self.low, index)
        self._replaced = None

    def _truncate(self, start: Index) -> None:
        if start > self.last:
            return
        if start < self.first:
            self._restart(start, 0)
            return
        del self.entries[start - self.first :]
        self.low = min(self.low, start)
        self._keep_faulty(0, start - 1)

    def _restart(self, first: Index, chain: int) -> None:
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
        """Drop the log from ``start`` on, and all doubts with it."""
        self._truncate(start)
        self.suspicion = None

    def restart_after(self, snap: Snap) -> None:
        """Start the log over after a snapshot."""
        self._restart(snap.index + 1, snap.chain)


def _hole(index: Index) -> Entry:
    return Entry(index, NO_BALLOT, 0, b"")
