"""Declare the cluster version that a struct, a field or a value needs, and act on that.

Anything without a declaration belongs to version 1. There are three forms::

    class Pause(msgspec.Struct, tag=78):
        SINCE_VERSION: ClassVar[int] = V2                             # a command or another struct

    class Placement(msgspec.Struct):
        port: Annotated[int, since(V2)] = 0                           # a field
        kind: Literal["a"] | Annotated[Literal["b"], since(V2)] = "a"  # a literal value, or None

A field is in use when it differs from its default, so the default must select the old behavior.
Older builds skip a field that they do not know, and ``as_of`` does the same.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import inspect

from waypost._base.protocol.versions import V1
from waypost.errors import Rejected

_encode: Final = msgspec.msgpack.Encoder().encode
_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_split_map: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


def since(version: int) -> msgspec.Meta:
    """Return the annotation of a field or a value that needs a cluster version."""
    return msgspec.Meta(extra={"since": version})


def require_version(value: object, version: int) -> None:
    """Raise ``Rejected`` if a value uses anything that a cluster version lacks, at any depth."""
    needed = _version_needed(value, {})
    if needed > version:
        raise Rejected(
            f"This operation needs cluster version {needed}, but the cluster uses version "
            f"{version}. Upgrade all nodes, then run 'waypost cluster upgrade'."
        )


def as_of[Value](value: Value, version: int) -> Value:
    """Return a value in which the fields that a cluster version lacks have their defaults."""
    content: Any = value
    if isinstance(value, msgspec.Struct):
        changes = {}
        for field in _versioned_fields(type(value)):
            if field.since > version:
                changes[field.name] = field.default
            else:
                changes[field.name] = as_of(getattr(value, field.name), version)
        return msgspec.structs.replace(value, **changes) if changes else value

    if isinstance(value, dict):
        content = {key: as_of(item, version) for key, item in content.items()}
    elif type(value) in (list, tuple):
        content = type(content)([as_of(item, version) for item in content])
    result: Value = content
    return result


def encode_as_of(value: msgspec.Struct, version: int) -> bytes:
    """Encode a struct to the same bytes as a build whose newest cluster version is ``version``."""
    if _versioned_fields(type(value)):
        # Parts of the struct may already be encoded, as ``msgspec.Raw``.
        value = msgspec.msgpack.decode(_encode(value), type=type(value))
    return _encode(_without(value, lambda field, _: field.since > version))


def encoded_size(value: object) -> int:
    """Return the bytes that a value counts toward a quota or a limit of the catalog.

    A field of a later version counts only when it is in use. Otherwise, adding a field would make
    this build refuse a write that an older one accepts.
    """
    return len(_encode(_without(value, _is_unused)))


class _Field(NamedTuple):
    name: str
    encode_name: str
    default: Any
    since: int
    # The version of each literal value, or of None, that is newer than the field.
    new_values: Mapping[object, int]


@cache
def _versioned_fields(struct: type[msgspec.Struct]) -> tuple[_Field, ...]:
    """Return the fields that have or contain a declaration. Most structs have none."""
    info = inspect.type_info(struct)
    assert isinstance(info, inspect.StructType)

    fields: list[_Field] = []
    for field in info.fields:
        if all(_declared(part) == V1 for part in _parts_of(field.type, set())):
            continue
        default = field.default
        if field.default_factory is not msgspec.NODEFAULT:
            default = field.default_factory()
        version = _annotated(field.type)
        new_values = _new_values(field.type)
        fields.append(_Field(field.name, field.encode_name, default, version, new_values))
    return tuple(fields)


def _annotated(info: inspect.Type) -> int:
    extra: dict[str, int] = getattr(info, "extra", None) or {}  # Only ``Metadata`` has it.
    return extra.get("since", V1)


def _declared(info: inspect.Type) -> int:
    if isinstance(info, inspect.StructType):
        return getattr(info.cls, "SINCE_VERSION", V1)
    return _annotated(info)


def _new_values(field_type: inspect.Type) -> dict[object, int]:
    values: dict[object, int] = {}
    for part in _parts_of(field_type, None):
        if part is field_type or not isinstance(part, inspect.Metadata):
            continue
        if isinstance(part.type, inspect.LiteralType):
            values |= dict.fromkeys(part.type.values, _annotated(part))
        elif isinstance(part.type, inspect.NoneType):
            values[None] = _annotated(part)
    return values


def _parts_of(info: inspect.Type, entered: set[type] | None) -> Iterator[inspect.Type]:
    """Yield a type and those within it. If ``entered`` is None, do not look into structs."""
    yield info

    children: tuple[inspect.Type, ...] = ()
    if isinstance(info, inspect.Metadata):
        children = (info.type,)
    elif isinstance(info, inspect.UnionType):
        children = info.types
    elif isinstance(info, inspect.CollectionType):
        children = (info.item_type,)
    elif isinstance(info, inspect.TupleType):
        children = info.item_types
    elif isinstance(info, inspect.DictType):
        children = (info.key_type, info.value_type)
    elif isinstance(info, inspect.StructType) and entered is not None and info.cls not in entered:
        entered.add(info.cls)
        children = tuple(field.type for field in info.fields)

    for child in children:
        yield from _parts_of(child, entered)


def _version_needed(value: Any, new_values: Mapping[object, int]) -> int:
    if isinstance(value, msgspec.Struct):
        needed: int = getattr(type(value), "SINCE_VERSION", V1)
        for field in _versioned_fields(type(value)):
            content = getattr(value, field.name)
            if content != field.default:
                needed = max(needed, field.since)
            needed = max(needed, _version_needed(content, field.new_values))
        return needed

    items: Any = value
    if isinstance(value, dict):
        items = [*items.keys(), *items.values()]
    elif not isinstance(value, list | tuple | set | frozenset):
        return new_values.get(value, V1) if new_values else V1
    return max((_version_needed(item, new_values) for item in items), default=V1)


def _is_unused(field: _Field, content: object) -> bool:
    return field.since > V1 and content == field.default


def _without(value: Any, is_omitted: Callable[[_Field, object], bool]) -> Any:
    """Return what a value would encode to if its structs did not have some of their fields."""
    content: Any = value
    if isinstance(value, list | tuple):
        return [_without(item, is_omitted) for item in content]
    if isinstance(value, dict):
        return {key: _without(item, is_omitted) for key, item in content.items()}
    if not isinstance(value, msgspec.Struct) or not _versioned_fields(type(value)):
        return value

    # Begin with the real encoding, which may have a tag and may lack defaults.
    config = value.__struct_config__
    if config.array_like:
        tag = () if config.tag is None else ("",)
        items = _split_array(_encode(value))
        encoded = dict[str, Any](zip((*tag, *value.__struct_encode_fields__), items, strict=False))
    else:
        encoded = _split_map(_encode(value))

    for field in _versioned_fields(type(value)):
        content = getattr(value, field.name)
        if is_omitted(field, content):
            encoded.pop(field.encode_name, None)
        elif field.encode_name in encoded:
            encoded[field.encode_name] = _without(content, is_omitted)
    return list(encoded.values()) if config.array_like else encoded
