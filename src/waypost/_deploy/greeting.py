"""The handshake with which a command and a machine make sure that they understand each other.

The machine sends a line with its release and a digest of its messages' types, because the builds
between two releases share a number. If the command has the same line, it sends that line back.
Otherwise, it only disconnects, since it cannot know what the machine would make of a message.

Every build must keep the beginning of that line, by which all others recognize it.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Any, Final

import msgspec
from msgspec import inspect

import waypost

_GREETING: Final = re.compile(rb"waypost deploy (\d[ -~]{0,80})\n\Z")
"""Matches the end of a line, because a shell's startup file may print text without a newline."""
_DIGEST_CHARS: Final = 12
"""Tells builds apart, and is still short enough to compare by eye."""


def greeting_for(types: Iterable[tuple[str, Any]]) -> bytes:
    """Return this build's greeting, for a protocol that consists of some named types."""
    shapes = sorted(f"{name}: {_shape(inspect.type_info(kind))}" for name, kind in types)
    digest = hashlib.sha256("\n".join(shapes).encode()).hexdigest()[:_DIGEST_CHARS]
    return f"waypost deploy {waypost.__version__} (messages {digest})\n".encode()


def build_in(line: bytes) -> str:
    """Return the build that a greeting names, or "" for any other line."""
    greeting = _GREETING.search(line)
    return greeting[1].decode() if greeting else ""


def _shape(kind: inspect.Type) -> str:
    """Describe how a type is encoded.

    A JSON Schema would also change with a docstring, or with the version of msgspec.
    """
    label: object = ""
    match kind:
        case inspect.Metadata():
            return _shape(kind.type)
        case inspect.StructType():
            label = kind.tag, kind.array_like
            parts = [_field_shape(field) for field in kind.fields]
        case inspect.NamedTupleType() | inspect.DataclassType() | inspect.TypedDictType():
            parts = [_field_shape(field) for field in kind.fields]
        case inspect.UnionType():
            parts = sorted(map(_shape, kind.types))
        case inspect.TupleType():
            parts = [_shape(item) for item in kind.item_types]
        case inspect.CollectionType():
            parts = [_shape(kind.item_type)]
        case inspect.DictType():
            parts = [_shape(kind.key_type), _shape(kind.value_type)]
        case inspect.LiteralType():
            parts = sorted(map(repr, kind.values))
        case inspect.EnumType():
            parts = sorted(repr(member.value) for member in kind.cls)
        case _:
            parts = []
    return f"{type(kind).__name__}{label}[{', '.join(parts)}]"


def _field_shape(field: inspect.Field) -> str:
    shape = f"{field.encode_name}: {_shape(field.type)}"
    if field.default is msgspec.NODEFAULT:
        return shape
    # A message may omit a field that has its default, so both sides must agree on that too.
    return f"{shape} = {msgspec.json.encode(field.default, order='sorted').decode()}"
