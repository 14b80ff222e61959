"""Encode writes as batches for a segment, and track the state that they lead to, without I/O."""

from collections.abc import Iterator, Sequence

import msgspec

from waypost._consensus.core.contract import HardState, Index, SnapshotMeta, Write
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.records import (
    BATCH_HEADER_BYTES,
    encode_hard_state,
    encode_hole,
    encode_left,
    encode_snapmark,
    encode_started,
    encode_truncate,
    padded,
)
from waypost._consensus.storage.replay import UNKNOWN_CHECKSUM, ReplayedLog

# The approximate size of each batch when a segment is copied at startup, which bounds each write.
_BATCH_BYTES = 4 << 20


class StoredBatch(msgspec.Struct, frozen=True, gc=False):
    """A group of frames that are written atomically."""

    frames: list[bytes]
    body_bytes: int
    last: Index  # The last index of the log after this batch.
    notes: int

    @property
    def padded_bytes(self) -> int:
        """The size of the batch on disk, including its header and filler."""
        return padded(BATCH_HEADER_BYTES + self.body_bytes)


def epochs_of(
    epoch: Epoch | None, pending_epoch: Epoch | None, last: Index
) -> tuple[StoredBatch, ...]:
    """Return the batch that records the current and next epochs at the start of a new segment.

    ``epoch`` is the epoch that the node has started, and ``pending_epoch`` is the one that it will
    start next. Return an empty tuple if both are None. ``last`` is the last index of the log.
    """
    frames: list[bytes] = []
    if epoch is not None:
        frames.append(encode_started(epoch))
    if pending_epoch is not None:
        frames.append(encode_left(pending_epoch))
    if not frames:
        return ()
    batch = StoredBatch(frames, body_bytes=sum(map(len, frames)), last=last, notes=len(frames))
    return (batch,)


def batches_of(log: ReplayedLog, segment_first: Index) -> Iterator[StoredBatch]:
    """Yield batches that reproduce the log changes made in the newest segment.

    ``segment_first`` is the index that follows the last entry of the older segments.
    """
    frames: list[bytes] = []
    size = 0
    notes = 0
    # If the newest segment has removed entries of an older segment, the copy must do so too.
    if log.first_changed < segment_first:
        frames.append(encode_truncate(log.first_changed))
        size = len(frames[0])
        notes = 1

    last = log.first_changed - 1
    changed_entries = log.entries[log.first_changed - log.first :]
    for entry in changed_entries:
        frame = entry.frame
        if not frame:  # The entry is unreadable, so a placeholder is stored.
            frame = encode_hole(entry.index)
            notes += 1
        frames.append(frame)
        size += len(frame)
        last = entry.index
        if size >= _BATCH_BYTES:
            yield StoredBatch(frames, size, last, notes)
            frames = []
            size = 0
            notes = 0

    if frames:
        yield StoredBatch(frames, size, last, notes)


class LogState(msgspec.Struct, gc=False):
    """The state of the log after a batch. A new segment file starts by repeating this state."""

    last: Index
    last_checksum: int  # The header checksum of the entry at `last`, or `UNKNOWN_CHECKSUM`.
    hard: HardState
    snapshot: SnapshotMeta
    epoch: Epoch | None
    pending_epoch: Epoch | None  # A newer epoch that the node knows of, but has not started yet.

    def advance(self, writes: Sequence[Write], applied: Index) -> StoredBatch:
        """Apply ``writes`` to this state, and return the batch that stores them.

        The batch also raises the commit index to ``applied``, as far as the log reaches.
        """
        frames: list[bytes] = []
        entry_frames = 0
        last = self.last

        # ``Write`` defines the order in which its fields take effect.
        for write in writes:
            if write.left is not None:  # The node has left its epoch for this newer one.
                self.pending_epoch = write.left
                frames.append(encode_left(write.left))

            if write.truncate is not None:
                assert write.truncate <= last + 1, (
                    f"Truncation index {write.truncate} is beyond the log."
                )
                frames.append(encode_truncate(write.truncate))
                last = write.truncate - 1
                self.last_checksum = UNKNOWN_CHECKSUM

            if write.entries:
                for entry in write.entries:
                    last += 1
                    assert entry.index == last, f"Expected entry {last}, got {entry.index}."
                    if entry.frame:
                        frames.append(entry.frame)
                        entry_frames += 1
                    else:  # The entry is unreadable, so a placeholder is stored.
                        frames.append(encode_hole(last))
                self.last_checksum = write.entries[-1].chain

            if write.snap is not None:
                self.snapshot = write.snap
                frames.append(encode_snapmark(write.snap))
                if write.snap.index > last:  # The log continues after the snapshot.
                    last = write.snap.index
                    self.last_checksum = write.snap.chain

            if write.epoch is not None:
                self._start_epoch(write.epoch)
                frames.append(encode_started(write.epoch))

            if write.hard is not None:
                self.hard = write.hard
                frames.append(encode_hard_state(write.hard))

        self.last = last
        commit = min(applied, last)
        hard = self.hard
        if commit > hard.commit:
            self.hard = HardState(hard.promised, hard.accepted, commit, hard.suspect)
            frames.append(encode_hard_state(self.hard))

        return StoredBatch(
            frames, body_bytes=sum(map(len, frames)), last=last, notes=len(frames) - entry_frames
        )

    def _start_epoch(self, epoch: Epoch) -> None:
        self.epoch = epoch
        if self.pending_epoch is not None and self.pending_epoch.number <= epoch.number:
            self.pending_epoch = None
