"""The write-ahead log, which makes the writes of the consensus protocol durable in order.

``write`` combines any number of writes into one batch, using one ``pwritev`` of the already encoded
frames and one ``fdatasync``. A batch is atomic, so recovery always returns the state after a whole
number of writes (guarantee D3 in ``waypost._consensus.core.contract``).

On every start, the newest segment is copied to a new file. Any bytes that a failed fsync left in
the page cache therefore either become durable or disappear before they can be observed. If the
disk has no room for the copy, the log continues in the existing segment. If that is impossible too,
the log can only be read until a later write finds room for the copy.

``write``, ``record_progress`` and ``drop_below`` must be called from a single thread. ``prepare``
may run concurrently on another thread. After ``StorageFailed``, all operations are rejected and the
process must exit.
"""

import contextlib
import os
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from waypost._consensus.core.contract import (
    NO_SNAPSHOT,
    Boot,
    Nid,
    Seq,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import Index
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.batches import LogState, StoredBatch, batches_of, epochs_of
from waypost._consensus.storage.disk import Disk
from waypost._consensus.storage.restart import RecoveredDirectory, recover_directory
from waypost._consensus.storage.segments import NO_PREDECESSOR, LogPosition, Predecessor, Segments
from waypost.errors import ReadOnly

# The size of a segment file. Each segment is read into memory at startup, so segments are kept
# small.
SEGMENT_BYTES = 16 << 20


def random_id() -> int:
    return int.from_bytes(os.urandom(8), "little") or 1


class Wal:
    def __init__(self, segments: Segments, recovered: RecoveredDirectory) -> None:
        """Initialize the log from recovered state. Use ``Wal.open`` to create an instance."""
        log = recovered.log

        # Warnings from recovery. The caller should write them to the server log.
        self.warnings = recovered.warnings

        self._segments = segments

        # The recovered state while no segment is writable. The next write retries the copy.
        self._uncopied = None if segments.is_open else recovered

        # The state after the last batch that was written.
        self._state = LogState(
            last=log.last,
            last_checksum=log.checksum_at(log.last),
            hard=log.hard,
            snapshot=log.snapshot,
            epoch=recovered.boot.epoch,
            pending_epoch=recovered.boot.left,
        )

        self._durable_snapshot_index = log.snapshot.index
        self._durable_seq: Seq = 0

        # False from when `record_progress` stores a commit index until the next sync.
        self._is_commit_synced = True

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
    ) -> tuple[Wal, Boot]:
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

        new_state = replace(self._state)  # Change a copy, so that a failed write has no effect.
        batch = new_state.advance(writes, applied)
        sync = any(write.sync for write in writes)

        try:
            if self._uncopied is not None:
                _copy_newest(segments, self._uncopied)
                self._uncopied = None
            if not segments.has_room(batch.padded_bytes):
                self._start_next_segment(room=batch.padded_bytes)
            segments.append(batch)
            if sync:
                segments.sync()
        except OSError as error:
            raise segments.failed(f"writing {segments.name}", error) from error

        self._state = new_state
        if sync:
            self._durable_seq = writes[-1].seq
            self._durable_snapshot_index = new_state.snapshot.index
            self._is_commit_synced = True
        return self._durable_seq

    def _start_next_segment(self, room: int) -> None:
        """Continue the log in a new segment that has at least ``room`` free bytes."""
        state = self._state
        position = LogPosition(state.last + 1, state.last_checksum, state.hard, state.snapshot)
        # Each segment repeats the epoch notes, because older segments get deleted.
        epoch_notes = epochs_of(state.epoch, state.pending_epoch, state.last)
        self._segments.rotate(room, position, epoch_notes)

    def record_progress(self, applied: Index = 0) -> None:
        """Append a batch without entries that records the commit index and the synced offset.

        Call this when the log is idle. Without this record, recovery could mistake corruption in
        the last batch for an interrupted write and discard the batch. The batch is not synced.
        """
        segments = self._segments
        segments.check()
        if min(applied, self._state.last) > self._state.hard.commit:
            with contextlib.suppress(ReadOnly):
                self.write((), applied)
                self._is_commit_synced = False
        elif segments.has_unrecorded_sync:
            try:
                segments.append(
                    StoredBatch(frames=[], body_bytes=0, last=self._state.last, notes=0)
                )
            except OSError as error:
                raise segments.failed(f"writing {segments.name}", error) from error

    def sync_commit(self) -> None:
        """Make the commit index from ``record_progress`` durable, unless a later write has."""
        segments = self._segments
        segments.check()
        if not self._is_commit_synced:
            try:
                segments.sync()
            except OSError as error:
                raise segments.failed(f"writing {segments.name}", error) from error
            self._is_commit_synced = True
            self.record_progress()  # Record the offset up to which the file is now synced.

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
        assert index <= self._durable_snapshot_index, (
            f"Index {index} is beyond the last durable snapshot at {self._durable_snapshot_index}."
        )
        if not segments.is_open:
            return

        # ``sealed`` lists the segments before the active one, oldest first.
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
    """Open a segment for writing, or leave the log read-only if the disk has no room at all."""
    segments.newest_marker = recovered.newest_marker

    # Normally, the newest segment is copied to a new file of the full size.
    with contextlib.suppress(ReadOnly):
        _copy_newest(segments, recovered)
    if segments.is_open:
        return

    # The disk is full. Continuing in the existing file needs no new space.
    if _try_resume(segments, recovered):
        return

    # A copy with very little free space may still fit.
    try:
        _copy_newest(segments, recovered, is_small=True)
    except ReadOnly:
        if not recovered.segments:
            raise  # There is not even a log to read.
        # The node will serve the entries that it has read, so they must be durable.
        newest_file, _ = recovered.segments[-1]
        segments.sync_read_only(newest_file)


def _try_resume(segments: Segments, recovered: RecoveredDirectory) -> bool:
    """Continue in the newest segment if it is intact and writable. Return True on success."""
    log = recovered.log
    is_intact = not recovered.warnings and not log.discards_older_segments
    if is_intact and log.last_batch is not None:
        segments.sealed = list(recovered.segments[:-1])
        name, head = recovered.segments[-1]
        segments.resume(name, head, log.last_batch)
    return segments.is_open


def _copy_newest(
    segments: Segments, recovered: RecoveredDirectory, *, is_small: bool = False
) -> None:
    """Copy the newest segment to a new file and delete the files that the copy replaces."""
    log = recovered.log
    if log.discards_older_segments or not recovered.segments:
        # The copy will be the only segment.
        first = log.first
        previous_checksum = log.checksum_at(log.first - 1)
        predecessor = NO_PREDECESSOR
    else:
        # The older segments stay, and the copy takes the place of the newest one.
        segments.sealed = list(recovered.segments[:-1])
        _, head = recovered.segments[-1]
        first = head.first
        previous_checksum = head.chain
        predecessor = Predecessor(head.previous, head.previous_end)

    boot = recovered.boot
    epoch_notes = epochs_of(boot.epoch, pending_epoch=boot.left, last=first - 1)
    segments.begin(
        LogPosition(first, previous_checksum, log.hard, log.snapshot),
        number=recovered.highest_number + 1,
        predecessor=predecessor,
        batches=[*epoch_notes, *batches_of(log, first)],
        is_small=is_small,
    )

    replaced = [name for name, _ in recovered.segments[len(segments.sealed) :]]
    segments.delete((*recovered.stale, *replaced))
