"""Keeps the oversized headers of one HTTP/2 stream from ending its whole connection.

nghttp2 cannot decode a name or a value of more than 64 KiB. It then loses the compression state
that all streams share. ``HeaderFilter`` therefore replaces such a string with ``TOO_LONG`` before
nghttp2 sees it.

The compression state is the *dynamic table*, which holds 4 KiB of recent headers. Adding a header
that does not fit empties the table. Neither the original string nor ``TOO_LONG`` fits, so the
tables of both sides stay equal. A *header block* is the compressed form of a head or of trailers.
It is sent as one HEADERS frame, and any number of CONTINUATION frames.

Sources: RFC 9113, sections 4.1, 6.2 and 6.10, and RFC 7541, sections 4.4, 5 and 6.
"""

import sys
from collections.abc import Sequence
from itertools import chain
from typing import Final

from waypost._net.http.stream import FIELDS_MAX, HEAD_BYTES_MAX, Header

STRING_BYTES_MAX: Final = 64 << 10
TOO_LONG: Final = b"waypost-too-long" * 256
"""A valid name and a valid value, which has the size of the dynamic table."""
_TOO_LONG_LENGTH: Final = b"\x7f\x81\x1f"
"""The number 4,096 as the length of a string without Huffman coding."""
_FIELD_BYTES: Final = 32
"""The overhead that the size of a header includes (RFC 9113, section 6.5.2)."""

# A frame's header has a length of three bytes, a type, the flags, and a stream id of four bytes.
_FRAME_HEADER_BYTES: Final = 9
_TYPE_AT: Final = 3
_FLAGS_AT: Final = 4
_STREAM_ID_AT: Final = 5
_FRAME_BYTES_MAX: Final = 16 << 10
_PRIORITY_BYTES: Final = 5

# Frame types
_HEADERS = 1
_CONTINUATION = 9

# Frame flags
_END_STREAM = 0x01
_END_HEADERS = 0x04
_PADDED = 0x08
_PRIORITY = 0x20

# The first bits of an entry in a header block (RFC 7541, section 6)
_INDEXED_FIELD = 0x80
_LITERAL_WITH_INDEXING = 0x40
_TABLE_SIZE_UPDATE = 0x20

_MESSAGE = b"grpc-message"
_DETAILS = b"grpc-status-details-bin"
_MESSAGE_BYTES_MAX: Final = 2_048
"""The length of a shortened error text, which fits the 8 KiB that gRPC allows by default."""
_CUT: Final = b" (Waypost's proxy has shortened this text, because it was too long.)"


def size_of(fields: Sequence[Header]) -> int:
    """Return the size to which a peer's limit applies."""
    return sum(map(len, chain.from_iterable(fields))) + _FIELD_BYTES * len(fields)


def has_too_long(fields: Sequence[Header]) -> bool:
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
        shortened.append((_MESSAGE, (text + _CUT).strip()))
    return shortened


