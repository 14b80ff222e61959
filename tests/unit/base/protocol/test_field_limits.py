"""Oversize every field of every command and request, using the definitions of the structs."""

from collections.abc import Iterator
from itertools import chain
from typing import Any, get_args

import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import replace

from tests.support.native_harness import native_harness
from tests.support.nodes import running_server
from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.native import admin_wire, provider_wire, wire
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    DropCheck,
    RaiseVersion,
    Register,
)
from waypost.errors import Invalid
from waypost.model import Instance, Query
from waypost.model._limits import MESSAGE_CHARS_MAX, REQUEST_BYTES_MAX, TAGS_MAX

LONG = "x" * (REQUEST_BYTES_MAX + 1)
COMMANDS = [each for each in get_args(Command) if each is not RaiseVersion]
"""``RaiseVersion`` cannot be constructed with a version that is too high."""
REQUESTS = (
    wire.Watch,
    provider_wire.Verify,
    wire.Inspect,
    admin_wire.ClusterRequest,
    admin_wire.AccessRequest,
    Query,
)


def sample(kind: inspect.Type) -> Any:
    """Return a small valid value of a type."""
    match kind:
        case inspect.Metadata():
            return sample(kind.type)
        case inspect.StructType():
            return kind.cls(**{f.name: sample(f.type) for f in kind.fields if f.required})
        case inspect.UnionType():
            return sample(kind.types[0])
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.ListType() | inspect.VarTupleType():
            return ()
        case inspect.DictType():
            return {}
        case _:
            return {inspect.StrType: "a", inspect.BytesType: b"a"}.get(type(kind), 1)


def oversized(kind: inspect.Type) -> Iterator[Any]:
    """Yield values of a type in which exactly one string, collection or number is too large."""
    match kind:
        case inspect.Metadata():
            yield from oversized(kind.type)
        case inspect.StructType():
            for field in kind.fields:
                for value in oversized(field.type):
                    yield replace(sample(kind), **{field.name: value})
        case inspect.UnionType():
            for member in kind.types:
                yield from oversized(member)
        case inspect.ListType() | inspect.VarTupleType():
            yield (sample(kind.item_type),) * 2_000
            yield from ((item,) for item in oversized(kind.item_type))
        case inspect.TupleType():
            items = tuple(map(sample, kind.item_types))
            for at, item_type in enumerate(kind.item_types):
                yield from ((*items[:at], item, *items[at + 1 :]) for item in oversized(item_type))
        case inspect.DictType():
            yield dict.fromkeys(map(str, range(2_000)), sample(kind.value_type))
            yield {LONG: sample(kind.value_type)}
            yield from ({"a": value} for value in oversized(kind.value_type))
        case inspect.StrType():
            yield LONG
        case inspect.BytesType():
            yield LONG.encode()
        case inspect.IntType():
            yield from (2**64, -(2**63))
        case inspect.FloatType():
            yield from (float("nan"), float("inf"), float("-inf"))
        case _:
            assert isinstance(kind, inspect.BoolType | inspect.LiteralType | inspect.NoneType), kind


@pytest.mark.parametrize("struct", [*COMMANDS, *REQUESTS])
def test_every_field_has_a_limit(struct: type[msgspec.Struct]) -> None:
    kind = inspect.type_info(struct)
    holder = msgspec.defstruct("Holder", ["request"])
    validate_fields(holder(sample(kind)))

    for value in oversized(kind):
        with pytest.raises(Invalid) as caught:
            validate_fields(holder(value))
        assert caught.value.field
        assert len(caught.value.message) < 400


@pytest.mark.slow
async def test_oversized_commands_are_not_proposed() -> None:
    async with running_server() as server:
        for command in chain.from_iterable(map(oversized, inspect.multi_type_info(COMMANDS))):
            with pytest.raises(Invalid):
                await server.registry.write([command])

        assert server.registry.unfiltered.revision == 0


async def test_native_api_rejects_oversized_writes_and_queries() -> None:
    async with native_harness() as harness:
        peer = await harness.connect()
        requests = [
            (wire.WRITE, [DropCheck("a", "a", "", "x" * 5_000)], "check_id"),
            (wire.WRITE, [Deregister("x" * 5_000, "a")], "service"),
            (wire.WRITE, [Register(Instance("a", "a", "h", 1, tags=("t",) * 2_000))], "tags"),
            (wire.RESOLVE, wire.Resolve("a", Query(tags=("t",) * (TAGS_MAX + 1))), "tags"),
            (wire.WATCH, wire.Watch("x" * 5_000), "service"),
        ]
        for kind, body, field in requests:
            assert (await peer.fault(peer.request(kind, body))).field == field


def test_long_error_keeps_its_problem_and_its_fix() -> None:
    error = Invalid(f"The name {LONG} is invalid. Use another.", field=LONG)

    assert len(str(error)) <= MESSAGE_CHARS_MAX > len(error.field)
    assert error.message.startswith("The name x")
    assert error.message.endswith("x is invalid. Use another.")
