"""Check the tables, limits and example bytes in design/protocol.md against the code."""

import json
import os
import re
import sys
import textwrap
from typing import Any, get_args

import msgspec
import pytest
from msgspec import inspect

from tests.support.frame_kinds import FRAME_KINDS
from tests.support.native_harness import native_harness
from tests.support.native_peer import RESPONSES, WITHOUT_RESPONSE
from tests.support.paths import ROOT
from tests.support.processes import Process
from tests.system.docs.runner import blocks_of
from waypost import errors, model
from waypost._base.protocol import health_checks
from waypost._base.protocol.access import mutual_tls
from waypost._base.protocol.native import (
    admin_wire,
    agent_wire,
    applications,
    commands,
    configuration,
    declarations,
    keys,
    locks,
    provider_wire,
    wire,
)
from waypost._base.protocol.native.frames import encode_frame
from waypost._base.protocol.reports import traffic
from waypost._base.protocol.routing import readiness, rollouts
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.api.native import connection, framed_connection, requester
from waypost._server.catalog import deduplication
from waypost.model import _limits
from waypost.testing._registry import TemporaryRegistry

PAGE = (ROOT / "design/protocol.md").read_text()
MESSAGES = (
    wire,
    admin_wire,
    agent_wire,
    provider_wire,
    configuration,
    keys,
    locks,
    mutual_tls,
    readiness,
    rollouts,
    traffic,
)
STRUCTS = {
    name: each
    for module in (*MESSAGES, commands, declarations, model)
    for name, each in vars(module).items()
    if isinstance(each, type) and issubclass(each, msgspec.Struct) and not name.startswith("_")
}
INTERNAL = {
    model.WatchEvent,  # The client derives it from changes and rules.
    *(rollouts.RolloutList, rollouts.VersionShare),  # The HTTP reference describes this JSON.
    *(mutual_tls.Protection, mutual_tls.SeenCaller),
    *(applications.ApplicationRecord, applications.Departure),  # The page refers to their module.
    # Only nodes write these, so they never appear in a client's frame.
    commands.AllOrNothing,
    commands.PurgeRevoked,
    commands.RemoveMachine,
    *(commands.ReapCheck, commands.RaiseVersion),
    *(commands.Attach, commands.Detach, commands.Suspect, commands.Expire, commands.Sweep),
    *(commands.MarkMissed, commands.MarkRestored, commands.SetMutualTls),
    *(commands.LogBatch, commands.Origin, commands.ActFor, commands.LogOut),
    *(commands.Quota, *get_args(commands.IdentityCommand), *get_args(commands.TrustCommand)),
    # The key commands that the other APIs use.
    *(commands.Transact, *get_args(commands.KeyCommand)),
    *get_args(commands.Operation),
}


def section(title: str) -> str:
    """Return the text between a heading and the next one."""
    match = re.search(rf"^#+ {title}\n(.*?)(?=^#+ |\Z)", PAGE, re.MULTILINE | re.DOTALL)
    assert match, f"the page has no section {title!r}"
    return match[1]


def rows(text: str) -> list[list[str]]:
    """Return the cells of all tables in a text, without the header rows."""
    cells: list[list[str]] = []
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        cells += [
            [cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]
        ]
    return cells


def type_name(kind: inspect.Type) -> str:
    """Format a type as the page does."""
    match kind:
        case inspect.Metadata():
            return type_name(kind.type)
        case inspect.StrType() | inspect.LiteralType():
            return "str"
        case inspect.IntType():
            return "int"
        case inspect.FloatType():
            return "float"
        case inspect.BoolType():
            return "bool"
        case inspect.BytesType():
            return "bytes"
        case inspect.NoneType():
            return "nil"
        case inspect.ListType() | inspect.VarTupleType():
            return f"[{type_name(kind.item_type)}]"
        case inspect.TupleType():
            return f"[{', '.join(map(type_name, kind.item_types))}]"
        case inspect.DictType():
            return f"{{{type_name(kind.key_type)}: {type_name(kind.value_type)}}}"
        case inspect.StructType():
            return kind.cls.__name__
        case inspect.UnionType():
            return " or ".join(dict.fromkeys(map(type_name, kind.types)))
        case _:
            raise AssertionError(kind)


def default_of(field: inspect.Field) -> str:
    if field.default_factory is not msgspec.NODEFAULT:
        return json.dumps(field.default_factory())
    if field.default is msgspec.NODEFAULT:
        return ""
    if isinstance(field.default, RolloutPlan):
        return "{}"  # An empty map has the defaults of all fields.
    text = json.dumps(msgspec.to_builtins(field.default))
    return "nil" if text == "null" else text


@pytest.mark.parametrize("name", sorted(set(STRUCTS) - {each.__name__ for each in INTERNAL}))
def test_every_struct_field_is_documented(name: str) -> None:
    documented = rows(section(name))
    info = inspect.type_info(STRUCTS[name])
    assert isinstance(info, inspect.StructType)

    inherited = RolloutPlan.__struct_fields__ if name == "RolloutStatus" else ()
    expected = [
        [field.encode_name, type_name(field.type), default_of(field)]
        for field in info.fields
        if field.name not in inherited
    ]
    if info.array_like:
        if info.tag is not None:
            expected.insert(0, ["", str(info.tag), ""])
        expected = [[str(place), *cells] for place, cells in enumerate(expected)]
        assert [cells[:4] for cells in documented] == expected
    else:
        assert [cells[:3] for cells in documented] == expected


