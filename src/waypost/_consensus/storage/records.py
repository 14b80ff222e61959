"""The byte layout of a segment: its header, its batches and their notes.

A segment starts with two copies of its header, in separate sectors, so that a torn write or a
damaged sector cannot destroy both. The header repeats the hard state and the latest snapshot
metadata, so earlier segments can be deleted.

A batch consists of a 56-byte header, frames, and filler up to the next multiple of 512 bytes. All
frames use the header described in ``waypost._consensus.core.entry``.

Two properties make damage recognizable:

* Each 512-byte sector belongs to only one batch, so a torn write cannot damage an earlier batch.
* The filler is nonzero, so a fully written sector starts or ends with eight zero bytes only if a
  field or payload happens to be zero there. Unwritten sectors read as zeros, which distinguishes a
  torn write from corruption (see ``sector_is_missing``).

The functions are pure. They return None for invalid data and leave its interpretation to
``recovery``.
"""

import struct
import zlib
from collections.abc import Sequence

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._consensus.core.contract import HardState, SnapshotMeta
from waypost._consensus.core.entry import (
    HEADER_BYTES,
    LOCAL_KINDS,
    NO_BALLOT,
    Ballot,
    Entry,
    FrameHeader,
    Index,
    header_at,
    pack,
    payload_is_whole,
)
from waypost._consensus.core.epoch import Epoch, decode_epoch, encode_epoch
from waypost.errors import unsupported_format

# The smallest sector size of common disks, in bytes. A crash can interrupt a write at any sector
# boundary, so batches are aligned to this size.
SECTOR = 512

BODY_START = 2 * SECTOR  # The offset of the first batch in a segment.
BATCH_HEADER_BYTES = 56

# The kinds of notes. Log entries use the kinds below ``LOCAL_KINDS``.
KIND_HARD = LOCAL_KINDS
KIND_TRUNCATE = LOCAL_KINDS + 1
KIND_SNAPMARK = LOCAL_KINDS + 2
KIND_HOLE = LOCAL_KINDS + 3
KIND_EPOCH = LOCAL_KINDS + 4
KIND_LEFT = LOCAL_KINDS + 5

_SUSPECT = 1  # The flag in a hard state frame that stores `HardState.suspect`.

FILLER = memoryview(b"\xa5" * SECTOR)
_FILLER_BYTES = bytes(FILLER)

_BATCH_MAGIC = 0x48425057  # The ASCII bytes "WPBH" in little-endian order.

# The layout of a batch header. `batch_at` lists the fields in order.
_BATCH = struct.Struct("<IIQQIIQQII")

# The fields of a batch header after its magic number and its checksum.
_BATCH_TAIL = struct.Struct("<QQIIQQII")

# The offset of `_BATCH_TAIL` within a batch header. The checksum covers only the tail.
_TAIL_START = _BATCH.size - _BATCH_TAIL.size

_FRAME_ALIGNMENT = 8  # Every frame starts at a multiple of this number of bytes.

# The payload of a hard state frame: the accepted ballot and four unused bytes.
_ACCEPTED = struct.Struct("<QQII")

# The version of the log format. Lower numbers belong to builds that were never released.
VERSION = 3

# The layout of one copy of the header. `encode_head` lists the fields in order.
_HEAD = struct.Struct("<8sIQQQIQIQQIQQIQBQQQIBIQQQQ")

_HEAD_MAGIC = b"WAYPOST\n"


class BatchHeader(msgspec.Struct, frozen=True, gc=False):
    offset: int
    body_bytes: int
    frames: int  # The number of frames in the batch.
    durable_end: int  # The offset up to which the segment was synced when this batch was written.
    last: Index  # The last index of the log after this batch.
    frames_crc: int

    # The number of notes (frames other than log entries) in the segment so far. The count includes
    # this batch.
    notes: int

    @property
    def body(self) -> int:
        """The offset of the first frame."""
        return self.offset + BATCH_HEADER_BYTES

    @property
    def end(self) -> int:
        """The offset of the next batch."""
        return padded(self.body + self.body_bytes)


class Truncate(msgspec.Struct, frozen=True, gc=False):
    """A log record stating that the entries from index ``start`` onward were removed."""

    start: Index


