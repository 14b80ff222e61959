"""The in-memory log, which holds the entries after ``base``.

The entries from ``base + 1`` to ``last`` are contiguous, their ballots never decrease, and each
entry's ``prev`` equals the ``chain`` of the previous entry. Two logs that have the same ballot at
an index are therefore equal up to that index. This is Raft's Log Matching property (figure 3). It
also holds for Sequence Paxos, where an entry keeps the ballot in which it was created.

An entry that is damaged on disk keeps its position and is listed in ``faulty`` until it is
repaired. This module tracks neither durability (see ``journal``) nor commitment.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter

from waypost._consensus.core.contract import FOREVER, SnapshotMeta
from waypost._consensus.core.entry import KIND_SEAL, NO_BALLOT, Ballot, Entry, Index
from waypost.errors import ProtocolViolation

_ballot_of = attrgetter("ballot")


class Log:
    """One member's in-memory log for the epoch with number ``epoch``."""

    __slots__ = (
        "_chain",
        "_entries",
        "_epoch",
        "base",
        "base_ballot",
        "faulty",
        "last",
        "seal",
    )

    def __init__(
        self, epoch: int, snap: SnapshotMeta, entries: Sequence[Entry], faulty: Sequence[Index]
    ) -> None:
        self._epoch = epoch

        # The entries in memory. The entry at an index has the position `index - base - 1`.
        self._entries: list[Entry] = []

        self.faulty: list[Index] = []  # The indexes of the damaged entries, in ascending order.

        # The index of the Seal entry that ends this epoch, or 0 if the log has no such entry. The
        # entry is not necessarily committed.
        self.seal: Index = 0

        self.base: Index  # The index just before the first entry in memory.
        self.base_ballot: Ballot
        self._chain: int  # The header checksum of the entry at `base`.
        self.last: Index  # The index of the last entry, or `base` if the log is empty.

        self.reset_to(snap)  # Sets the four attributes above.
        self._entries += entries
        self.last += len(entries)
        self.faulty += sorted(faulty)
        self._look_for_seal(entries)

    @property
    def chain(self) -> int:
        """The header checksum of the last entry, which the next entry must store as ``prev``."""
        return self._entries[-1].chain if self._entries else self._chain

    @property
    def last_ballot(self) -> Ballot:
        """The ballot of the last entry, or ``NO_BALLOT`` if that entry is completely unreadable."""
        return self._entries[-1].ballot if self._entries else self.base_ballot

    @property
    def first_fault(self) -> Index:
        """The index of the first damaged entry, or ``FOREVER`` if no entry is damaged."""
        return self.faulty[0] if self.faulty else FOREVER

    def ballot_at(self, index: Index) -> Ballot:
        """Return the ballot of the entry at ``index``. The lowest valid index is ``base``."""
        if index == self.base:
            return self.base_ballot
        assert self.base < index <= self.last, (
            f"Index {index} is outside {self.base} to {self.last}."
        )
        return self._entries[index - self.base - 1].ballot

    def at(self, index: Index) -> Entry:
        assert self.base < index <= self.last, (
            f"Index {index} is outside {self.base + 1} to {self.last}."
        )
        return self._entries[index - self.base - 1]

    def between(self, first: Index, last: Index) -> list[Entry]:
        """Return the entries from ``first`` to ``last``, inclusive."""
        assert self.base < first <= last + 1 <= self.last + 1, (
            f"Entries {first} to {last} are outside {self.base + 1} to {self.last}."
        )
        return self._entries[first - self.base - 1 : last - self.base]

    def holds(self, index: Index, ballot: Ballot) -> bool:
        return self.base <= index <= self.last and self.ballot_at(index) == ballot

    def frames(self, first: Index, bytes_max: int) -> tuple[tuple[bytes, ...], int]:
        """Return consecutive frames starting at index ``first``, and their total size.

        The size is limited to ``bytes_max``, except that the first frame is always included.
        """
        entries = self._entries
        start = first - self.base - 1
        frames = [entries[start].frame]
        size = len(frames[0])

        for position in range(start + 1, len(entries)):
            frame = entries[position].frame
            if size + len(frame) > bytes_max:
                break
            frames.append(frame)
            size += len(frame)

        return tuple(frames), size

    def append(self, entry: Entry) -> None:
        assert entry.index == self.last + 1, f"Expected entry {self.last + 1}, got {entry.index}."
        self._entries.append(entry)
        self.last += 1
        if entry.kind == KIND_SEAL:
            self._look_for_seal((entry,))

    def put(self, entries: Sequence[Entry]) -> None:
        """Append entries from another member. If they overlap the log, truncate the log first."""
        first = entries[0].index
        previous_position = first - self.base - 2  # The position of entry ``first - 1``.
        previous = self._entries[previous_position] if previous_position >= 0 else None
        # The chain is 0 if it is unknown (see ``is_unknown``). ``prev`` is then not checked.
        chain = previous.chain if previous else self._chain
        ballot = previous.ballot if previous else self.base_ballot

        for index, entry in enumerate(entries, first):
            breaks_chain = bool(chain) and entry.prev != chain
            if entry.index != index or breaks_chain or entry.ballot < ballot:
                raise ProtocolViolation(
                    f"Entry {entry.index} of ballot {entry.ballot} does not follow entry "
                    f"{index - 1} of ballot {ballot}. The sender's log is damaged."
                )
            chain = entry.chain
            ballot = entry.ballot

        if first <= self.last:
            self.truncate(first)
        assert first == self.last + 1, f"Expected entry {self.last + 1}, got {first}."
        self._entries += entries
        self.last += len(entries)
        self._look_for_seal(entries)

    def truncate(self, index: Index) -> None:
        """Remove the entries from ``index`` onward."""
        assert index > self.base, (
            f"Cannot truncate at {index}, because the log starts after {self.base}."
        )
        del self._entries[index - self.base - 1 :]
        self.last = index - 1
        del self.faulty[bisect_left(self.faulty, index) :]
        if self.seal >= index:
            self.seal = 0

    def drop(self, upto: Index) -> None:
        """Drop the entries up to ``upto``, which a snapshot covers."""
        if upto <= self.base:
            return
        entry = self.at(upto)
        del self._entries[: upto - self.base]
        self.base = upto
        self.base_ballot = entry.ballot
        self._chain = entry.chain
        del self.faulty[: bisect_right(self.faulty, upto)]

    def drop_covered_by(self, snap: SnapshotMeta) -> None:
        """Drop the entries that ``snap`` covers, even if they are damaged."""
        del self._entries[: snap.index - self.base]
        self.base = snap.index
        self.base_ballot = snap.ballot
        self._chain = snap.chain
        del self.faulty[: bisect_right(self.faulty, snap.index)]
        # If the Seal was unreadable in this log, only the snapshot shows that the epoch has ended.
        if snap.kind == KIND_SEAL and snap.ballot.epoch == self._epoch:
            self.seal = snap.index

    def reset_to(self, snap: SnapshotMeta) -> None:
        """Discard all entries, so that the log continues directly after ``snap``."""
        self._entries.clear()
        self.faulty.clear()
        self.base = snap.index
        self.last = snap.index
        self.seal = 0
        self.drop_covered_by(snap)

    def first_index_within(self, upto: Index, bytes_max: int) -> Index:
        """Return the lowest index from which the entries up to ``upto`` fit in ``bytes_max``."""
        size = 0
        for entry in reversed(self._entries[: upto - self.base]):
            size += len(entry.frame)
            if size > bytes_max:
                return entry.index + 1
        return self.base + 1

    def hint(self, prev: Index, ballot: Ballot) -> Index:
        """Return the highest index at which this log could match a peer's log.

        The peer's entry at index ``prev`` has the ballot ``ballot``. Ballots never decrease along a
        log, so local entries with a later ballot cannot match and are skipped (Raft, end of section
        5.3; ``findConflictByTerm`` in etcd-io/raft).
        """
        upto = min(prev, self.last)
        if upto <= self.base:
            return upto
        not_later_count = bisect_right(self._entries, ballot, hi=upto - self.base, key=_ballot_of)
        return self.base + not_later_count

    def could_have_checksum(self, index: Index, chain: int) -> bool:
        """Return True if the damaged entry at ``index`` could have the header checksum ``chain``.

        The checksum is compared with the entry's own header or, if that is unreadable, with the
        ``prev`` field of the next entry. If both are unreadable, a match is assumed, because a
        mismatch would cause all later entries to be discarded.
        """
        ours = self.at(index)
        if not is_unknown(ours):
            return ours.chain == chain
        after = self.at(index + 1) if index < self.last else None
        return after is None or is_unknown(after) or after.prev == chain

    def repair(self, entry: Entry) -> bool:
        """Replace a damaged entry with a copy received from a peer, and return True on success.

        The copy is accepted only if it matches a checksum in the local log.
        """
        index = entry.index
        position = bisect_left(self.faulty, index)
        if position == len(self.faulty) or self.faulty[position] != index:
            return False

        ours = self.at(index)
        # Compare with the damaged entry's own header or, without one, with the next ``prev``.
        if not is_unknown(ours):
            is_verified = ours.chain == entry.chain
        else:
            after = self.at(index + 1) if index < self.last else None
            is_verified = after is not None and not is_unknown(after) and after.prev == entry.chain

        if is_verified:
            self.replace(entry)
        return is_verified

    def replace(self, entry: Entry) -> None:
        """Replace a damaged entry with an intact copy, without verifying the copy."""
        self.faulty.remove(entry.index)
        self._entries[entry.index - self.base - 1] = entry
        if entry.kind == KIND_SEAL:
            self._look_for_seal((entry,))

    def _look_for_seal(self, entries: Sequence[Entry]) -> None:
        """Set ``seal`` to the first Seal of this epoch in ``entries``, unless it is already set."""
        for entry in entries:
            if entry.kind == KIND_SEAL and entry.ballot.epoch == self._epoch:
                if not self.seal:
                    self.seal = entry.index
                return


def is_unknown(entry: Entry) -> bool:
    """Return True if the entry is so damaged that even its header is unreadable.

    Such an entry is a placeholder without a ballot. Its ``frame`` is empty, so its ``chain`` is 0.
    """
    return entry.ballot == NO_BALLOT
