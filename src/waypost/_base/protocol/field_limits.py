"""Check the size of every field of a command or request.

The check follows the structure of the value instead of a list of known fields. A field without a
limit of its own gets the default limit for its type, so a new command or field is never unbounded.
Other rules, such as the syntax of a name, are checked by the code that knows the field.
"""

from array import array
from collections.abc import Mapping, Sized
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.access.credentials import JWT_CHARS_MAX
from waypost.errors import Invalid
from waypost.model import Instance, Query, _limits, validate_instance, validate_query
from waypost.model._limits import (
    ITEMS_MAX,
    JSON_DEPTH_MAX,
    JSON_VALUES_MAX,
    NUMBER_MAX,
    STRING_CHARS_MAX,
)

# The maximum length of each field that does not use the default, by field name.
_LENGTHS: Final = {
    "crash": _limits.WHY_CHARS_MAX // 2,  # The catalog adds a prefix.
    "departures": 1_500,  # 30 programs can leave 50 machines at once.
    "external": _limits.NOTES_CHARS_MAX,
    "failure": _limits.TEXT_CHARS_MAX,
    "identities": _limits.ENTRIES_MAX,
    "jobs": _limits.ENTRIES_MAX,
    "jwt": JWT_CHARS_MAX,
    "key": _limits.KEY_BYTES_MAX + 64,  # A namespace and a slash precede the key.
    "notes": _limits.NOTES_CHARS_MAX,
    "operations": _limits.OPERATIONS_MAX,
    # Long output is accepted, because the catalog truncates it.
    "output": _limits.REQUEST_BYTES_MAX,
    "payload": _limits.PAYLOAD_BYTES_MAX,
    "query": 65_535,  # A DNS message has a 16-bit length.
    "service": _limits.SERVICE_CHARS_MAX,
    "services": _limits.ENTRIES_MAX,
    "value": _limits.VALUE_BYTES_MAX,
    "why": _limits.WHY_CHARS_MAX,
    "workers": _limits.ENTRIES_MAX,
}

# The maximum length of the items in each list or map that does not use the default.
_ITEM_LENGTHS: Final = {"headers": _limits.HEADER_CHARS_MAX}

# The range of a number. Many fields use -1 to mean that they are not set.
_DEFAULT_RANGE: Final = (-1, NUMBER_MAX)

_RANGES: Final = {
    # Consul clients may use all 64 bits of a key's flags.
    "flags": (0, 2**64 - 1),
    "time_ms": (-NUMBER_MAX, NUMBER_MAX),
}

# Turns the brackets of a JSON text into signed bytes: 1 if they open, and -1 if they close.
_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_BRACKETS: Final = bytes(range(256)).translate(None, b"[{]}")


def validate_fields(value: msgspec.Struct, prefix: str = "") -> None:
    """Raise ``Invalid`` if a string, list, map or number anywhere in a struct is too large.

    ``prefix`` is prepended to the field name in the error.
    """
    for name in value.__struct_fields__:
        field = getattr(value, name)
        if not field:
            continue
        # Most fields are short strings, so check those here to save a function call.
        is_short_text = type(field) is str and len(field) <= _LENGTHS.get(name, STRING_CHARS_MAX)
        if not is_short_text:
            _validate(field, prefix, name, _LENGTHS)


def validate_json_size(body: bytes) -> None:
    """Raise ``Invalid`` if a JSON body has too many values, or is nested too deeply.

    Both are estimated from the punctuation, because decoding too many values would take too long.
    """
    # Every value takes at least one byte, and every level an opening bracket.
    if len(body) <= JSON_VALUES_MAX and body.count(b"[") + body.count(b"{") <= JSON_DEPTH_MAX:
        return

    # Remove escaped backslashes and quotes, so that each remaining quote starts or ends a string.
    without_escapes = body.replace(b"\\\\", b"").replace(b'\\"', b"")

    # A value has at most four quotes, as in "key": "text".
    quotes_max = 4 * JSON_VALUES_MAX
    parts = without_escapes.split(b'"', quotes_max + 1)

    # The parts alternate between the outside and the inside of strings. Each value follows a comma
    # or an opening bracket on the outside.
    outside_strings = b"".join(parts[::2])
    values = sum(outside_strings.count(mark) for mark in (b",", b"[", b"{"))
    if len(parts) > quotes_max or values > JSON_VALUES_MAX:
        field = _largest_field(body)
        raise Invalid(
            f"The request has more than {JSON_VALUES_MAX} JSON values. Shorten {field!r}.",
            field=field,
        )

    # Valid JSON has at most two brackets for each value.
    steps = outside_strings.translate(_STEPS, _NOT_BRACKETS)[: 2 * JSON_VALUES_MAX]
    if max(accumulate(array("b", steps), initial=0)) > JSON_DEPTH_MAX:
        raise Invalid(
            f"The JSON in the body is nested too deeply. Use at most {JSON_DEPTH_MAX} levels.",
            field="body",
        )


def _largest_field(body: bytes) -> str:
    """Return the field that fills most of a JSON object, or "body" if none is found quickly."""
    if len(body) <= _limits.BODY_BYTES_MAX:
        with suppress(*UNDECODABLE):
            for name, value in msgspec.json.decode(body, type=dict[str, msgspec.Raw]).items():
                if 2 * len(value) > len(body):
                    return name[:80]
    return "body"


def _validate(value: Any, prefix: str, name: str, lengths: Mapping[str, int]) -> None:
    """Check a value of the field ``name``, and everything that the value contains.

    ``lengths`` is ``_LENGTHS`` for the field itself, and ``_ITEM_LENGTHS`` for one of its items.
    """
    if isinstance(value, str):
        _validate_length(value, prefix + name, lengths.get(name, STRING_CHARS_MAX), "characters")
    elif isinstance(value, Instance):
        validate_instance(value)
    elif isinstance(value, (int, float)):
        least, most = _RANGES.get(name, _DEFAULT_RANGE)
        if not least <= value <= most:
            raise Invalid(
                f"The field {prefix}{name} is out of range. Use a number from 0 to {most}.",
                field=prefix + name,
            )
    elif isinstance(value, Query):
        validate_query(value)
    elif isinstance(value, msgspec.Struct):
        validate_fields(value, "check." if name in ("check", "checks") else prefix)
    elif isinstance(value, bytes):
        _validate_length(value, prefix + name, lengths.get(name, STRING_CHARS_MAX), "bytes")
    else:  # The value is a list, or a map whose keys and values are both checked.
        _validate_length(value, prefix + name, lengths.get(name, ITEMS_MAX), "entries")
        items = (*value.keys(), *value.values()) if hasattr(value, "values") else value
        for item in items:
            _validate(item, prefix, name, _ITEM_LENGTHS)


def _validate_length(value: Sized, field: str, limit: int, unit: str) -> None:
    if len(value) > limit:
        raise Invalid(
            f"The field {field} has {len(value)} {unit}, but the limit is {limit}. Shorten it.",
            field=field,
        )
