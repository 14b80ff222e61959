"""Length-prefixed frames, the unit of all messages on a native connection.

A frame is ``length u32 | kind u8 | id u32 | body``, big-endian.  ``length`` counts what follows it,
so it is 5 for an empty body.  This module does no I/O and does not know what the kinds mean: it
takes bytes in whatever chunks they arrive, and returns frames.
"""

from struct import Struct
from typing import Final

from waypost.errors import ProtocolViolation

_HEAD: Final = Struct(">IBI")
_HEAD_BYTES: Final = _HEAD.size
_COUNTED: Final = _HEAD_BYTES - 4
_unpack = _HEAD.unpack_from

HANDSHAKE_BYTES_MAX: Final = 4 << 10
"""The largest first frame of a connection.  Until it has come, a node knows nothing of the sender,
and keeps no more for him."""

Frame = tuple[int, int, bytes]
"""Kind, id and body."""


def encode_frame(kind: int, frame_id: int, body: bytes = b"") -> bytes:
    return _HEAD.pack(_COUNTED + len(body), kind, frame_id) + body


class FrameReader:
    """Cuts a stream of bytes into frames.

    It never keeps a complete frame, so its memory is limited to ``bytes_max`` and one chunk,
    however small the chunks are.  Each byte is copied a limited number of times.
    """

    __slots__ = ("_buffer", "_bytes_max", "_missing")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._missing = 0
        """How many bytes must still arrive before a frame can be complete."""

    @property
    def unfinished_bytes(self) -> int:
        """How much has arrived of a frame that is not complete yet."""
        return len(self._buffer)

    def feed(self, chunk: bytes) -> list[Frame]:
        """Add a chunk and return the frames that are now complete.

        Raises ``ProtocolViolation`` for a frame that is too long or too short.  After that, nothing
        on this connection can be trusted.
        """
        if not self._buffer:
            # The usual case is one complete frame in one chunk.
            if len(chunk) >= _HEAD_BYTES:
                length, kind, frame_id = _unpack(chunk)
                if len(chunk) == 4 + length and _COUNTED <= length <= self._bytes_max:
                    return [(kind, frame_id, chunk[_HEAD_BYTES:])]
        else:
            self._buffer += chunk
            self._missing -= len(chunk)
            if self._missing > 0:
                return []
            chunk = bytes(self._buffer)
            self._buffer = bytearray()
        frames: list[Frame] = []
        end = len(chunk)
        at = 0
        missing = 0
        while end - at >= _HEAD_BYTES:
            length, kind, frame_id = _unpack(chunk, at)
            if not _COUNTED <= length <= self._bytes_max:
                raise ProtocolViolation(
                    f"frame length {length} is outside {_COUNTED} to {self._bytes_max} bytes: "
                    "split the request, or check that this port speaks the native protocol"
                )
            after = at + 4 + length
            if after > end:
                missing = after - end
                break
            frames.append((kind, frame_id, chunk[at + _HEAD_BYTES : after]))
            at = after
        if at < end:
            self._buffer += memoryview(chunk)[at:]
            self._missing = missing or _HEAD_BYTES - (end - at)
        return frames
