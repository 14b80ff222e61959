"""Encode and decode the length-prefixed frames that carry all native protocol messages.

A frame is ``length u32 | kind u8 | id u32 | body``, in big-endian byte order. ``length`` counts the
bytes that follow it, so it is 5 for an empty body. This module performs no I/O and does not
interpret the frame kinds. It accepts bytes in chunks of any size and returns complete frames.
"""

from struct import Struct
from typing import Final

from waypost.errors import ProtocolViolation

_HEAD: Final = Struct(">IBI")
_HEAD_BYTES: Final = _HEAD.size
_LENGTH_BYTES: Final = 4

# The `length` of a frame without a body, which counts only the kind and the id.
_LEN_MIN: Final = _HEAD_BYTES - _LENGTH_BYTES

_unpack = _HEAD.unpack_from

# The maximum size of a connection's first frame. The client has not authenticated yet, so the limit
# is low to prevent memory exhaustion attacks.
HANDSHAKE_BYTES_MAX: Final = 4 << 10

Frame = tuple[int, int, bytes]  # A decoded frame as (kind, id, body).


def encode_frame(kind: int, frame_id: int, body: bytes = b"") -> bytes:
    return _HEAD.pack(_LEN_MIN + len(body), kind, frame_id) + body


class FrameReader:
    """An incremental parser that splits a byte stream into frames.

    Complete frames are never buffered, so memory use is at most ``bytes_max`` plus one chunk. Each
    byte is copied a bounded number of times, no matter how small the chunks are.
    """

    __slots__ = ("_buffer", "_bytes_max", "_missing")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._missing = 0  # The minimum number of bytes still needed to complete the current frame.

    @property
    def unfinished_bytes(self) -> int:
        """The number of buffered bytes that belong to an incomplete frame."""
        return len(self._buffer)

    def feed(self, chunk: bytes) -> list[Frame]:
        """Add a chunk and return the frames that it completes.

        Raises:
            ProtocolViolation: A frame is too long or too short. The connection is then unusable.
        """
        if not self._buffer:
            # Fast path for the common case, in which a chunk contains exactly one frame.
            if len(chunk) >= _HEAD_BYTES:
                length, kind, frame_id = _unpack(chunk)
                if len(chunk) == _LENGTH_BYTES + length and _LEN_MIN <= length <= self._bytes_max:
                    return [(kind, frame_id, chunk[_HEAD_BYTES:])]
        else:
            # Continue the incomplete frame, and parse the buffer once it may be complete.
            self._buffer += chunk
            self._missing -= len(chunk)
            if self._missing > 0:
                return []
            chunk = bytes(self._buffer)
            self._buffer = bytearray()

        frames: list[Frame] = []
        chunk_end = len(chunk)
        start = 0
        missing_from_body = 0
        while chunk_end - start >= _HEAD_BYTES:
            length, kind, frame_id = _unpack(chunk, start)
            if not _LEN_MIN <= length <= self._bytes_max:
                raise ProtocolViolation(
                    f"The frame length {length} is outside the range of {_LEN_MIN} to "
                    f"{self._bytes_max} bytes. Split the request, or check that this port uses "
                    "the native protocol."
                )

            frame_end = start + _LENGTH_BYTES + length
            if frame_end > chunk_end:
                missing_from_body = frame_end - chunk_end
                break
            frames.append((kind, frame_id, chunk[start + _HEAD_BYTES : frame_end]))
            start = frame_end

        if start < chunk_end:  # The chunk ends inside a frame's head or body.
            self._buffer += memoryview(chunk)[start:]
            missing_from_head = _HEAD_BYTES - (chunk_end - start)
            self._missing = missing_from_body or missing_from_head
        return frames
