"""Keeps the oversized headers of one HTTP/2 stream from ending its whole connection.

nghttp2 cannot decode a name or a value of more than 64 KiB. It then loses the compression state
that all streams share. ``HeaderFilter`` therefore replaces such a string with ``TOO_LONG`` before
nghttp2 sees it.

HPACK compresses a head or trailers into a header block, which is a sequence of entries. Each starts
with a few bits for its kind and an integer, and has up to two strings, each after its length. A
block is sent as one HEADERS frame, and any number of CONTINUATION frames. A frame holds at most 16
KiB, so only a block of several frames can have a string that is too long.

Both peers keep a dynamic table with 4 KiB of recent headers, and their tables must stay equal.
Adding a header that does not fit empties the table. Neither a long string nor ``TOO_LONG`` fits, so
the replacement has the same effect on the table as the original.

Sources: RFC 9113, sections 4.1, 6.2 and 6.10, and RFC 7541, sections 4.4, 5 and 6.
"""

import sys
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple

from waypost._base.net.http.stream import FIELDS_MAX, HEAD_BYTES_MAX, Header

STRING_BYTES_MAX: Final = 64 << 10  # The longest name or value that nghttp2 can decode.

# The replacement for a string that is too long. It is valid as a name and as a value, and has the
# size of the dynamic table.
TOO_LONG: Final = b"waypost-too-long" * 256

# The number 4,096 as the length of a string without Huffman coding.
_TOO_LONG_LENGTH: Final = b"\x7f\x81\x1f"

# The first bits of an entry in a header block (RFC 7541, section 6)
_INDEXED_FIELD = 0x80
_LITERAL_WITH_INDEXING = 0x40
_TABLE_SIZE_UPDATE = 0x20

_FIELD_BYTES: Final = 32  # The overhead in the size of a header (RFC 9113, section 6.5.2).

# A frame's header has a length of three bytes, a type, the flags, and a stream id of four bytes.
_FRAME_HEADER_BYTES: Final = 9
_LENGTH_BYTES: Final = 3
_TYPE_AT: Final = 3
_FLAGS_AT: Final = 4
_STREAM_ID_AT: Final = 5
_FRAME_BYTES_MAX: Final = 16 << 10
_PRIORITY_BYTES: Final = 5
_SKIP_ALL: Final = sys.maxsize  # A number of bytes to skip that lets all further input pass unread.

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

# The length of a shortened error text, which fits the 8 KiB that gRPC allows by default.
_MESSAGE_BYTES_MAX: Final = 2_048

_SHORTENED_NOTE: Final = b" (Waypost's proxy has shortened this text, because it was too long.)"


def _without_long_strings(block: bytes) -> bytes:
    """Replace the long strings of a header block, or raise ``IndexError`` if it is invalid."""
    parts = list[bytes]()
    copied_until = 0  # The position up to which ``parts`` covers the block.
    at = 0
    for _ in range(2 * FIELDS_MAX):  # nghttp2 refuses a block with more fields.
        if at >= len(block):
            break

        string_count, at = _start_of_entry(block, at)
        for _ in range(string_count):
            length, start = _read_integer(block, at, prefix_bits=7)
            end = start + length
            if length > STRING_BYTES_MAX and end <= len(block):
                parts += [block[copied_until:at], _TOO_LONG_LENGTH, TOO_LONG]
                copied_until = end
            at = end

    parts.append(block[copied_until:])
    return b"".join(parts)


def _start_of_entry(block: bytes, at: int) -> tuple[int, int]:
    """Return the number of strings in an entry of a header block, and the position of the first."""
    first = block[at]
    if first & _INDEXED_FIELD:
        _, after = _read_integer(block, at, prefix_bits=7)
        return 0, after

    if first & _LITERAL_WITH_INDEXING:
        name_index, after = _read_integer(block, at, prefix_bits=6)
    elif first & _TABLE_SIZE_UPDATE:
        _, after = _read_integer(block, at, prefix_bits=5)
        return 0, after
    else:
        name_index, after = _read_integer(block, at, prefix_bits=4)

    # A literal field has its value as a string, and also its name unless an index names it.
    string_count = 1 if name_index else 2
    return string_count, after


