"""Batches of encoded records that are ready to be written to a log segment.

A *frame* is one encoded record. A *note* is a frame that is not a log entry, such as the record of
a truncation or of a new epoch. ``records`` defines their byte layout.
"""

from collections.abc import Iterator

import msgspec

from waypost._consensus.core.contract import Index
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.records import (
    BATCH_HEADER_BYTES,
    encode_hole,
    encode_left,
    encode_started,
    encode_truncate,
    padded,
)
from waypost._consensus.storage.replayed_log import ReplayedLog

_BATCH_BYTES = 4 << 20
"""The approximate size of each batch when a segment is copied at startup.

Splitting the copy into batches bounds the size of each write.
"""


class StoredBatch(msgspec.Struct, frozen=True, gc=False):
    """A group of frames that are written atomically."""

    frames: list[bytes]
    body_bytes: int
    last: Index
    """The last index of the log after this batch."""
    notes: int
    """The number of frames that are not log entries."""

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
