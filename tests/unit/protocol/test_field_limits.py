"""Oversize every field of every command and request, using the definitions of the structs."""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import replace

from tests.support.native_harness import native_harness
from tests.unit.server.api.mounted import mounted
from waypost._protocol import wire
from waypost._protocol.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    DropCheck,
    Register,
    RegisterChecked,
    encode_part,
)
from waypost._protocol.field_limits import validate_fields
from waypost._protocol.health_checks import Check
from waypost.errors import Invalid
from waypost.model import Instance, Query
from waypost.model._limits import MESSAGE_CHARS_MAX, REQUEST_BYTES_MAX, TAGS_MAX

LONG = "x" * (REQUEST_BYTES_MAX + 1)
REQUESTS = (wire.Watch, wire.Verify, wire.Inspect, wire.ClusterRequest, wire.AccessRequest, Query)


def sample(kind: inspect.Type) -> Any:
    """Return a small valid value of a type."""
    match kind:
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


@pytest.mark.parametrize("struct", [*get_args(Command), *REQUESTS])
def test_every_field_has_a_limit(struct: type[msgspec.Struct]) -> None:
    kind = inspect.type_info(struct)
    holder = msgspec.defstruct("Holder", ["request"])
    validate_fields(holder(sample(kind)))

    for value in oversized(kind):
        with pytest.raises(Invalid) as caught:
            validate_fields(holder(value))
        assert caught.value.field
        assert len(caught.value.message) < 400


async def test_oversized_commands_are_not_proposed() -> None:
    async with mounted() as server:
        for command in oversized(inspect.type_info(Command)):
            with pytest.raises(Invalid):
                await server.registry.write([command])

        assert server.registry.unfiltered.revision == 0


async def test_native_api_rejects_oversized_writes_and_queries() -> None:
    async with native_harness() as world:
        peer = await world.connect()
        requests = [
            (wire.WRITE, [DropCheck("a", "a", "", "x" * 5_000)], "check_id"),
            (wire.WRITE, [Deregister("x" * 5_000, "a")], "service"),
            (wire.WRITE, [Register(Instance("a", "a", "h", 1, tags=("t",) * 2_000))], "tags"),
            (wire.RESOLVE, wire.Resolve("a", Query(tags=("t",) * (TAGS_MAX + 1))), "tags"),
            (wire.WATCH, wire.Watch("x" * 5_000), "service"),
        ]
        for kind, body, field in requests:
            assert (await peer.fault(peer.request(kind, body))).field == field


async def test_oversized_data_from_an_older_release_can_be_removed() -> None:
    async with mounted() as server:
        node, name = server.server.node, "x" * 10_000
        register = Register(Instance(name, "a", "127.0.0.1", 1), name)
        stored: list[Command] = [
            Attach(name, node.name, 60_000, 60_000),
            RegisterChecked(register, (Check(name, kind="manual"),)),
        ]
        request_id, done = node.awaited.expect()
        node.offer(encode_part(stored), node.awaited, request_id)
        await done

        removal: list[Command] = [
            DropCheck(name, "a", "", name),
            Deregister(name, "a"),
            Detach(name),
        ]
        assert (await server.registry.write(removal)).outcomes == [0, 0, 0]
        for command in removal:
            with pytest.raises(Invalid):
                await server.registry.write([command])


def test_long_error_keeps_its_problem_and_its_fix() -> None:
    error = Invalid(f"The name {LONG} is invalid. Use another.", field=LONG)

    assert len(str(error)) <= MESSAGE_CHARS_MAX > len(error.field)
    assert error.message.startswith("The name x")
    assert error.message.endswith("x is invalid. Use another.")
