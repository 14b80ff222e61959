"""Simulated log storage, which tracks the writes that survive a crash.

A drive holds the durable image of the log and the pending writes. ``MemoryDrive`` is a fast model
of the write-ahead log without files. ``WalDrive`` runs the production ``Wal`` on a simulated disk,
and checks after each crash that recovery returns the state after a whole number of writes
(guarantee D3 in ``core.contract``).

Snapshots are stored atomically here. The storage tests cover snapshot files.
"""

from collections.abc import Callable
from contextlib import suppress

from simulator.image import Image
from simulator.simdisk import PowerLost, SimDisk
from simulator.violation import Violation
from waypost._consensus.core.contract import (
    NO_BALLOT,
    Boot,
    Entry,
    HardState,
    Index,
    Nid,
    Seq,
    SnapshotMeta,
    Write,
)
from waypost._consensus.storage.wal import Wal
from waypost.errors import StorageFailed

Choose = Callable[[int], int]
"""``choose(n)`` returns a random number from 0 to n-1."""

SEGMENT_BYTES = 1 << 16
"""Size of a log segment. It is much smaller than in production, so that short runs can fill one."""
RETAINED_SNAPSHOTS = 2
"""The number of snapshots that a drive retains, as in production."""


class MemoryDrive:
    """An in-memory model of the write-ahead log that uses no files."""

    def __init__(self, choose: Choose) -> None:
        self.durable = Image()
        self.newest = Image()
        """The log including the ``pending`` writes. The oracle keeps it up to date."""
        self.pending: list[Write] = []
        self.snapshots: dict[Index, tuple[SnapshotMeta, bytes]] = {}
        self.applied: Index = 0
        """The applied index, which the next sync stores as the commit index."""
        self._choose = choose

    @property
    def wants_sync(self) -> bool:
        """True if any pending write requires a sync."""
        return any(write.sync for write in self.pending)

    def sync(self, count: int) -> Seq:
        """Make the first ``count`` pending writes durable, and return the last sequence number."""
        batch = self.pending[:count]
        self._put(batch)
        for write in batch:
            self.durable.apply(write)
        del self.pending[:count]
        if not self.pending:
            self._store_applied()
        return batch[-1].seq

    def flush(self) -> None:
        """Make all writes and the applied index durable, as a clean stop does."""
        if self.pending:
            self.sync(len(self.pending))
        self._store_applied()

    def _store_applied(self) -> None:
        hard, commit = self.durable.hard, min(self.applied, self.durable.last)
        if commit > hard.commit:
            self.durable.hard = HardState(hard.promised, hard.accepted, commit, hard.suspect)

    def crash(self, under_way: int, *, power: bool) -> None:
        """Simulate a process crash, or a power loss if ``power`` is set.

        The first ``under_way`` writes were in flight, and any prefix of them may survive.
        """
        self._crash_while_writing(self.pending[:under_way], power=power)
        self.pending.clear()
        self.applied = 0

    def fail_sync(self, count: int) -> None:
        """Simulate a failed sync. This model needs no action, because a crash always follows."""

    def boot(self) -> Boot:
        """Return the recovered state. Raise ``CorruptData`` if a node cannot start from it."""
        newest = self.newest_snapshot()
        if newest is not None:
            self.durable.join(newest[0])
        self.newest = self.durable.copy()
        return self.durable.boot()

    def newest_snapshot(self) -> tuple[SnapshotMeta, bytes] | None:
        """Return the metadata and data of the newest snapshot, or None if there is none."""
        return self.snapshots[max(self.snapshots)] if self.snapshots else None

    def keep_snapshot(self, snap: SnapshotMeta, data: bytes) -> None:
        """Store a snapshot, and delete all but the newest ``RETAINED_SNAPSHOTS``."""
        self.snapshots[snap.index] = (snap, data)
        for index in sorted(self.snapshots)[:-RETAINED_SNAPSHOTS]:
            del self.snapshots[index]

    def corrupt(self) -> str:
        """Corrupt part of the durable log. Return a description, or "" if the log is empty."""
        image, choose = self.durable, self._choose
        entries = image.entries
        if not entries:
            return ""
        kind, at = choose(4), choose(len(entries))
        entry = entries[at]
        if kind == 0:  # The disk lost data, and recovery detected the loss.
            lost = min(len(entries), 1 + choose(3))
            del entries[-lost:]
            image.faulty = {i: None for i in image.faulty if i <= image.last}
            image.hard = HardState(image.hard.accepted, image.hard.accepted, 0, suspect=True)
            return f"the last {lost} entries and the promised ballot are lost"
        if kind == 1 or not entry.frame:
            entries[at] = Entry(entry.index, NO_BALLOT, 0, b"")
            description = f"entry {entry.index} is unreadable"
        else:
            corrupted = entry.frame[:-1] + bytes((entry.frame[-1] ^ 1,))
            entries[at] = Entry(entry.index, entry.ballot, entry.kind, corrupted)
            description = f"the payload of entry {entry.index} is unreadable"
        image.faulty[entry.index] = None
        return description

    def _crash_while_writing(self, under_way: list[Write], *, power: bool) -> None:  # noqa: ARG002
        for write in under_way[: self._choose(len(under_way) + 1)]:
            self.durable.apply(write)

    def _put(self, batch: list[Write]) -> None:
        """Write the batch to files. Only ``WalDrive`` has files."""