class HeaderFilter:
    """Follows the frames of a peer, and holds back a header block until it is complete.

    Attributes:
        has_replaced: Whether any header of the connection has had a string that is too long.
    """

    def __init__(self, preface_bytes: int) -> None:
        self.has_replaced = False
        self._skipped = preface_bytes
        """The number of coming bytes that pass unread: the rest of the preface or of a frame."""
        self._held = bytearray()
        """The start of a frame's header, or of a header block that needs several frames."""
        self._scanned: int = 0
        """The position in ``_held`` after the last complete frame that ``_release`` has seen."""

    def read(self, data: bytes) -> bytes:
        """Return the input for nghttp2. Anything invalid passes unchanged, for it to reject."""
        passed = b""
        while True:
            if self._held:
                self._held += data
                released = self._release()
                if released is None:
                    return passed
                ready, data = released
                passed += ready

            # Skip all frames up to the first header block that needs several frames.
            start = self._skipped
            size = len(data)
            while start + _FRAME_HEADER_BYTES <= size:
                is_headers = data[start + _TYPE_AT] == _HEADERS
                if is_headers and not data[start + _FLAGS_AT] & _END_HEADERS:
                    break
                # This is ``_length_of``, without the cost of a call for every frame.
                length = 256 * (256 * data[start] + data[start + 1]) + data[start + 2]
                start += _FRAME_HEADER_BYTES + length

            if start >= size:
                self._skipped = start - size
                return passed + data

            # The rest begins with such a block, or with an incomplete frame header. Hold it, and
            # let the next iteration check whether it can be released.
            passed += data[:start]
            self._held = bytearray(data[start:])
            self._skipped = 0
            self._scanned = 0
            data = b""

    def _release(self) -> tuple[bytes, bytes] | None:
        """Empty ``_held`` if it has a complete header block, or a frame that needs no filter.

        Return the bytes for nghttp2, and the remaining bytes, which ``read`` must still scan.
        Return None if more input is needed.
        """
        held = self._held
        while self._scanned + _FRAME_HEADER_BYTES <= len(held):
            start: int = self._scanned
            payload_start = start + _FRAME_HEADER_BYTES
            size = _length_of(held, start)
            end: int = payload_start + size
            flags = held[start + _FLAGS_AT]

            is_first = start == 0
            expected_type = _HEADERS if is_first else _CONTINUATION
            is_whole_block = is_first and flags & _END_HEADERS
            is_too_large = size > _FRAME_BYTES_MAX or end > HEAD_BYTES_MAX
            if is_whole_block or is_too_large or held[start + _TYPE_AT] != expected_type:
                self._held = bytearray()
                # A first frame passes unchanged, so skip its payload. A later frame gets here only
                # if the block is invalid. That ends the connection, so skip all further input.
                self._skipped = size if is_first else sys.maxsize
                return bytes(held[:payload_start]), bytes(held[payload_start:])

            if end > len(held):
                break
            self._scanned = end
            if flags & _END_HEADERS:
                self._held = bytearray()
                return self._filtered(bytes(held[:end])), bytes(held[end:])
        return None

    def _filtered(self, frames: bytes) -> bytes:
        """Return the frames of a complete header block, with its long strings replaced."""
        if len(frames) <= STRING_BYTES_MAX:
            return frames

        try:
            block = _block_of(frames)
            shorter = _without_long_strings(block)
        except IndexError:
            return frames
        if len(shorter) >= len(block):
            return frames

        self.has_replaced = True
        flags = frames[_FLAGS_AT] & _END_STREAM
        stream_id = frames[_STREAM_ID_AT:_FRAME_HEADER_BYTES]
        return _frames_of(shorter, flags, stream_id)


def _length_of(frames: bytes | bytearray, start: int) -> int:
    """Return the length of the payload of the frame that begins at ``start``."""
    return int.from_bytes(frames[start : start + _TYPE_AT])


def _block_of(frames: bytes) -> bytes:
    """Return the header block in a HEADERS frame and its CONTINUATION frames."""
    fragments = list[bytes]()
    start = 0
    while start < len(frames):
        payload_start = start + _FRAME_HEADER_BYTES
        end = payload_start + _length_of(frames, start)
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


def _frames_of(block: bytes, flags: int, stream_id: bytes) -> bytes:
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


def _without_long_strings(block: bytes) -> bytes:
    """Replace the long strings of a header block, or raise ``IndexError`` if it is invalid."""
    parts = list[bytes]()
    copied = 0  # The position up to which ``parts`` covers the block.
    at = 0
    for _ in range(2 * FIELDS_MAX):  # nghttp2 refuses a block with more fields.
        if at >= len(block):
            break

        string_count, at = _start_of_entry(block, at)
        for _ in range(string_count):
            length, start = _integer(block, at, bits=7)
            end = start + length
            if length > STRING_BYTES_MAX and end <= len(block):
                parts += [block[copied:at], _TOO_LONG_LENGTH, TOO_LONG]
                copied = end
            at = end

    parts.append(block[copied:])
    return b"".join(parts)


def _start_of_entry(block: bytes, at: int) -> tuple[int, int]:
    """Return the number of strings in an entry of a header block, and the position of the first."""
    first = block[at]
    if first & _INDEXED_FIELD:
        _, after = _integer(block, at, bits=7)
        return 0, after

    if first & _LITERAL_WITH_INDEXING:
        name_index, after = _integer(block, at, bits=6)
    elif first & _TABLE_SIZE_UPDATE:
        _, after = _integer(block, at, bits=5)
        return 0, after
    else:
        name_index, after = _integer(block, at, bits=4)

    # A literal field has its value as a string, and also its name unless an index names it.
    string_count = 1 if name_index else 2
    return string_count, after


def _integer(block: bytes, at: int, bits: int) -> tuple[int, int]:
    """Return the integer that begins in the last bits of a byte, and the position after it."""
    limit = (1 << bits) - 1
    value = block[at] & limit
    at += 1
    if value < limit:
        return value, at

    # Each further byte adds seven bits. Its highest bit is set if another byte follows.
    for shift in (0, 7, 14, 21):  # A longer number would exceed any block.
        byte = block[at]
        at += 1
        value += (byte & 0x7F) << shift
        if not byte & 0x80:
            return value, at
    raise IndexError
