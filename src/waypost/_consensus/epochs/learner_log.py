"""The log of a learner, in memory and on its way to the disk.

``entries`` follow ``snap`` without a gap. Entries up to ``commit`` are committed. Later entries are
left over from a stopped core and may be replaced.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from waypost._consensus.core.contract import Entry, HardState, Index, Seq, SnapshotMeta
from waypost._consensus.core.entry import KIND_SEAL, NO_BALLOT, header_at, payload_is_whole
from waypost._consensus.core.epoch import Epoch
from waypost.errors import CorruptData


class _WriteInFlight(NamedTuple):
    seq: Seq
    last: Index  # The last index of the log after this write.


class LearnerWrites:
    """Tracks how much of a learner's log is on disk, which a member's core does itself."""

    def __init__(self, durable: Index) -> None:
        self.durable = durable
        self.in_flight: deque[_WriteInFlight] = deque()

    def started(self, seq: Seq, last: Index) -> None:
        """Record that the log will be on disk up to ``last`` once write ``seq`` has finished."""
        self.in_flight.append(_WriteInFlight(seq, last))

    def persisted(self, seq: Seq) -> None:
        while self.in_flight and self.in_flight[0].seq <= seq:
            self.durable = self.in_flight.popleft().last


class LearnerLog:
    def __init__(
        self,
        snap: SnapshotMeta,
        entries: Sequence[Entry],
        commit: Index,
        faulty: Sequence[Index] = (),
    ) -> None:
        self.snap = snap
        self.entries = list(entries)
        self._faulty: set[Index] = {index for index in faulty if index > snap.index}
        # An unreadable entry cannot be applied. Set the commit index to just before the first
        # unreadable entry, so that the entry is fetched again from a peer.
        if self._faulty:
            commit = min(commit, min(self._faulty) - 1)
        self.commit = max(snap.index, commit)
        assert self.commit <= self.last, (
            f"Commit index {self.commit} is beyond the last entry {self.last}."
        )

    @property
    def last(self) -> Index:
        return self.snap.index + len(self.entries)

    @property
    def faulty(self) -> tuple[Index, ...]:
        """The indexes of entries that cannot be read."""
        return tuple(sorted(self._faulty))

    def slice(self, first: Index, last: Index) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last``, inclusive."""
        snap_index = self.snap.index
        assert snap_index < first <= last + 1 <= self.last + 1, (
            f"Entries {first} to {last} are outside {snap_index + 1} to {self.last}."
        )
        return self.entries[first - snap_index - 1 : last - snap_index]

    def snapshot_meta_at(self, index: Index) -> SnapshotMeta:
        if index == self.snap.index:
            return self.snap
        entry = self.slice(index, index)[0]
        chain = entry.chain if entry.frame else 0  # 0 means that the checksum is unknown.
        return SnapshotMeta(index, entry.ballot, entry.kind, chain)

    def holds_up_to(self, epoch: Epoch) -> bool:
        """Return True if all entries that precede ``epoch`` are present and readable.

        The last of these entries must also have the ballot ``epoch.seal_ballot``, which proves that
        the local log leads up to this epoch.
        """
        last = epoch.first - 1
        if last <= self.snap.index:
            return True
        if last > self.last or any(index <= last for index in self._faulty):
            return False
        return self.entries[last - self.snap.index - 1].ballot == epoch.seal_ballot

    def take(self, entries: Sequence[Entry]) -> tuple[Index | None, tuple[Entry, ...]]:
        """Add committed entries, which must start at ``commit + 1``.

        Return the index at which to truncate the on-disk log (or None) and the entries to append.
        """
        self._require_continuation(entries)
        new = self._skip_present(entries)

        # If the first new entry conflicts with a local one, it replaces the rest of the local log.
        truncate_from: Index | None = None
        if new and new[0].index <= self.last:
            truncate_from = new[0].index
            self._truncate(truncate_from)

        self.entries += new
        self.commit = entries[-1].index
        return truncate_from, new

    def _skip_present(self, entries: Sequence[Entry]) -> tuple[Entry, ...]:
        """Return ``entries`` from the first one that the log lacks or has in a different form.

        The entries before that one equal a peer's copy, so they no longer count as faulty.
        """
        for position, entry in enumerate(entries):
            offset = entry.index - self.snap.index - 1
            is_present = entry.index <= self.last and self.entries[offset].frame == entry.frame
            if not is_present:
                return tuple(entries[position:])
            self._faulty.discard(entry.index)
        return ()

    def _require_continuation(self, entries: Sequence[Entry]) -> None:
        """Raise ``CorruptData`` unless ``entries`` directly follow the last committed entry."""
        index = self.commit
        chain = self.snapshot_meta_at(self.commit).chain
        for entry in entries:
            header = header_at(entry.frame)
            assert header is not None, "Entries must be parsed before they are added."
            # Each header repeats the checksum of the previous one. A ``chain`` of 0 is unknown.
            breaks_chain = chain not in (0, header.prev)
            if entry.index != index + 1 or breaks_chain:
                raise CorruptData(
                    f"Entry {entry.index} does not follow committed entry {index}, so the sender "
                    "has a different log. Stop that node and check its data directory."
                )
            index = entry.index
            chain = header.crc

    def _truncate(self, start: Index) -> None:
        assert start > self.commit, f"Committed entry {start} must not be removed."
        del self.entries[start - self.snap.index - 1 :]
        self._faulty = {index for index in self._faulty if index < start}

    def install(self, snap: SnapshotMeta) -> Index | None:
        """Install a newer snapshot.

        Return the index at which to truncate the on-disk log, or None if no truncation is needed.
        """
        assert snap.index > self.commit, f"Index {snap.index} is already committed."

        if snap.index <= self.last:
            local_entry = self.entries[snap.index - self.snap.index - 1]
            if local_entry.ballot == snap.ballot:
                self._drop_up_to(snap)
                self.commit = snap.index
                return None

        # The log does not lead up to the snapshot, so its uncommitted entries are removed.
        truncate_from = self.commit + 1 if self.commit < self.last else None
        self.entries = []
        self._faulty.clear()
        self.snap = snap
        self.commit = snap.index
        return truncate_from

    def compact(self, snap: SnapshotMeta) -> None:
        """Drop the entries that a durable snapshot covers."""
        assert snap.index <= self.commit, f"Snapshot {snap.index} covers uncommitted entries."
        if snap.index > self.snap.index:
            self._drop_up_to(snap)

    def _drop_up_to(self, snap: SnapshotMeta) -> None:
        del self.entries[: snap.index - self.snap.index]
        self._faulty = {index for index in self._faulty if index > snap.index}
        self.snap = snap

    def end_before(self, first: Index) -> Index | None:
        """Mark the entries before index ``first`` as committed, and remove all later entries.

        Return the index at which to truncate the on-disk log, or None if nothing was removed.
        """
        start = max(first, self.snap.index + 1)
        truncate_from = None
        if self.last >= start:
            truncate_from = start
            self._truncate(start)
        self.commit = self.last
        return truncate_from

    def with_commit(self, hard: HardState) -> HardState:
        return HardState(hard.promised, hard.accepted, self.commit, hard.suspect)


def count_before(entries: Sequence[Entry], epoch: Epoch | None, coming: Epoch | None) -> int:
    """Return how many of ``entries`` come before the start of the next epoch.

    If the next epoch is already known, it is ``coming``, and its first index marks the boundary.
    Otherwise, the current ``epoch`` ends with its Seal entry, which is included in the count.
    """
    for position, entry in enumerate(entries):
        if coming is not None:
            is_end = entry.index == coming.first - 1
        else:
            is_end = (
                epoch is not None and entry.kind == KIND_SEAL and entry.ballot.epoch == epoch.number
            )
        if is_end:
            return position + 1
    return len(entries)


def unreadable(entries: Sequence[Entry], above: Index) -> tuple[Index, ...]:
    """Return the indexes after ``above`` of entries whose payload is damaged or missing.

    Entries up to ``above`` have already been applied, so their payloads are not needed.
    """
    return tuple(
        entry.index for entry in entries if entry.index > above and not _is_readable(entry)
    )


def _is_readable(entry: Entry) -> bool:
    header = header_at(entry.frame)
    return (
        header is not None and entry.ballot != NO_BALLOT and payload_is_whole(header, entry.frame)
    )
