"""Keeps the oversized headers of one HTTP/2 stream from ending its whole connection.

nghttp2 cannot decode a name or a value of more than 64 KiB. It then loses the compression state
that all streams share. ``HeaderFilter`` therefore replaces such a string with ``TOO_LONG`` before
nghttp2 sees it.

A *header block* is the compressed form of a head or of trailers (see ``hpack``). It is sent as one
HEADERS frame, and any number of CONTINUATION frames. A frame holds at most 16 KiB, so only a block
of several frames can have a string that is too long.

Source: RFC 9113, sections 4.1, 6.2 and 6.10.
"""

import sys
from collections.abc import Sequence
from itertools import chain
from typing import Final

from waypost._net.http.hpack import STRING_BYTES_MAX, TOO_LONG, without_long_strings
from waypost._net.http.stream import HEAD_BYTES_MAX, Header

_FIELD_BYTES: Final = 32
"""The overhead that the size of a header includes (RFC 9113, section 6.5.2)."""

# A frame's header has a length of three bytes, a type, the flags, and a stream id of four bytes.
_FRAME_HEADER_BYTES: Final = 9
_TYPE_AT: Final = 3
_FLAGS_AT: Final = 4
_STREAM_ID_AT: Final = 5
_FRAME_BYTES_MAX: Final = 16 << 10
_PRIORITY_BYTES: Final = 5
_SKIP_ALL: Final = sys.maxsize
"""A number of bytes to skip that lets all further input pass unread."""

# Frame types
_HEADERS = 1
_CONTINUATION = 9

# Frame flags
_END_STREAM = 0x01
_END_HEADERS = 0x04
_PADDED = 0x08
_PRIORITY = 0x20

_MESSAGE = b"grpc-message"
_DETAILS = b"grpc-status-details-bin"
_MESSAGE_BYTES_MAX: Final = 2_048
"""The length of a shortened error text, which fits the 8 KiB that gRPC allows by default."""
_SHORTENED_NOTE: Final = b" (Waypost's proxy has shortened this text, because it was too long.)"


def size_of(fields: Sequence[Header]) -> int:
    """Return the size to which a peer's limit applies."""
    return sum(map(len, chain.from_iterable(fields))) + _FIELD_BYTES * len(fields)


def has_too_long(fields: Sequence[Header]) -> bool:
    """Return True if ``HeaderFilter`` has replaced a name or a value in these fields."""
    return TOO_LONG in chain.from_iterable(fields)


def with_short_status(fields: Sequence[Header]) -> list[Header]:
    """Shorten a gRPC status, whose code matters more than its text and its details."""
    shortened = [(name, value) for name, value in fields if name not in (_MESSAGE, _DETAILS)]
    if len(shortened) < len(fields):
        text = dict(fields).get(_MESSAGE, b"").removesuffix(TOO_LONG)
        if len(text) > _MESSAGE_BYTES_MAX:
            text = text[:_MESSAGE_BYTES_MAX]
            # The text has escapes such as "%20". Drop one that the cut has left incomplete.
            ending, _, _ = text[-2:].partition(b"%")
            text = text[:-2] + ending
        shortened.append((_MESSAGE, (text + _SHORTENED_NOTE).strip()))
    return shortened


