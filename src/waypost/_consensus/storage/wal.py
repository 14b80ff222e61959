"""The write-ahead log, which makes a core's writes durable in order.

``write`` combines any number of writes into one batch, using one ``pwritev`` of the already encoded
frames and one ``fdatasync``. A batch is atomic, so recovery always returns the state after a whole
number of writes (guarantee D3 in ``waypost._consensus.core.contract``).

On every start, the newest segment is copied to a new file. Any bytes that a failed fsync left in
the page cache therefore either become durable or disappear before they can be observed. If the
disk has no room for the copy, the log continues in the existing segment. If that is impossible too,
the log can only be read until a later write finds room for the copy.

``write``, ``mark`` and ``drop_below`` must be called from a single thread. ``prepare`` may run
concurrently on another thread. After ``StorageFailed``, all operations are rejected and the process
must exit.
"""

import contextlib
import os
from collections.abc import Callable, Sequence

from waypost._consensus.core.contract import (
    NO_SNAPSHOT,
    Boot,
    HardState,
    Nid,
    Seq,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import Index
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.batches import StoredBatch, batches_of, epochs_of
from waypost._consensus.storage.disk import Disk
from waypost._consensus.storage.records import (
    encode_hard_state,
    encode_hole,
    encode_left,
    encode_snapmark,
    encode_started,
    encode_truncate,
)
from waypost._consensus.storage.restart import RecoveredDirectory, recover_directory
from waypost._consensus.storage.segments import LogPosition, Segments
from waypost.errors import ReadOnly

SEGMENT_BYTES = 16 << 20
"""The size of a segment file.

Each segment is read into memory at startup, so segments are kept small.
"""


def random_id() -> int:
    """Return a random nonzero 64-bit integer."""
    return int.from_bytes(os.urandom(8), "little") or 1


class Wal:
    """A node's write-ahead log."""

    def __init__(self, segments: Segments, recovered: RecoveredDirectory) -> None:
        """Initialize the log from recovered state. Use ``Wal.open`` to create an instance."""
        log = recovered.log
        self.notes = recovered.notes
        """Warnings from recovery. The caller should write them to the server log."""
        self._segments = segments
        self._uncopied = None if segments.is_open else recovered
        """The recovered state while no segment is writable. The next write retries the copy."""

        # The state of the log after the last batch
        self._last = log.last
        self._chain = log.chain_at(log.last)  # The last entry's checksum, or 0 if unknown.
        self._hard = log.hard  # The promised and accepted ballots, and the commit index.
        self._mark = log.mark  # The latest recorded snapshot.
        self._epoch = recovered.boot.epoch
        self._left = recovered.boot.left  # A newer epoch that this node has not started yet.

        self._durable_mark: Index = log.mark.index  # The index of ``_mark`` at the last sync.
        self._durable_seq: Seq = 0
        self._is_commit_synced = True  # False after ``mark`` has stored a commit index unsynced.

    @classmethod
    def open(
        cls,
        disk: Disk,
        *,
        cluster: int,
        node: Nid,
        snap: SnapshotMeta | None = None,
        snap_epoch: Epoch | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        has_peers: bool = False,
        accept_data_loss: bool = False,
        generate_id: Callable[[], int] = random_id,
    ) -> "tuple[Wal, Boot]":
        """Recover the log from disk and start a new segment.

        The node must not serve requests until this method returns. ``snap`` is the newest verified
        snapshot, and ``snap_epoch`` is the epoch stored in that snapshot.

        If the node has peers, any damage is reported in the returned ``Boot``. Without peers,
        damage raises ``CorruptData``. If ``accept_data_loss`` is True, the log is instead truncated
        at the first damaged entry.
        """
        segments = Segments(
            disk, cluster=cluster, node=node, segment_bytes=segment_bytes, generate_id=generate_id
        )
        try:
            recovered = recover_directory(
                disk,
                cluster=cluster,
                node=node,
                snap=snap or NO_SNAPSHOT,
                snap_epoch=snap_epoch,
                has_peers=has_peers,
                accept_data_loss=accept_data_loss,
            )
            _start(segments, recovered)
        except OSError as error:
            raise segments.failed("opening the log", error) from error
        return cls(segments, recovered), recovered.boot

    @property
    def durable_seq(self) -> Seq:
        """The sequence number up to which all writes since startup are durable."""
        return self._durable_seq

    @property
    def needs_segment(self) -> bool:
        """True if the active segment is half full and the next segment is not prepared yet."""
        return self._segments.needs_spare

    def has_room(self, size: int) -> bool:
        """Return True if ``size`` bytes can be written without a new segment."""
        return self._segments.has_room(size)

    def write(self, writes: Sequence[Write], applied: Index = 0) -> Seq:
        """Append ``writes`` as one batch, and return the last durable sequence number.

        The batch is synced to disk if any of the writes requires it. If a new segment is needed but
        the disk is full, raise ``ReadOnly`` without writing anything.

        The batch also raises the stored commit index to ``applied``. Every write that was issued
        before that entry was applied must be in this batch or an earlier one.
        """
        segments = self._segments
        segments.check()

        # Track the new state in local variables, so that a failed write leaves it unchanged.
        frames: list[bytes] = []
        last = self._last
        chain = self._chain
        hard = self._hard
        mark = self._mark
        epoch = self._epoch
        left = self._left
        entry_frames = 0
        sync = False

        for write in writes:
            if write.left is not None:
                left = write.left
                frames.append(encode_left(left))
            if write.truncate is not None:
                assert write.truncate <= last + 1, (
                    f"Truncation index {write.truncate} is beyond the log."
                )
                frames.append(encode_truncate(write.truncate))
                last = write.truncate - 1
                chain = 0  # The checksum of the new last entry is unknown.
            if write.entries:
                for entry in write.entries:
                    last += 1
                    assert entry.index == last, f"Expected entry {last}, got {entry.index}."
                    # An unreadable entry has no frame, and is stored as a placeholder.
                    frames.append(entry.frame or encode_hole(last))
                    if entry.frame:
                        entry_frames += 1
                chain = write.entries[-1].chain
            if write.snap is not None:
                mark = write.snap
                frames.append(encode_snapmark(mark))
                if mark.index > last:
                    last = mark.index
                    chain = mark.chain
            if write.epoch is not None:
                epoch = write.epoch
                frames.append(encode_started(epoch))
                if left is not None and left.number <= epoch.number:
                    left = None
            if write.hard is not None:
                hard = write.hard
                frames.append(encode_hard_state(hard))
            sync = sync or write.sync

        commit = min(applied, last)
        if commit > hard.commit:
            hard = HardState(hard.promised, hard.accepted, commit, hard.suspect)
            frames.append(encode_hard_state(hard))

        batch = StoredBatch(
            frames, body_bytes=sum(map(len, frames)), last=last, notes=len(frames) - entry_frames
        )
        try:
            if self._uncopied is not None:
                _copy_newest(segments, self._uncopied)
                self._uncopied = None
            if not segments.has_room(batch.padded_bytes):
                basis = LogPosition(self._last + 1, self._chain, self._hard, self._mark)
                # Each segment repeats the epoch records, because older ones get deleted.
                repeated = epochs_of(self._epoch, self._left, self._last)
                segments.rotate(batch.padded_bytes, basis, repeated)
            segments.append(batch)
            if sync:
                segments.sync()
        except OSError as error:
            raise segments.failed(f"writing {segments.name}", error) from error

        self._last = last
        self._chain = chain
        self._hard = hard
        self._mark = mark
        self._epoch = epoch
        self._left = left
        if sync:
            self._durable_seq = writes[-1].seq
            self._durable_mark = mark.index
            self._is_commit_synced = True
        return self._durable_seq

    def mark(self, applied: Index = 0) -> None:
        """Append a batch without entries that records the commit index and the durable offset.

        Call this when the log is idle. Without this record, recovery could mistake corruption in
        the last batch for an interrupted write and discard the batch. The batch is not synced.
        """
        segments = self._segments
        segments.check()
        if min(applied, self._last) > self._hard.commit:
            with contextlib.suppress(ReadOnly):
                self.write((), applied)
                self._is_commit_synced = False
        elif segments.needs_mark:
            try:
                segments.append(StoredBatch(frames=[], body_bytes=0, last=self._last, notes=0))
            except OSError as error:
                raise segments.failed(f"writing {segments.name}", error) from error

    def sync_commit(self) -> None:
        """Make the commit index that ``mark`` recorded durable, unless a later write has."""
        segments = self._segments
        segments.check()
        if not self._is_commit_synced:
            try:
                segments.sync()
            except OSError as error:
                raise segments.failed(f"writing {segments.name}", error) from error
            self._is_commit_synced = True
            self.mark()

    def prepare(self) -> None:
        """Preallocate the next segment. Raise ``ReadOnly`` if the disk is full."""
        self._segments.prepare()

    def drop_below(self, index: Index) -> None:
        """Delete the segments that contain only entries up to ``index``.

        The log must already contain a durable record of a snapshot at or above ``index``. Pass
        ``SnapshotStore.floor``, so that the entries after the older fallback snapshot are retained.
        """
        segments = self._segments
        segments.check()
        assert index <= self._durable_mark, (
            f"Index {index} is beyond the last durable snapshot at {self._durable_mark}."
        )
        if not segments.is_open:
            return

        # A segment ends just before the first index of the segment that follows it.
        next_firsts = [head.first for _, head in segments.sealed[1:]] + [segments.first]
        count = 0
        while count < len(segments.sealed) and next_firsts[count] <= index + 1:
            count += 1
        if count:
            try:
                segments.drop_sealed(count)
            except OSError as error:
                raise segments.failed("deleting old segments", error) from error

    def close(self) -> None:
        """Close the files without modifying the log."""
        self._segments.close()


def _start(segments: Segments, recovered: RecoveredDirectory) -> None:
    """Open a segment for writing, if the disk allows it.

    This first tries to copy the newest segment to a new file of the normal size. On a full disk, it
    tries to continue that segment in place if the log is intact, and then to copy it to a small
    file. If all of these fail, the log can only be read.
    """
    log = recovered.log
    segments.marker = recovered.marker
    with contextlib.suppress(ReadOnly):
        _copy_newest(segments, recovered)

    is_intact = not recovered.notes and not log.is_restarted
    if not segments.is_open and is_intact and log.tail is not None:
        segments.sealed = list(recovered.chain[:-1])
        name, head = recovered.chain[-1]
        segments.resume(name, head, log.tail)

    try:
        if not segments.is_open:
            _copy_newest(segments, recovered, is_small=True)
    except ReadOnly:
        if not recovered.chain:
            raise
        name, _ = recovered.chain[-1]
        segments.sync_unused(name)


def _copy_newest(
    segments: Segments, recovered: RecoveredDirectory, *, is_small: bool = False
) -> None:
    """Copy the newest segment to a new file and delete the files that the copy replaces."""
    log = recovered.log
    if log.is_restarted or not recovered.chain:
        # No older segment is kept, so the new one has no predecessor.
        first = log.first
        chain = log.chain_at(log.first - 1)
        previous = 0
        previous_end = 0
    else:
        # ``recovered.chain`` lists the log's segments, oldest first. The copy replaces the last.
        segments.sealed = list(recovered.chain[:-1])
        _, head = recovered.chain[-1]
        first = head.first
        chain = head.chain
        previous = head.previous
        previous_end = head.previous_end

    segments.begin(
        LogPosition(first, chain, log.hard, log.mark),
        number=recovered.number + 1,
        previous=previous,
        previous_end=previous_end,
        batches=[
            *epochs_of(recovered.boot.epoch, recovered.boot.left, first - 1),
            *batches_of(log, first),
        ],
        is_small=is_small,
    )

    replaced = [name for name, _ in recovered.chain[len(segments.sealed) :]]
    segments.delete((*recovered.stale, *replaced))
