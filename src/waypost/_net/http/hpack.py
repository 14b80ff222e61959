"""Replaces the names and values that are too long for nghttp2 in a compressed header block.

HPACK (RFC 7541, sections 4.4, 5 and 6) compresses the headers of HTTP/2. A *header block* is a
sequence of entries. Each starts with a few bits for its kind and an integer, and has up to two
strings. A string is its length followed by its bytes.

Both peers keep a *dynamic table* with 4 KiB of recent headers, and their tables must stay equal.
Adding a header that does not fit empties the table. Neither a long string nor its replacement
``TOO_LONG`` fits, so the replacement has the same effect on the table as the original.
"""

from typing import Final

from waypost._net.http.stream import FIELDS_MAX

STRING_BYTES_MAX: Final = 64 << 10
"""The longest name or value that nghttp2 can decode."""
TOO_LONG: Final = b"waypost-too-long" * 256
"""A valid name and a valid value, which has the size of the dynamic table."""
_TOO_LONG_LENGTH: Final = b"\x7f\x81\x1f"
"""The number 4,096 as the length of a string without Huffman coding."""

# The first bits of an entry in a header block (RFC 7541, section 6)
_INDEXED_FIELD = 0x80
_LITERAL_WITH_INDEXING = 0x40
_TABLE_SIZE_UPDATE = 0x20


def without_long_strings(block: bytes) -> bytes:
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