class HeaderFilter:
    """Follows the frames of a peer, and holds back a header block until it is complete.

    The filter alternates between two states:

    - Passing: ``_held`` is empty. ``read`` jumps from one frame header to the next, and returns the
      input unchanged.
    - Holding: ``_held`` collects a block of several frames, or an incomplete frame header, until
      ``_release`` can return it.

    Attributes:
        has_replaced: Whether any header of the connection has had a string that is too long.
    """

    def __init__(self, preface_bytes: int) -> None:
        self.has_replaced = False
        self._bytes_to_skip = preface_bytes
        """The number of coming bytes that pass unread: the rest of the preface or of a frame."""
        self._held = bytearray()
        """The start of a frame's header, or of a header block that needs several frames."""
        self._next_frame_at: int = 0
        """The position in ``_held`` after the last complete frame that ``_release`` has seen."""

    def read(self, data: bytes) -> bytes:
        """Return the input for nghttp2. Anything invalid passes unchanged, for it to reject."""
        output = b""
        while True:
            # Holding: add the input, and continue only if the held bytes can be released.
            if self._held:
                self._held += data
                released = self._release()
                if released is None:
                    return output
                ready, data = released
                output += ready

            # Passing: skip all frames up to the first header block that needs several frames.
            start = self._bytes_to_skip
            size = len(data)
            while start + _FRAME_HEADER_BYTES <= size:
                is_headers = data[start + _TYPE_AT] == _HEADERS
                if is_headers and not data[start + _FLAGS_AT] & _END_HEADERS:
                    break
                # This is ``_payload_length``, without the cost of a call for every frame.
                length = 256 * (256 * data[start] + data[start + 1]) + data[start + 2]
                start += _FRAME_HEADER_BYTES + length

            if start >= size:
                self._bytes_to_skip = start - size
                return output + data

            # The rest begins with such a block, or with an incomplete frame header. Hold it, and
            # let the next iteration check whether it can be released.
            output += data[:start]
            self._held = bytearray(data[start:])
            self._bytes_to_skip = 0
            self._next_frame_at = 0
            data = b""

    def _release(self) -> tuple[bytes, bytes] | None:
        """Empty ``_held`` if it has a complete header block, or a frame that needs no filter.

        Return the bytes for nghttp2, and the remaining bytes, which ``read`` must still scan.
        Return None if more input is needed.
        """
        held = self._held
        while self._next_frame_at + _FRAME_HEADER_BYTES <= len(held):
            start: int = self._next_frame_at
            payload_start = start + _FRAME_HEADER_BYTES
            size = _payload_length(held, start)
            end: int = payload_start + size
            flags = held[start + _FLAGS_AT]

            is_first = start == 0
            expected_type = _HEADERS if is_first else _CONTINUATION
            is_whole_block = is_first and flags & _END_HEADERS
            is_too_large = size > _FRAME_BYTES_MAX or end > HEAD_BYTES_MAX
            is_unexpected = held[start + _TYPE_AT] != expected_type
            if is_whole_block or is_too_large or is_unexpected:
                # There is nothing to filter. Release the bytes up to this frame's payload.
                self._held = bytearray()
                if is_first:
                    self._bytes_to_skip = size
                else:  # The block is invalid, so nghttp2 will end the connection.
                    self._bytes_to_skip = _SKIP_ALL
                return bytes(held[:payload_start]), bytes(held[payload_start:])

            if end > len(held):
                break
            self._next_frame_at = end
            if flags & _END_HEADERS:
                self._held = bytearray()
                return self._filtered(bytes(held[:end])), bytes(held[end:])
        return None

    def _filtered(self, frames: bytes) -> bytes:
        """Return the frames of a complete header block, with its long strings replaced."""
        if len(frames) <= STRING_BYTES_MAX:
            return frames

        try:
            block = _join_block(frames)
            shorter = without_long_strings(block)
        except IndexError:  # The block is invalid.
            return frames
        if len(shorter) >= len(block):
            return frames

        self.has_replaced = True
        flags = frames[_FLAGS_AT] & _END_STREAM
        stream_id = frames[_STREAM_ID_AT:_FRAME_HEADER_BYTES]
        return _split_block(shorter, flags, stream_id)


def _payload_length(frames: bytes | bytearray, start: int) -> int:
    """Return the length of the payload of the frame that begins at ``start``."""
    return int.from_bytes(frames[start : start + _TYPE_AT])


def _join_block(frames: bytes) -> bytes:
    """Return the header block in a HEADERS frame and its CONTINUATION frames."""
    fragments = list[bytes]()
    start = 0
    while start < len(frames):
        payload_start = start + _FRAME_HEADER_BYTES
        end = payload_start + _payload_length(frames, start)
        fragments.append(frames[payload_start:end])
        start = end

    first = fragments[0]
    flags = frames[_FLAGS_AT]
    if flags & _PADDED:
        padding_bytes = first[0]
        first = first[1 : len(first) - padding_bytes]
    if flags & _PRIORITY:
        first = first[_PRIORITY_BYTES:]
    return b"".join((first, *fragments[1:]))


def _split_block(block: bytes, flags: int, stream_id: bytes) -> bytes:
    """Split a header block into a HEADERS frame with these flags, and CONTINUATION frames."""
    frames = list[bytes]()
    kind = _HEADERS
    for start in range(0, len(block), _FRAME_BYTES_MAX):
        fragment = block[start : start + _FRAME_BYTES_MAX]
        if start + len(fragment) == len(block):
            flags |= _END_HEADERS
        header = len(fragment).to_bytes(3) + bytes((kind, flags)) + stream_id
        frames.append(header + fragment)

        kind = _CONTINUATION
        flags = 0
    return b"".join(frames)