def _read_integer(block: bytes, at: int, prefix_bits: int) -> tuple[int, int]:
    """Return the integer that begins in the low bits of ``block[at]``, and the position after it.

    If all of these ``prefix_bits`` bits are set, the integer continues in the following bytes.
    """
    limit = (1 << prefix_bits) - 1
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

    Most input passes unchanged, while the filter jumps from one frame header to the next. Two
    things make it hold input back in a ``_HeldInput``: a header block of several frames, and a
    frame header whose rest has not arrived.
    """

    def __init__(self, preface_bytes: int) -> None:
        # Whether any header of the connection has had a string that is too long.
        self.has_replaced = False

        # The number of coming bytes that pass unread: the rest of the preface or of a frame.
        self._bytes_to_skip = preface_bytes

        self._held: _HeldInput | None = None

    def read(self, data: bytes) -> bytes:
        """Return the input for nghttp2. Anything invalid passes unchanged, for it to reject."""
        output = b""
        while True:  # In each iteration, ``data`` is the input that has not been handled yet.
            if self._held is not None:
                release = self._held.add(data)
                if release is None:
                    return output
                self._held = None
                self._bytes_to_skip = release.bytes_to_skip
                self.has_replaced |= release.has_replaced
                output += release.output
                data = release.rest

            # Find the first frame to hold back. This runs for all input, so it makes no calls.
            frame_at = self._bytes_to_skip
            size = len(data)
            while frame_at + _FRAME_HEADER_BYTES <= size:
                is_headers = data[frame_at + _TYPE_AT] == _HEADERS
                if is_headers and not data[frame_at + _FLAGS_AT] & _END_HEADERS:
                    break
                length = 256 * (256 * data[frame_at] + data[frame_at + 1]) + data[frame_at + 2]
                frame_at += _FRAME_HEADER_BYTES + length

            if frame_at >= size:  # There is none.
                self._bytes_to_skip = frame_at - size
                return output + data

            output += data[:frame_at]
            data = data[frame_at:]
            self._held = _HeldInput()


class _Release(NamedTuple):
    """The held input, once it no longer needs to be held."""

    output: bytes  # The bytes that are ready for nghttp2.
    rest: bytes  # The bytes after `output`, which the filter must still scan.

    # The number of bytes, from the start of `rest`, that precede the next frame header.
    bytes_to_skip: int = 0

    has_replaced: bool = False  # Whether a string in `output` was too long.


class _HeldInput:
    """Collects input from the start of a frame that may begin a header block of several frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()

        # The position in the buffer after the complete frames that have been checked.
        self._next_frame_at = 0

    def add(self, data: bytes) -> _Release | None:
        """Add input. Return None if more is needed, and otherwise release everything."""
        buffer = self._buffer
        buffer += data

        while self._next_frame_at + _FRAME_HEADER_BYTES <= len(buffer):
            start = self._next_frame_at
            payload_start = start + _FRAME_HEADER_BYTES
            length = _payload_length(buffer, start)
            end = payload_start + length
            kind = buffer[start + _TYPE_AT]
            ends_block = buffer[start + _FLAGS_AT] & _END_HEADERS
            is_too_large = length > _FRAME_BYTES_MAX or end > HEAD_BYTES_MAX

            if start == 0:
                begins_long_block = kind == _HEADERS and not ends_block and not is_too_large
                if not begins_long_block:
                    return self._release_unchanged(payload_start, bytes_to_skip=length)
            elif kind != _CONTINUATION or is_too_large:
                # The block is invalid, so nghttp2 will end the connection.
                return self._release_unchanged(payload_start, bytes_to_skip=_SKIP_ALL)

            if end > len(buffer):
                return None
            if ends_block:
                return self._release_block(end)
            self._next_frame_at = end
        return None

    def _release_unchanged(self, end: int, *, bytes_to_skip: int) -> _Release:
        """Release the buffer, whose first ``end`` bytes need no filter."""
        return _Release(bytes(self._buffer[:end]), bytes(self._buffer[end:]), bytes_to_skip)

    def _release_block(self, end: int) -> _Release:
        """Release the buffer, whose first ``end`` bytes are a complete header block."""
        frames = bytes(self._buffer[:end])
        rest = bytes(self._buffer[end:])
        replaced = _replace_long_strings(frames)
        if replaced is None:
            return _Release(frames, rest)
        return _Release(replaced, rest, has_replaced=True)


def _replace_long_strings(frames: bytes) -> bytes | None:
    """Return new frames for a complete header block, or None if there is nothing to replace."""
    if len(frames) <= STRING_BYTES_MAX:
        return None

    try:
        block = _join_block(frames)
        shorter = _without_long_strings(block)
    except IndexError:  # The block is invalid.
        return None
    if len(shorter) >= len(block):
        return None

    flags = frames[_FLAGS_AT] & _END_STREAM
    stream_id = frames[_STREAM_ID_AT:_FRAME_HEADER_BYTES]
    return _split_block(shorter, flags, stream_id)


def _payload_length(frames: bytes | bytearray, start: int) -> int:
    return int.from_bytes(frames[start : start + _LENGTH_BYTES])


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
        header = len(fragment).to_bytes(_LENGTH_BYTES) + bytes((kind, flags)) + stream_id
        frames.append(header + fragment)

        kind = _CONTINUATION
        flags = 0
    return b"".join(frames)
