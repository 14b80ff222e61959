"""Compress the largest fields of a description that does not fit in an instance's metadata.

The result is still a valid description, with the compressed fields in one additional field.
"""

import base64
import json
import zlib
from functools import lru_cache
from typing import Any, Final

import msgspec

_FIELD: Final = "x-waypost-zlib"
"""The field that contains the compressed fields."""
_REQUIRED: Final = ("name", "description", "version")
"""The fields that are never compressed, because a description is invalid without them."""
_RATIO_MAX: Final = 8
"""The maximum ratio of the original size to the stored size. Data that compresses better is padded.

The limit prevents a small request from making a node parse a large amount of JSON.
"""


def compact_json(value: object) -> str:
    """Encode a value as ASCII JSON without whitespace."""
    return json.dumps(value, separators=(",", ":"))


def pack(text: str, chars_max: int) -> str:
    """Compress fields, largest first, until the JSON fits in ``chars_max`` or none remains."""
    if len(text) <= chars_max:
        return text
    plain: dict[str, Any] = json.loads(text)
    packed: dict[str, Any] = {}
    optional = [name for name in plain if name not in _REQUIRED]
    # Real descriptions have at most two large fields. Each attempt compresses the data again, so
    # the last one takes all remaining fields.
    optional.sort(key=lambda name: -len(compact_json(plain[name])))
    for names in (optional[:1], optional[1:2], optional[2:]):
        packed |= {name: plain.pop(name) for name in names}
        data = compact_json(packed).encode()
        encoded = base64.b64encode(zlib.compress(data, 9)).decode()
        text = compact_json(plain | {_FIELD: encoded.ljust(len(data) // _RATIO_MAX + 1, ".")})
        if len(text) <= chars_max:
            break
    return text


def unpack(text: str) -> str:
    """Reverse ``pack``. Return ``text`` unchanged if it has no readable compressed fields."""
    return _unpack(text) if _FIELD in text else text


@lru_cache(32)  # Replicas usually have the same description, and few descriptions are this large.
def _unpack(text: str) -> str:
    try:
        plain = msgspec.json.decode(text, type=dict[str, Any])
        encoded = msgspec.convert(plain.pop(_FIELD, None), str)
        compressed = base64.b64decode(encoded.rstrip("."))
        data = zlib.decompressobj().decompress(compressed, len(encoded) * _RATIO_MAX)
        packed = msgspec.json.decode(data, type=dict[str, Any])
        return compact_json(plain | {k: v for k, v in packed.items() if k not in _REQUIRED})
    except (msgspec.DecodeError, zlib.error, ValueError, RecursionError):
        return text