class Hole(msgspec.Struct, frozen=True, gc=False):
    """A placeholder for an entry that is completely unreadable."""

    index: Index


class EpochStarted(msgspec.Struct, frozen=True, gc=False):
    """A log record stating that this node has started ``epoch``."""

    epoch: Epoch


class EpochLeft(msgspec.Struct, frozen=True, gc=False):
    """A log record stating that this node has left its old epoch and will start ``epoch`` next."""

    epoch: Epoch


LogRecord = Entry | HardState | Truncate | SnapshotMeta | Hole | EpochStarted | EpochLeft


class Frame(msgspec.Struct, frozen=True, gc=False):
    """A frame read from disk.

    ``log_record`` is set for every log entry, even if its payload is damaged (``is_whole`` is then
    False). It is None for a note that is damaged or of an unknown kind.
    """

    offset: int
    header: FrameHeader
    is_whole: bool
    log_record: LogRecord | None

    @property
    def end(self) -> int:
        """The offset of the next frame."""
        return self.offset + self.header.frame_bytes

    @property
    def is_note(self) -> bool:
        return self.header.kind >= LOCAL_KINDS

    @property
    def is_sound(self) -> bool:
        """True if the frame is intact and could be decoded."""
        return self.is_whole and self.log_record is not None


class Gap(msgspec.Struct, frozen=True, gc=False):
    """A byte range that should contain frames but has no valid frame header."""

    offset: int
    end: int


def padded(offset: int) -> int:
    """Round ``offset`` up to the next sector boundary."""
    return offset + (-offset % SECTOR)


def encode_batch_header(
    segment: int,
    offset: int,
    body_bytes: int,
    frames: int,
    durable_end: int,
    last: Index,
    frames_crc: int,
    notes: int,
) -> bytes:
    tail = _BATCH_TAIL.pack(
        segment, offset, body_bytes, frames, durable_end, last, frames_crc, notes
    )
    return _BATCH_MAGIC.to_bytes(4, "little") + zlib.crc32(tail).to_bytes(4, "little") + tail


def batch_at(data: bytes, offset: int, segment: int) -> BatchHeader | None:
    """Return the batch header at ``offset``, or None if there is no valid header there.

    A header is only valid if it contains the segment id ``segment``.
    """
    if offset < 0 or offset + BATCH_HEADER_BYTES > len(data):
        return None

    (
        magic,
        crc,
        stored_segment,
        stored_offset,
        body_bytes,
        frames,
        durable_end,
        last,
        frames_crc,
        notes,
    ) = _BATCH.unpack_from(data, offset)
    if magic != _BATCH_MAGIC or stored_segment != segment or stored_offset != offset:
        return None
    if zlib.crc32(data[offset + _TAIL_START : offset + BATCH_HEADER_BYTES]) != crc:
        return None
    return BatchHeader(offset, body_bytes, frames, durable_end, last, frames_crc, notes)


def next_batch(data: bytes, offset: int, segment: int) -> BatchHeader | None:
    """Return the first valid batch header at or after ``offset``, or None if there is none."""
    magic = _BATCH_MAGIC.to_bytes(4, "little")
    offset = data.find(magic, offset)
    while offset >= 0:
        if offset % SECTOR == 0:
            header = batch_at(data, offset, segment)
            if header is not None:
                return header
        offset = data.find(magic, offset + 1)
    return None


def frames_crc(frames: Sequence[bytes]) -> int:
    """Return a combined checksum of the frames, computed from their header checksums.

    The batch header stores this value, so that recovery can verify that the frames belong to the
    batch. A frame's header checksum is its first four bytes.
    """
    return zlib.crc32(b"".join([frame[:4] for frame in frames]))


def encode_hard_state(hard: HardState) -> bytes:
    accepted = hard.accepted
    payload = _ACCEPTED.pack(accepted.epoch, accepted.round, accepted.node, 0)
    flags = _SUSPECT if hard.suspect else 0
    return pack(KIND_HARD, hard.commit, hard.promised, payload, flags=flags)


def encode_truncate(start: Index) -> bytes:
    return pack(KIND_TRUNCATE, start, NO_BALLOT)


