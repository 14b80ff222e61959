"""The state of a simulated log after a whole number of writes.

The oracle checks every message against the sender's durable image.
"""

from waypost._consensus.core.contract import (
    NO_BALLOT,
    NO_SNAPSHOT,
    Boot,
    Entry,
    HardState,
    Index,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Epoch

UNKNOWN_CHAIN = -1


class Image:
    """The contents of a log, including its promised ballots and epochs.

    ``entries`` start directly after ``snap``.
    """

    __slots__ = ("entries", "epoch", "faulty", "hard", "left", "snap")

    def __init__(self) -> None:
        self.hard = HardState()
        self.snap = NO_SNAPSHOT
        self.entries: list[Entry] = []
        self.faulty: dict[Index, None] = {}
        self.epoch: Epoch | None = None
        self.left: Epoch | None = None

    @classmethod
    def of(cls, boot: Boot) -> Image:
        """Create an image from the state recovered from a disk."""
        image = cls()
        image.hard, image.snap = boot.hard, boot.snap
        image.entries = list(boot.entries)
        image.faulty = dict.fromkeys(boot.faulty)
        image.epoch, image.left = boot.epoch, boot.left
        return image

    def copy(self) -> Image:
        """Return an independent copy."""
        other = Image()
        other.hard, other.snap = self.hard, self.snap
        other.entries, other.faulty = list(self.entries), dict(self.faulty)
        other.epoch, other.left = self.epoch, self.left
        return other

    @property
    def last(self) -> Index:
        """The index of the last entry."""
        return self.snap.index + len(self.entries)

    def chain_at(self, index: Index) -> int:
        """Return the header checksum of an entry, which identifies the whole log up to it."""
        at = index - self.snap.index - 1
        if 0 <= at < len(self.entries):
            entry = self.entries[at]
            return entry.chain if entry.frame else UNKNOWN_CHAIN
        return self.snap.chain if at == -1 else UNKNOWN_CHAIN

    def apply(self, write: Write) -> None:
        """Apply a write, in the order that ``Write`` describes."""
        if write.left is not None:
            self.left = write.left
        if write.truncate is not None:
            self._truncate(write.truncate)
        if write.entries:
            first = write.entries[0].index
            assert first == self.last + 1, f"Expected entry {self.last + 1}, but got {first}."
            self.entries.extend(write.entries)
        if write.snap is not None:
            self._drop_to(write.snap)
        if write.epoch is not None:
            self.epoch = write.epoch
            if self.left is not None and self.left.number <= write.epoch.number:
                self.left = None
        if write.hard is not None:
            self.hard = write.hard

    def join(self, snap: SnapshotMeta) -> None:
        """Continue after a newer snapshot found during recovery, as the write-ahead log does."""
        if snap.index <= self.snap.index:
            return
        at = snap.index - self.snap.index - 1
        fits = at < len(self.entries) and self.entries[at].ballot in (snap.ballot, NO_BALLOT)
        if not fits:
            self.entries.clear()
        self._drop_to(snap)

    def boot(self) -> Boot:
        """Return the state that a node would recover from this image."""

        hard = self.hard
        commit = min(max(hard.commit, self.snap.index), self.last)
        return Boot(
            HardState(hard.promised, hard.accepted, commit, hard.suspect),
            self.snap,
            tuple(self.entries),
            tuple(sorted(self.faulty)),
            self.epoch,
            self.left,
        )

    def _truncate(self, start: Index) -> None:
        del self.entries[max(0, start - self.snap.index - 1) :]
        if self.faulty:
            self.faulty = {index: None for index in self.faulty if index < start}

    def _drop_to(self, snap: SnapshotMeta) -> None:
        assert snap.index >= self.snap.index, (
            f"The snapshot moved back from {self.snap.index} to {snap.index}."
        )
        del self.entries[: snap.index - self.snap.index]
        self.snap = snap
        if self.faulty:
            self.faulty = {index: None for index in self.faulty if index > snap.index}
