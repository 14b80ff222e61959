"""The contents of the write-ahead log, as far as they have been read from disk at startup.

The log is stored in a sequence of *segment* files. ``replay`` reads their records in order, and
applies each record to a ``ReplayedLog``.

An unreadable entry is never silently dropped. It is listed in ``faulty``, and a placeholder keeps
the log contiguous if necessary.
"""

import msgspec

from waypost._consensus.core.contract import (
    NO_BALLOT,
    NO_SNAPSHOT,
    Entry,
    HardState,
    Index,
    SnapshotMeta,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.records import BatchHeader

UNKNOWN_CHECKSUM = 0
"""The value that stands for the checksum of an entry that is unreadable or not in the log."""


class Damage(msgspec.Struct, frozen=True):
    """A problem found in a file, and its location."""

    file: str
    offset: int
    what: str

    def __str__(self) -> str:
        return f"{self.what} ({self.file}, offset {self.offset})"


class ReplayedLog:
    """The entries of the log, the latest value of each other record, and the damage found."""

    def __init__(self) -> None:
        self.first: Index = 1
        """The index of the first item in ``entries``."""
        self.entries: list[Entry] = []
        self._checksum_before_first = UNKNOWN_CHECKSUM

        # The latest value of each record that is not an entry
        self.hard = HardState()
        """The node's promised ballots and its commit index."""
        self.snapshot = NO_SNAPSHOT
        self.epoch: Epoch | None = None
        """The latest epoch (period with fixed cluster members) that the node has started."""
        self.announced_epoch: Epoch | None = None
        """The latest epoch that the node has recorded before it could start that epoch."""

        # The damage
        self.faulty: dict[Index, Damage] = {}
        """The indexes of the entries that are unreadable or untrustworthy, with the cause."""
        self.suspicion: Damage | None = None
        """The damage that may have caused votes or acknowledged writes to be lost, or None."""
        self.warnings: list[Damage] = []
        """The anomalies to show to the operator, including those that caused no data loss."""

        # The facts that the node needs in order to copy or continue the newest segment at startup
        self.first_changed: Index = 1
        """The lowest index that the newest segment has written or removed."""
        self.discards_older_segments = False
        """True if the newest segment discards all entries of the older segments."""
        self.last_batch: BatchHeader | None = None
        """The header of the newest segment's last batch, or None if there is no readable one."""

    @property
    def last(self) -> Index:
        """The index of the last entry."""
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
