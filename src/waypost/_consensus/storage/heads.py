"""The head of a segment: which log it belongs to, and the state of that log before the segment.

The head is written twice, in one sector each, so that a torn write or a damaged sector cannot
destroy both copies.  It repeats everything about promises and the newest snapshot that earlier
segments contain, so those can be deleted.

These are pure functions.  An invalid head is returned as None.
"""

import struct
import zlib

import msgspec

from waypost._consensus.core.contract import Hard, Snap
from waypost._consensus.core.entry import Ballot, Index
from waypost._consensus.storage.records import SECTOR

VERSION = 2

_HEAD = struct.Struct("<8sIQQQIQIQQIQQIQBQQQIBIQQQ")
_HEAD_MAGIC = b"WAYPOST\n"


class SegmentHead(msgspec.Struct, frozen=True, gc=False):
    """What a segment says about itself, and about the log before it."""

    cluster: int
    node: int
    number: int
    """The number of the segment.  Each new one has a higher number."""
    segment: int
    """A random number that every batch header repeats, so that old data is not taken for new."""
    first: Index
    """The index of the first entry after those before this segment."""
    chain: int
    """The header checksum of the last entry before this segment; 0 if unknown."""
    hard: Hard
    snap: Snap
    """The newest snapshot that was recorded before this segment."""
    previous: int
    """The number of the segment before this one; 0 if the log begins here."""
    previous_end: int
    """How many bytes of that segment were written and are durable."""
    durable_end: int
    """How many bytes of this segment were durable when it got its name."""


def encode_head(head: SegmentHead) -> bytes:
    """Encode both copies of a head."""
    hard, snap = head.hard, head.snap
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
    )
    copy = data.ljust(SECTOR - 4, b"\0")
    return (copy + zlib.crc32(copy).to_bytes(4, "little")) * 2


def head_version(data: bytes) -> int | None:
    """Return the format version from the first copy that is intact; None if neither is."""
    for start in (0, SECTOR):
        copy = data[start : start + SECTOR]
        if (
            len(copy) == SECTOR
            and copy.startswith(_HEAD_MAGIC)
            and zlib.crc32(copy[:-4]) == int.from_bytes(copy[-4:], "little")
        ):
            return int.from_bytes(copy[8:12], "little")
    return None


def decode_head(data: bytes) -> SegmentHead | None:
    """Decode the head from the first 1024 bytes of a segment.  One intact copy is enough."""
    if head_version(data) != VERSION:
        return None
    start = 0 if head_version(data[:SECTOR]) == VERSION else SECTOR
    fields = _HEAD.unpack_from(data, start)
    _, _, cluster, number, segment, node, first, chain = fields[:8]
    hard = Hard(Ballot(*fields[8:11]), Ballot(*fields[11:14]), fields[14], bool(fields[15]))
    snap = Snap(fields[16], Ballot(*fields[17:20]), fields[20], fields[21])
    previous, previous_end, durable_end = fields[22:]
    return SegmentHead(
        cluster,
        node,
        number,
        segment,
        first,
        chain,
        hard,
        snap,
        previous,
        previous_end,
        durable_end,
    )
