"""The subset of the Protocol Buffers wire format for Nacos, etcd and gRPC health checks.

A message is a sequence of fields in any order. Each field starts with the varint ``number << 3 |
type``, followed by a varint (type 0) or by length-prefixed bytes (type 2). Fields with default
values are omitted, and unknown fields are skipped.

Source: protobuf.dev/programming-guides/encoding.
"""

from waypost.errors import ProtocolViolation

_VARINT = 0
_FIXED64 = 1
_BYTES = 2
_FIXED32 = 5


def varint(value: int) -> bytes:
    """Encode a varint. Negative integers use their 64-bit two's complement."""
    value &= (1 << 64) - 1
    if value < 0x80:
        return bytes((value,))

    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def number(field: int, value: int) -> bytes:
    """Encode an integer field, omitting it if the value is zero."""
    return varint(field << 3 | _VARINT) + varint(value) if value else b""


def chosen(field: int, value: int) -> bytes:
    """Encode an integer field of a ``oneof``. Even zero is written, to show which field is set."""
    return varint(field << 3 | _VARINT) + varint(value)


def octets(field: int, value: bytes) -> bytes:
    """Encode a bytes or string field, omitting it if the value is empty."""
    return message(field, value) if value else b""


def message(field: int, encoded: bytes) -> bytes:
    """Encode an embedded message field, even if the message is empty."""
    key = field << 3 | _BYTES
    length = len(encoded)
    if key < 0x80 and length < 0x80:  # Each fits in one byte, as in most fields.
        return bytes((key, length)) + encoded
    return varint(key) + varint(length) + encoded


class FieldValues:
    __slots__ = ("_integers", "_octets")

    def __init__(self, encoded: bytes, fields_max: int = -1) -> None:
        """Decode a message.

        Set ``fields_max`` for untrusted input to bound the parsing time. -1 means no limit.
        """
        self._integers: dict[int, int] = {}
        self._octets: dict[int, list[bytes]] = {}

        at = 0
        end = len(encoded)
        while at < end:
            if fields_max == 0:
                raise _violation("has too many fields")
            fields_max -= 1

            key, at = _varint_at(encoded, at)
            field = key >> 3
            kind = key & 0b111
            if kind == _VARINT:
                self._integers[field], at = _varint_at(encoded, at)
            elif kind == _BYTES:
                size, at = _varint_at(encoded, at)
                if at + size > end:
                    raise _violation("ends in the middle of a field")
                self._octets.setdefault(field, []).append(encoded[at : at + size])
                at += size
            elif kind in (_FIXED32, _FIXED64):
                at += 4 if kind == _FIXED32 else 8
            else:
                raise _violation(f"has a field of unknown wire type {kind}")

    def integer(self, field: int) -> int:
        """Return an integer field, or 0 if it is absent."""
        return self._integers.get(field, 0)

    def octets(self, field: int) -> bytes:
        """Return a bytes, string or message field, or empty bytes if it is absent."""
        values = self._octets.get(field)
        return values[-1] if values else b""

    def repeated(self, field: int) -> list[bytes]:
        """Return all values of a repeated bytes, string or message field."""
        return self._octets.get(field, [])


def _varint_at(encoded: bytes, at: int) -> tuple[int, int]:
    """Decode the varint at a position, and return its value and the position after it."""
    value = 0
    shift = 0
    while True:
        if at >= len(encoded) or shift > 63:
            raise _violation("has a truncated or overlong varint")

        byte = encoded[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
        shift += 7


def _violation(fault: str) -> ProtocolViolation:
    return ProtocolViolation(f"The protobuf message {fault}. Check that the port is correct.")
