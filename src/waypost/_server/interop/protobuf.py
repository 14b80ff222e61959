"""The wire format of Protocol Buffers, as much of it as Waypost's gRPC messages need.

A message is fields in any order: a varint ``number << 3 | type``, then a varint (type 0) or a
length and so many bytes (type 2).  Fields that hold their default are left out, and fields that a
reader does not know are skipped.

Source: protobuf.dev/programming-guides/encoding.
"""

from waypost.errors import ProtocolViolation

_VARINT = 0
_FIXED64 = 1
_BYTES = 2
_FIXED32 = 5


def varint(value: int) -> bytes:
    """Encode an integer; a negative one as its 64-bit two's complement."""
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
    """Encode an integer field; nothing for zero."""
    return varint(field << 3 | _VARINT) + varint(value) if value else b""


def chosen(field: int, value: int) -> bytes:
    """Encode an integer field of a ``oneof``: also for zero, since it says which is meant."""
    return varint(field << 3 | _VARINT) + varint(value)


def octets(field: int, value: bytes) -> bytes:
    """Encode a bytes or string field; nothing when empty."""
    return message(field, value) if value else b""


def message(field: int, encoded: bytes) -> bytes:
    """Encode an embedded message, an empty one too."""
    return prefix(field, len(encoded)) + encoded


def prefix(field: int, length: int) -> bytes:
    """Encode the key and length that precede the content of a bytes, string or message field."""
    key = field << 3 | _BYTES
    if key < 0x80 and length < 0x80:  # the common case, which xDS encodes for every endpoint
        return bytes((key, length))
    return varint(key) + varint(length)


class FieldValues:
    """What a message holds, by the numbers of its fields."""

    __slots__ = ("_integers", "_octets")

    def __init__(self, encoded: bytes, fields_max: int = -1) -> None:
        """Give ``fields_max`` for what strangers send: each field takes time to read."""
        self._integers: dict[int, int] = {}
        self._octets: dict[int, list[bytes]] = {}
        at, end = 0, len(encoded)
        while at < end:
            if fields_max == 0:
                raise ProtocolViolation("protobuf: a message has too many fields: check the port")
            fields_max -= 1
            key, at = _varint_at(encoded, at)
            kind = key & 7
            if kind == _VARINT:
                self._integers[key >> 3], at = _varint_at(encoded, at)
            elif kind == _BYTES:
                size, at = _varint_at(encoded, at)
                if at + size > end:
                    raise ProtocolViolation(
                        "protobuf: a message ends within a field: check the port"
                    )
                self._octets.setdefault(key >> 3, []).append(encoded[at : at + size])
                at += size
            elif kind in (_FIXED32, _FIXED64):
                at += 4 if kind == _FIXED32 else 8
            else:
                raise ProtocolViolation(f"protobuf: a field of unknown type {kind}: check the port")

    def integer(self, field: int) -> int:
        """Read an integer; 0 where it was left out."""
        return self._integers.get(field, 0)

    def octets(self, field: int) -> bytes:
        """Read bytes, a string or an embedded message; empty where it was left out."""
        found = self._octets.get(field)
        return found[-1] if found else b""

    def repeated(self, field: int) -> list[bytes]:
        """Read a field that may stand there any number of times."""
        return self._octets.get(field, [])


def _varint_at(encoded: bytes, at: int) -> tuple[int, int]:
    value = 0
    shift = 0
    while True:
        if at >= len(encoded) or shift > 63:
            raise ProtocolViolation("protobuf: a message ends within a number: check the port")
        byte = encoded[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
        shift += 7