def encode_snapmark(snap: SnapshotMeta) -> bytes:
    # The note has no payload, so the header's ``prev`` and ``flags`` fields carry the values.
    return pack(KIND_SNAPMARK, snap.index, snap.ballot, prev=snap.chain, flags=snap.kind)


def encode_hole(index: Index) -> bytes:
    return pack(KIND_HOLE, index, NO_BALLOT)


def encode_started(epoch: Epoch) -> bytes:
    return pack(KIND_EPOCH, epoch.first, epoch.seal_ballot, encode_epoch(epoch))


def encode_left(epoch: Epoch) -> bytes:
    return pack(KIND_LEFT, epoch.first, epoch.seal_ballot, encode_epoch(epoch))


def body_at(data: bytes, start: int, end: int) -> list[Frame | Gap]:
    """Return the frames and damaged ranges between offsets ``start`` and ``end``.

    After a damaged range, the scan looks for the next frame header at every 8-byte boundary. The
    padding at the end of a batch is not reported as damage.
    """
    parts: list[Frame | Gap] = []
    at = start
    lost_from: int | None = None  # The start of the damaged range that is being skipped.
    while at < end:
        header = header_at(data, at)
        if header is not None and at + header.frame_bytes <= end:
            if lost_from is not None:
                parts.append(Gap(lost_from, at))
                lost_from = None
            frame = _frame(data, at, header)
            parts.append(frame)
            at = frame.end
        elif end - at < SECTOR and data[at:end] == _FILLER_BYTES[: end - at]:
            break  # Only the filler at the end of the batch is left.
        else:
            if lost_from is None:
                lost_from = at
            at += _FRAME_ALIGNMENT

    if lost_from is not None:
        parts.append(Gap(lost_from, min(at, end)))
    return parts


def _frame(data: bytes, offset: int, header: FrameHeader) -> Frame:
    is_whole = payload_is_whole(header, data, offset)
    return Frame(offset, header, is_whole, _log_record(data, offset, header, is_whole=is_whole))


def _log_record(
    data: bytes, offset: int, header: FrameHeader, *, is_whole: bool
) -> LogRecord | None:
    """Decode a frame. Return None for a note that is damaged or of an unknown kind."""
    kind = header.kind
    if kind < LOCAL_KINDS:
        return Entry(header.index, header.ballot, kind, data[offset : offset + header.frame_bytes])
    if not is_whole:
        return None

    # A note stores its values in the header fields, as in the ``encode_`` functions.
    log_record: LogRecord | None = None
    if kind == KIND_HARD and header.length == _ACCEPTED.size:
        epoch, round_, node, _ = _ACCEPTED.unpack_from(data, offset + HEADER_BYTES)
        is_suspect = bool(header.flags & _SUSPECT)
        log_record = HardState(
            promised=header.ballot,
            accepted=Ballot(epoch, round_, node),
            commit=header.index,
            suspect=is_suspect,
        )
    elif kind == KIND_TRUNCATE:
        log_record = Truncate(header.index)
    elif kind == KIND_SNAPMARK:
        log_record = SnapshotMeta(header.index, header.ballot, kind=header.flags, chain=header.prev)
    elif kind == KIND_HOLE:
        log_record = Hole(header.index)
    elif kind in (KIND_EPOCH, KIND_LEFT):
        log_record = _epoch_note(kind, payload_at(header, data, offset))
    return log_record


def payload_at(header: FrameHeader, data: bytes, offset: int) -> bytes:
    """Return the payload of the frame at ``offset``, without its padding."""
    begin = offset + HEADER_BYTES
    return data[begin : begin + header.length]


def _epoch_note(kind: int, payload: bytes) -> LogRecord | None:
    try:
        epoch = decode_epoch(payload)
    except UNDECODABLE:
        return None  # The note is intact, so it may come from a newer Waypost version.
    return EpochStarted(epoch) if kind == KIND_EPOCH else EpochLeft(epoch)


def sector_is_missing(data: bytes, start: int, end: int) -> bool:
    """Return True if a sector between ``start`` and ``end`` appears to be partly unwritten.

    Such a sector starts or ends with zeros, or extends past the end of the file.
    """
    zeros = bytes(8)
    for offset in range(start - start % SECTOR, end, SECTOR):
        sector = data[offset : offset + SECTOR]
        if len(sector) < SECTOR or sector.startswith(zeros) or sector.endswith(zeros):
            return True
    return False


