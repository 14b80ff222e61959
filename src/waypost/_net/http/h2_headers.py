"""Keeps the oversized headers of one HTTP/2 stream from ending its whole connection.

nghttp2 cannot decode a name or a value of more than 64 KiB. It then loses the compression state
that all streams share. ``HeaderFilter`` therefore replaces such a string with ``TOO_LONG`` before
nghttp2 sees it. Both strings exceed the dynamic table, so they have the same effect on it.

Sources: RFC 9113, sections 4.1, 6.2 and 6.10, and RFC 7541, sections 4.4, 5 and 6.
"""

import struct
import sys
from collections.abc import Sequence
from contextlib import suppress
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
_FRAME: Final = struct.Struct("!IB4x")
"""A frame's header. The first number has the length and the type, and the second the flags."""
_FRAME_BYTES_MAX: Final = 16 << 10
_HEADERS = 1
_CONTINUATION = 9
_END_STREAM = 0x01
_END_HEADERS = 0x04
_PADDED = 0x08
_PRIORITY = 0x20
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
    shortened = [each for each in fields if each[0] not in (_MESSAGE, _DETAILS)]
    if len(shortened) < len(fields):
        text = dict(fields).get(_MESSAGE, b"").removesuffix(TOO_LONG)
        if len(text) > _MESSAGE_BYTES_MAX:
            text = text[:_MESSAGE_BYTES_MAX]
            text = text[:-2] + text[-2:].partition(b"%")[0]  # An escape must stay complete.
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
        """The bytes that pass before the next frame begins."""
        self._held = bytearray()
        """The start of a frame's header, or of a header block that needs several frames."""
        self._scanned: int = 0
        """The bytes of ``_held`` that belong to the frames found so far."""

    def read(self, data: bytes) -> bytes:
        """Return the input for nghttp2. Anything invalid passes unchanged, for it to reject."""
        passed = b""
        while True:
            if self._held:
                self._held += data
                if (released := self._release()) is None:
                    return passed
                passed = passed + released[0]
                data = released[1]

            start = self._skipped
            size = len(data)
            while start + 9 <= size:
                if data[start + 3] == _HEADERS and not data[start + 4] & _END_HEADERS:
                    break
                start += 9 + data[start + 2] + 256 * (data[start + 1] + 256 * data[start])

            if start >= size:
                self._skipped = start - size
                return passed + data

            passed += data[:start]
            self._held = bytearray(data[start:])
            self._skipped = 0
            self._scanned = 0
            data = b""

    def _release(self) -> tuple[bytes, bytes] | None:
        """Return the bytes that can pass and the bytes after them, or None to wait for more."""
        held = self._held
        while self._scanned + 9 <= len(held):
            start: int = self._scanned
            head, flags = _FRAME.unpack_from(held, start)
            end = start + 9 + (head >> 8)
            size = head >> 8
            is_expected = head & 0xFF == (_CONTINUATION if start else _HEADERS)
            is_whole = not start and flags & _END_HEADERS
            if is_whole or not is_expected or size > _FRAME_BYTES_MAX or end > HEAD_BYTES_MAX:
                # An invalid header block ends the connection, so the rest needs no filter.
                self._held, self._skipped = bytearray(), sys.maxsize if start else size
                return bytes(held[: start + 9]), bytes(held[start + 9 :])

            if end > len(held):
                break
            self._scanned += 9 + int(size)
            if flags & _END_HEADERS:
                self._held = bytearray()
                return self._filtered(bytes(held[:end])), bytes(held[end:])
        return None

    def _filtered(self, frames: bytes) -> bytes:
        with suppress(IndexError):
            if len(frames) > STRING_BYTES_MAX:
                block = _block_of(frames)
                if len(shorter := _without_long_strings(block)) < len(block):
                    self.has_replaced = True
                    return _frames_of(shorter, frames[4] & _END_STREAM, frames[5:9])
        return frames


def _block_of(frames: bytes) -> bytes:
    fragments = list[bytes]()
    start = 0
    while start < len(frames):
        end = start + 9 + int.from_bytes(frames[start : start + 3])
        fragments.append(frames[start + 9 : end])
        start = end

    first = fragments[0]
    flags = frames[4]
    if flags & _PADDED:
        first = first[1 : len(first) - first[0]]
    return b"".join((first[5:] if flags & _PRIORITY else first, *fragments[1:]))


def _frames_of(block: bytes, flags: int, stream_id: bytes) -> bytes:
    frames = list[bytes]()
    kind = _HEADERS
    for start in range(0, len(block), _FRAME_BYTES_MAX):
        fragment = block[start : start + _FRAME_BYTES_MAX]
        flags |= _END_HEADERS if start + len(fragment) == len(block) else 0
        frames += len(fragment).to_bytes(3), bytes((kind, flags)), stream_id, fragment
        kind = _CONTINUATION
        flags = 0
    return b"".join(frames)


def _without_long_strings(block: bytes) -> bytes:
    """Replace the long strings of a header block, or raise ``IndexError`` if it is invalid."""
    parts = list[bytes]()
    copied = 0
    at = 0
    for _ in range(2 * FIELDS_MAX):  # nghttp2 refuses a block with more fields.
        if at >= len(block):
            break

        first = block[at]
        bits = 7 if first & 0x80 else 6 if first & 0x40 else 5 if first & 0x20 else 4
        index, at = _integer(block, at, bits)
        # Only a literal field has strings. Its name is one of them unless an index names it.
        for _ in range(0 if bits in (7, 5) else 1 if index else 2):
            length, start = _integer(block, at, 7)
            if STRING_BYTES_MAX < length <= len(block) - start:
                parts += block[copied:at], _TOO_LONG_LENGTH, TOO_LONG
                copied = start + length
            at = start + length
    return b"".join((*parts, block[copied:]))


def _integer(block: bytes, at: int, bits: int) -> tuple[int, int]:
    """Return the integer that begins in the last bits of a byte, and the position after it."""
    limit = (1 << bits) - 1
    if (value := block[at] & limit) < limit:
        return value, at + 1
    for count in range(4):  # A longer number would exceed any block.
        byte = block[at + 1 + count]
        value += (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + 2 + count
    raise IndexError