class WalDrive(MemoryDrive):
    """A drive that runs the production write-ahead log on a simulated disk."""

    def __init__(self, choose: Choose, *, cluster: int, node: Nid) -> None:
        super().__init__(choose)
        self.notes: list[str] = []
        """The anomalies that recovery has reported."""
        self._disk = SimDisk()
        self._wal: Wal | None = None
        self._cluster = cluster
        self._node = node
        self._last_id = 0
        self._possible: list[Image] = []
        self._is_corrupt = False

    def boot(self) -> Boot:
        """Recover the log from its files."""
        newest = self.newest_snapshot()
        self._wal, boot = Wal.open(
            self._disk,
            cluster=self._cluster,
            node=self._node,
            snap=None if newest is None else newest[0],
            segment_bytes=SEGMENT_BYTES,
            has_peers=True,
            generate_id=self._generate_id,
        )
        self.notes += self._wal.warnings
        if not self._is_corrupt:
            self._check(boot, None if newest is None else newest[0])
        self._is_corrupt = False
        self.durable = Image.of(boot)
        self.newest = self.durable.copy()
        return boot

    def fail_sync(self, count: int) -> None:
        """Submit the first ``count`` pending writes with an injected sync error."""
        assert self._wal is not None, "The log must be opened before it is written."
        self._disk.fail("sync")
        with suppress(StorageFailed):
            self._wal.write(self.pending[:count])
        self._wal = None

    def corrupt(self) -> str:
        """Flip one bit in one of the last two segments, and return a description of the damage."""
        names = [name for name in self._disk.names() if name.endswith(".log")]
        if not names:
            return ""
        name = names[-1 - self._choose(min(2, len(names)))]
        used = len(self._disk.peek(name).rstrip(b"\0"))
        offset = self._choose(max(used, 1))
        self._disk.flip(name, offset, 1 << self._choose(8))
        self._is_corrupt = True
        return f"a bit flipped in {name} at offset {offset}"

    def flush(self) -> None:
        """Make all writes and the applied index durable, as a clean stop does."""
        super().flush()
        assert self._wal is not None, "The log must be opened before it is written."
        self._wal.sync_commit()

    def _store_applied(self) -> None:
        super()._store_applied()
        assert self._wal is not None, "The log must be opened before it is written."
        self._wal.record_progress(self.applied)

    def _put(self, batch: list[Write]) -> None:
        wal = self._wal
        assert wal is not None, "The log must be opened before it is written."
        wal.write(batch)
        mark = next((w.snap for w in reversed(batch) if w.snap is not None), None)
        if mark is not None and len(self.snapshots) == RETAINED_SNAPSHOTS:
            wal.drop_below(min(mark.index, *self.snapshots))

    def _crash_while_writing(self, under_way: list[Write], *, power: bool) -> None:
        wal, disk, choose = self._wal, self._disk, self._choose
        if wal is not None and under_way:
            disk.cut_after(choose(4))
            with suppress(PowerLost):
                wal.write(under_way)
        self._wal = None
        if power:
            disk.crash(choose)
        else:
            disk.kill()
        self._possible = [self.durable.copy()]
        for write in under_way:
            self._possible.append(self._possible[-1].copy())
            self._possible[-1].apply(write)

    def _check(self, boot: Boot, snap: SnapshotMeta | None) -> None:
        """Check that the recovered log matches the state after a whole number of writes."""
        if not self._possible:
            return
        found = _identity(boot)
        for image in self._possible:
            if snap is not None:
                image.join(snap)
            if _identity(image.boot()) == found:
                return
        raise Violation(
            "D3",
            f"Node {self._node} recovered {found}, which does not match the log after any whole "
            "number of writes. After all writes, the log would be "
            f"{_identity(self._possible[-1].boot())}.",
        )

    def _generate_id(self) -> int:
        self._last_id += 1
        return self._node << 32 | self._last_id


def _identity(boot: Boot) -> tuple[object, ...]:
    """Return a comparable summary of a log, without the commit index, which may lag."""
    last = boot.entries[-1] if boot.entries else None
    return (
        boot.hard.promised,
        boot.hard.accepted,
        boot.hard.suspect,
        boot.snap,
        len(boot.entries),
        0 if last is None else last.chain,
        boot.faulty,
        boot.epoch,
        boot.left,
    )