class SegmentHead(msgspec.Struct, frozen=True, gc=False):
    """A segment header, which identifies the segment and records the log state at its start."""

    cluster: int
    node: int
    number: int  # The segment's sequence number, which increases with every new segment.

    # A random id that every batch header of this segment repeats. Recovery checks it, so that
    # leftover data from another file is not mistaken for a batch.
    segment: int

    first: Index  # The index that follows the last entry of the previous segment.
    chain: int  # The header checksum of the last entry before this segment, or 0 if unknown.
    hard: HardState
    snap: SnapshotMeta  # The newest snapshot that was recorded before this segment.
    previous: int  # The number of the previous segment, or 0 if the log starts with this one.
    previous_end: int  # The number of durable bytes in the previous segment.

    # The number of bytes that had been synced when the temporary file was renamed.
    durable_end: int

    size: int  # The preallocated size of the file.


def encode_head(head: SegmentHead) -> bytes:
    """Encode a segment header. The result contains two identical copies for redundancy."""
    hard = head.hard
    snap = head.snap
    data = _HEAD.pack(
        _HEAD_MAGIC,
        VERSION,
        head.cluster,
        head.number,
        head.segment,
        head.node,
        head.first,
        head.chain,
        hard.promised.epoch,
        hard.promised.round,
        hard.promised.node,
        hard.accepted.epoch,
        hard.accepted.round,
        hard.accepted.node,
        hard.commit,
        hard.suspect,
        snap.index,
        snap.ballot.epoch,
        snap.ballot.round,
        snap.ballot.node,
        snap.kind,
        snap.chain,
        head.previous,
        head.previous_end,
        head.durable_end,
        head.size,
    )

    # Each copy fills one sector, whose last four bytes are the checksum of the rest.
    copy = data.ljust(SECTOR - 4, b"\0")
    return (copy + zlib.crc32(copy).to_bytes(4, "little")) * 2


def head_version(data: bytes) -> int | None:
    """Return the format version in a segment header, or None if both header copies are damaged."""
    for start in (0, SECTOR):
        copy = data[start : start + SECTOR]
        content = copy[:-4]
        checksum = int.from_bytes(copy[-4:], "little")
        is_header = len(copy) == SECTOR and copy.startswith(_HEAD_MAGIC)
        if is_header and zlib.crc32(content) == checksum:
            return int.from_bytes(copy[8:12], "little")  # The version follows the magic bytes.
    return None


def require_format(name: str, data: bytes) -> None:
    """Raise ``CorruptData`` if the segment ``name`` has an intact header of another format."""
    version = head_version(data)
    if version is not None and version != VERSION:
        raise unsupported_format(f"The file {name}", version, VERSION)


def decode_head(data: bytes) -> SegmentHead | None:
    """Decode a segment's first 1024 bytes. Return None if neither header copy is valid."""
    if head_version(data) != VERSION:
        return None

    # Use the second copy only if the first one is not valid.
    start = 0 if head_version(data[:SECTOR]) == VERSION else SECTOR
    (
        _magic,
        _version,
        cluster,
        number,
        segment,
        node,
        first,
        chain,
        promised_epoch,
        promised_round,
        promised_node,
        accepted_epoch,
        accepted_round,
        accepted_node,
        commit,
        suspect,
        snap_index,
        snap_epoch,
        snap_round,
        snap_node,
        snap_kind,
        snap_chain,
        previous,
        previous_end,
        durable_end,
        size,
    ) = _HEAD.unpack_from(data, start)

    promised = Ballot(promised_epoch, promised_round, promised_node)
    accepted = Ballot(accepted_epoch, accepted_round, accepted_node)
    hard = HardState(promised, accepted, commit, bool(suspect))
    snap_ballot = Ballot(snap_epoch, snap_round, snap_node)
    snap = SnapshotMeta(snap_index, snap_ballot, snap_kind, snap_chain)
    return SegmentHead(
        cluster=cluster,
        node=node,
        number=number,
        segment=segment,
        first=first,
        chain=chain,
        hard=hard,
        snap=snap,
        previous=previous,
        previous_end=previous_end,
        durable_end=durable_end,
        size=size,
    )
