"""Encode and decode the segment header, which identifies the log and stores its prior state.

The header is stored twice, in separate sectors, so that a torn write or a damaged sector cannot
destroy both copies. It repeats the hard state and the latest snapshot metadata, so earlier segments
can be deleted.
"""

import struct
import zlib

import msgspec

from waypost._consensus.core.contract import HardState, SnapshotMeta
from waypost._consensus.core.entry import Ballot, Index
from waypost._consensus.storage.records import SECTOR
from waypost.errors import unsupported_format

VERSION = 3
"""The version of the log format. Lower numbers belong to builds that were never released."""

_HEAD = struct.Struct("<8sIQQQIQIQQIQQIQBQQQIBIQQQQ")
"""The layout of one copy of the header. ``encode_head`` lists the fields in order."""
_HEAD_MAGIC = b"WAYPOST\n"


class SegmentHead(msgspec.Struct, frozen=True, gc=False):
    """A segment header, which identifies the segment and records the log state at its start."""

    cluster: int
    node: int
    number: int
    """The segment's sequence number, which increases with every new segment."""
    segment: int
    """A random id that is repeated in every batch header of this segment.

    Recovery checks the id, so that leftover data from another file is not mistaken for a batch.
    """
    first: Index
    """The index that follows the last entry of the previous segment."""
    chain: int
    """The header checksum of the last entry before this segment, or 0 if unknown."""
    hard: HardState
    """The node's ballots and commit index at the start of this segment."""
    snap: SnapshotMeta
    """The newest snapshot that was recorded before this segment."""
    previous: int
    """The number of the previous segment, or 0 if the log starts with this segment."""
    previous_end: int
    """The number of durable bytes in the previous segment."""
    durable_end: int
    """The number of bytes that had been synced when the temporary segment file was renamed."""
    size: int
    """The preallocated size of the file."""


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
