"""Log entries and their binary frames.

A frame is encoded once and then stored and sent unchanged. It consists of a 48-byte header, the
payload, and zero padding to a multiple of 8 bytes. Integers are little-endian:

    offset  size  field
         0     4  header_crc    CRC-32 of bytes 4 to 47
         4     4  payload_crc   CRC-32 of the payload and its padding
         8     4  length        payload length, without padding
        12     1  kind          0 batch, 1 seal, 2 no-op; 128 and above are local records
        13     1  flags         0 in an entry
        14     2  reserved      0
        16     8  index
        24     8  ballot.epoch
        32     8  ballot.round
        40     4  ballot.node
        44     4  prev          header_crc of the previous entry; 0 in the first entry

The header has its own checksum, so an entry with a damaged payload can still be identified
(Alagappan et al., "Protocol-Aware Recovery", FAST 2018). Because ``header_crc`` covers
``payload_crc`` and ``prev``, two logs with the same header checksum at an index are equal up to
that index.

The checksum is ``zlib.crc32`` rather than CRC-32C. Both detect every burst error of up to 32 bits,
but ``zlib.crc32`` is in the standard library and releases the GIL for large payloads. At about 3
GB/s, checksumming a 20 KB batch takes less than a tenth as long as its fsync.
"""

import struct
import zlib

import msgspec

from waypost.errors import CorruptData, Invalid

Ns = int  # Monotonic time in nanoseconds, passed in by the caller.
Index = int  # The position of an entry in the log, starting at 1.

# A node id, or 0 for no node. Each id is chosen randomly when the node's data directory is created,
# and is never reused.
Nid = int

KIND_BATCH = 0
KIND_SEAL = 1

# The kind of an empty (no-op) entry. A new Raft leader appends a no-op entry in order to commit the
# entries of earlier terms.
KIND_NOOP = 2

# The lowest frame kind of the write-ahead log's own records, which are never sent to other nodes.
LOCAL_KINDS = 0x80

HEADER_BYTES = 48

# The maximum size of a payload. The limit bounds the memory needed to read a single frame.
PAYLOAD_BYTES_MAX = 64 << 20

# The header without its first field, which is the checksum of these bytes.
_TAIL = struct.Struct("<IIBBHQQQII")

_HEADER = struct.Struct("<IIIBBHQQQII")

# The zero padding of each length. `-length % 8` is the distance to the next multiple of 8.
_PADS = tuple(bytes(n) for n in range(8))


class Ballot(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The identifier of a leader's term of office. Ballots sort by epoch, round and node.

    In Raft, ``round`` and ``node`` are the term and its leader. In Multi-Paxos, they are the ballot
    number and the proposer.
    """

    epoch: int
    round: int
    node: Nid


# The absence of a ballot. It sorts before every real ballot.
NO_BALLOT = Ballot(epoch=0, round=0, node=0)


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A log entry. ``frame`` is authoritative, and the other fields are copied from its header.

    An entry that is completely unreadable on disk has an empty frame and ``NO_BALLOT``.
    """

    index: Index
    ballot: Ballot
    kind: int
    frame: bytes

    @property
    def payload(self) -> memoryview:
        """A zero-copy view of the entry's payload."""
        frame = self.frame
        assert frame, f"Entry {self.index} is unreadable and must be repaired before it is applied."
        length = int.from_bytes(frame[8:12], "little")
        return memoryview(frame)[HEADER_BYTES : HEADER_BYTES + length]

    @property
    def chain(self) -> int:
        """The checksum of this entry's header.

        The next entry stores the checksum in its ``prev`` field.
        """
        return int.from_bytes(self.frame[:4], "little")

    @property
    def prev(self) -> int:
        return int.from_bytes(self.frame[44:48], "little")


class FrameHeader(msgspec.Struct, frozen=True, gc=False):
    """A decoded frame header whose checksum has been verified."""

    crc: int
    payload_crc: int
    length: int
    kind: int
    flags: int
    index: Index
    ballot: Ballot
    prev: int

    @property
    def frame_bytes(self) -> int:
        """The size of the whole frame, including the padding."""
        padding = -self.length % 8
        return HEADER_BYTES + self.length + padding


def encode(index: Index, ballot: Ballot, kind: int, payload: bytes, prev: int) -> Entry:
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise Invalid(
            f"The payload has {len(payload)} bytes, but the limit is {PAYLOAD_BYTES_MAX}. Propose "
            "smaller batches.",
            field="payload",
        )
    return Entry(index, ballot, kind, pack(kind, index, ballot, payload, prev=prev))


def pack(
    kind: int, index: Index, ballot: Ballot, payload: bytes = b"", *, prev: int = 0, flags: int = 0
) -> bytes:
    """Encode a log entry or a local record as a frame, with header, checksums and padding."""
    length = len(payload)
    pad = _PADS[-length % 8]
    tail = _TAIL.pack(
        zlib.crc32(pad, zlib.crc32(payload)),
        length,
        kind,
        flags,
        0,  # The reserved field.
        index,
        ballot.epoch,
        ballot.round,
        ballot.node,
        prev,
    )
    crc = zlib.crc32(tail).to_bytes(4, "little")
    return b"".join((crc, tail, payload, pad))


def header_at(data: bytes | memoryview, offset: int = 0) -> FrameHeader | None:
    """Return the frame header at ``offset``, or None if there is no valid header there."""
    if offset < 0 or offset + HEADER_BYTES > len(data):
        return None

    crc, payload_crc, length, kind, flags, reserved, index, epoch, round_, node, prev = (
        _HEADER.unpack_from(data, offset)
    )
    if reserved or length > PAYLOAD_BYTES_MAX:
        return None
    if zlib.crc32(data[offset + 4 : offset + HEADER_BYTES]) != crc:
        return None

    ballot = Ballot(epoch, round_, node)
    return FrameHeader(crc, payload_crc, length, kind, flags, index, ballot, prev)


def parse(frame: bytes) -> Entry:
    """Decode a frame into a log entry. Raise ``CorruptData`` if the frame is invalid."""
    header = header_at(frame)
    if header is None:
        raise CorruptData(
            f"The entry's {HEADER_BYTES}-byte header is truncated or does not match its checksum. "
            "Fetch the entry from another replica."
        )

    if header.kind >= LOCAL_KINDS or header.flags:
        raise CorruptData(
            f"Entry {header.index} has an unsupported kind or flags (kind={header.kind}, "
            f"flags={header.flags}). Upgrade this node if a newer version wrote the entry."
        )

    end = HEADER_BYTES + header.length
    if len(frame) != header.frame_bytes or any(frame[end:]):
        raise CorruptData(
            f"The frame of entry {header.index} has {len(frame)} bytes, but its header requires "
            f"{header.frame_bytes} bytes with zero padding. Fetch the entry from another replica."
        )

    if not payload_is_whole(header, frame):
        raise CorruptData(
            f"The payload of entry {header.index} does not match its checksum. Fetch the entry "
            "from another replica."
        )

    return Entry(header.index, header.ballot, header.kind, frame)


def payload_is_whole(header: FrameHeader, data: bytes | memoryview, offset: int = 0) -> bool:
    """Return True if the payload and padding of the frame at ``offset`` match the checksum."""
    end = offset + header.frame_bytes
    payload = memoryview(data)[offset + HEADER_BYTES : end]
    return end <= len(data) and zlib.crc32(payload) == header.payload_crc