def test_every_kind_is_documented_with_its_responses() -> None:
    documented = {cells[1]: (int(cells[0]), cells[3]) for cells in rows(section("Kinds"))}

    assert {name: number for name, (number, _) in documented.items()} == FRAME_KINDS
    names = {number: name for name, number in FRAME_KINDS.items()}
    for request, responses in RESPONSES.items():
        listed = set(re.findall(r"[A-Z_]+", documented[names[request]][1]))
        assert listed == {names[response] for response in responses}
    for request in WITHOUT_RESPONSE:
        assert documented[names[request]][1] == ""


def test_every_linked_body_has_a_section() -> None:
    for cells in rows(section("Kinds")):
        for anchor in re.findall(r"\(#([a-z]+)\)", cells[2]):
            assert re.search(rf"^#+ {anchor}$", PAGE, re.MULTILINE | re.IGNORECASE), anchor


def test_every_error_is_documented_with_its_retryability() -> None:
    documented = {cells[0]: cells[1] == "yes" for cells in rows(section("Codes"))}

    assert documented == {code: error.retryable for code, error in errors.ERRORS_BY_CODE.items()}


def test_documented_limits_match_the_code() -> None:
    documented = {cells[0]: int(cells[1]) for cells in rows(section("Limits"))}
    known: dict[str, Any] = {}
    for module in (
        health_checks,
        connection,
        framed_connection,
        requester,
        model,
        deduplication,
        keys,
        wire,
        _limits,
    ):
        known |= vars(module)

    assert documented == {name: known[name] for name in documented}
    named = set(re.findall(r"`([A-Z_]{4,})`", PAGE))
    assert named <= set(documented), "The page names a limit that its table lacks."
    defined = {
        name
        for name in {*vars(_limits), *vars(wire), *vars(model), *vars(health_checks)}
        if name.endswith(("_MAX", "_MIN"))
    }
    assert defined <= set(documented), "The table lacks a limit of the code."


def test_frame_layout_matches_the_page() -> None:
    frame = encode_frame(0x11, 0x22334455, b"body")

    at = 0
    for offset, size, name, _ in rows(section("Frames")):
        assert int(offset) == at
        if name != "body":
            value = int.from_bytes(frame[at : at + int(size)], "big")
            assert value == {"length": len(frame) - 4, "kind": 0x11, "id": 0x22334455}[name]
            at += int(size)
    assert frame[at:] == b"body"


# The example


async def example() -> str:
    """Send the page's example requests, and format all frames as the page does."""
    session = "5f0c8e21b7d94a63"
    written: list[str] = []
    async with native_harness() as native:
        peer = await native.connect(hello=False)

        def note(arrow: str, kind: int, frame_id: int, body: bytes) -> None:
            name = next(name for name, number in FRAME_KINDS.items() if number == kind)
            value = json.dumps(msgspec.msgpack.decode(body), ensure_ascii=False) if body else ""
            documented = f"{arrow} {name} {frame_id} {value}"
            written.extend(textwrap.wrap(documented, 96, subsequent_indent="  "))
            frame = encode_frame(kind, frame_id, body).hex()
            head = f"{frame[:8]} {frame[8:10]} {frame[10:18]}"
            for at in range(18, max(len(frame), 19), 64):
                written.append(f"    {head:20} {frame[at : at + 64]}".rstrip())
                head = ""

        async def request(
            kind: int, frame_id: int, body: object = None, *, responses: int = 1
        ) -> None:
            encoded = b"" if body is None else wire.encode(body)
            peer.raw(encode_frame(kind, frame_id, encoded))
            note("→", kind, frame_id, encoded)
            for _ in range(responses):
                note("←", *await peer.frame())

        await request(wire.HELLO, 1, [1, "example"])
        await request(wire.ATTACH, 2, [session, 10_000, 2_000])
        await request(wire.WATCH, 3, ["orders"])
        await request(
            wire.WRITE, 4, [[1, ["orders", "o-1", "10.0.0.1", 8080], session]], responses=2
        )
        await request(wire.RESOLVE, 5, ["orders"])
        await request(wire.WRITE, 6, [[1, ["orders", "o-2", "10.0.0.2", 0], session]])
        await request(wire.PING, 7)
        await request(wire.DETACH, 8, session, responses=2)
        await request(wire.UNWATCH, 3, responses=0)
    return "\n".join(written) + "\n"


async def test_example_matches_the_bytes_of_a_real_node() -> None:
    match = re.search(r"<!-- conversation -->\n```text\n(.*?)```", PAGE, re.DOTALL)
    assert match

    assert await example() == match[1]


# The client


def client() -> str:
    (block,) = (each for each in blocks_of("design/protocol.md") if each.language == "python")
    return block.content


def start_client(program: str, address: str) -> Process:
    command = [sys.executable, "-W", "error", "-c", program]
    return Process(command, env=os.environ | {"WAYPOST": address})


def test_example_client_registers_resolves_and_watches(
    waypost_registry: TemporaryRegistry,
) -> None:
    program = client()
    assert "waypost." not in program

    with start_client(program, waypost_registry.address) as process:
        result = process.wait()

    assert result.code == 0, result
    assert result.out.splitlines() == [
        "registered, incarnation 2",
        "resolved [('127.0.0.1', 9001)]",
        "there are ['p-1']",
        "there are []",
    ]


def test_example_client_stays_alive_by_answering_pings(
    waypost_registry: TemporaryRegistry,
) -> None:
    program = client().replace("for seen in", "for seen in () and")
    program += "print('up', flush=True)\nprovider.receive()\n"

    with start_client(program, waypost_registry.address) as process:
        process.wait_for_stdout("up\n")
        waypost_registry.clock.advance(60)
        assert [each.id for each in waypost_registry.instances("plain")] == ["p-1"]

        process.kill()
        waypost_registry.clock.advance(2)
        waypost_registry.wait_for("plain", 0)
