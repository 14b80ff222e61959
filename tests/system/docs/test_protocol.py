"""Check the tables, limits and example bytes in design/protocol.md against the code."""

import json
import os
import re
import subprocess
import sys
import textwrap
from typing import Any, get_args

import msgspec
import pytest
from msgspec import inspect

from tests.support.native_harness import native_harness
from tests.support.paths import ROOT
from tests.system.api.test_native_fuzz import RESPONSES, WITHOUT_RESPONSE
from tests.system.docs.runner import blocks_of
from waypost import errors, model
from waypost._protocol import commands, health_checks, rollouts, traffic, wire
from waypost._protocol.frames import encode_frame
from waypost._server.api.native import connection, framed_connection, handler
from waypost._server.catalog import deduplication
from waypost.model import _limits
from waypost.testing._registry import TemporaryRegistry

PAGE = (ROOT / "design/protocol.md").read_text()
STRUCTS = {
    name: each
    for module in (wire, traffic, rollouts, commands, model)
    for name, each in vars(module).items()
    if isinstance(each, type) and issubclass(each, msgspec.Struct) and not name.startswith("_")
}
INNER = {
    # of the node itself, and never in a frame of a client
    *(commands.ReapCheck, commands.ReportSilence, commands.RaiseVersion),
    *(commands.Attach, commands.Detach, commands.Suspect, commands.Expire, commands.Sweep),
    *(commands.LogBatch, commands.Origin, commands.ActFor, commands.LogOut),
    *(commands.Quota, *get_args(commands.IdentityCommand), *get_args(commands.TrustCommand)),
    # The key commands that the other APIs use.
    *(commands.Transact, *get_args(commands.KeyCommand)),
    *get_args(commands.Operation),
}
KINDS = {
    name: number
    for name, number in vars(wire).items()
    if name.isupper() and isinstance(number, int) and "_" not in name.removeprefix("AGENT_")
}


def section(title: str) -> str:
    """What stands between a heading and the next."""
    found = re.search(rf"^#+ {title}\n(.*?)(?=^#+ |\Z)", PAGE, re.MULTILINE | re.DOTALL)
    assert found, f"the page has no section {title!r}"
    return found[1]


def rows(text: str) -> list[list[str]]:
    """The cells of the tables in a text, without their heads."""
    found: list[list[str]] = []
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        found += [
            [cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]
        ]
    return found


def shown(kind: inspect.Type) -> str:
    """A type as the page writes it."""
    match kind:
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
            return f"[{shown(kind.item_type)}]"
        case inspect.DictType():
            return f"{{{shown(kind.key_type)}: {shown(kind.value_type)}}}"
        case inspect.StructType():
            return kind.cls.__name__
        case inspect.UnionType():
            return " or ".join(dict.fromkeys(map(shown, kind.types)))
        case _:
            raise AssertionError(kind)


def default_of(field: inspect.Field) -> str:
    if field.default_factory is not msgspec.NODEFAULT:
        return json.dumps(field.default_factory())
    if field.default is msgspec.NODEFAULT:
        return ""
    text = json.dumps(msgspec.to_builtins(field.default))
    return "nil" if text == "null" else text


@pytest.mark.parametrize("name", sorted(set(STRUCTS) - {each.__name__ for each in INNER}))
def test_every_structure_is_told_field_by_field(name: str) -> None:
    documented = rows(section(name))
    info = inspect.type_info(STRUCTS[name])
    assert isinstance(info, inspect.StructType)

    expected = [[field.encode_name, shown(field.type), default_of(field)] for field in info.fields]
    if info.array_like:
        if info.tag is not None:
            expected.insert(0, ["", str(info.tag), ""])
        expected = [[str(place), *cells] for place, cells in enumerate(expected)]
        assert [cells[:4] for cells in documented] == expected
    else:
        assert [cells[:3] for cells in documented] == expected


def test_every_kind_is_told_with_its_number_and_its_answer() -> None:
    documented = {cells[1]: (int(cells[0]), cells[3]) for cells in rows(section("Kinds"))}

    assert {name: number for name, (number, _) in documented.items()} == KINDS
    names = {number: name for name, number in KINDS.items()}
    for request, responses in RESPONSES.items():
        listed = set(re.findall(r"[A-Z]+", documented[names[request]][1]))
        assert listed == {names[response] for response in responses}
    for request in WITHOUT_RESPONSE:
        assert documented[names[request]][1] == ""


def test_every_body_that_a_kind_names_has_a_section() -> None:
    for cells in rows(section("Kinds")):
        for anchor in re.findall(r"\(#([a-z]+)\)", cells[2]):
            assert re.search(rf"^#+ {anchor}$", PAGE, re.MULTILINE | re.IGNORECASE), anchor


def test_every_error_that_travels_is_told_and_whether_to_ask_again() -> None:
    documented = {cells[0]: cells[1] == "yes" for cells in rows(section("Codes"))}

    assert documented == {code: error.retryable for code, error in errors.ERRORS_BY_CODE.items()}


def test_every_limit_is_what_the_code_has() -> None:
    documented = {cells[0]: int(cells[1]) for cells in rows(section("Limits"))}
    known: dict[str, Any] = {}
    for module in (
        health_checks,
        connection,
        framed_connection,
        handler,
        model,
        deduplication,
        wire,
        _limits,
    ):
        known |= vars(module)

    assert documented == {name: known[name] for name in documented}
    named = set(re.findall(r"`([A-Z_]{4,})`", PAGE))
    assert named <= set(documented), "every limit that the page names is in its table"
    ours = {
        name
        for name in {*vars(_limits), *vars(wire), *vars(model), *vars(health_checks)}
        if name.endswith(("_MAX", "_MIN"))
    }
    assert ours <= set(documented), "every limit of the code is in the table"


def test_a_frame_is_laid_out_as_the_page_says() -> None:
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
    """Have the conversation of the page, and write it down as the page does."""
    session = "5f0c8e21b7d94a63"
    written: list[str] = []
    async with native_harness() as world:
        peer = await world.connect(hello=False)

        def note(arrow: str, kind: int, frame_id: int, body: bytes) -> None:
            name = next(name for name, number in KINDS.items() if number == kind)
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
        await request(wire.SEEN, 3, 2, responses=0)
        await request(wire.RESOLVE, 5, ["orders"])
        await request(wire.WRITE, 6, [[1, ["orders", "o-2", "10.0.0.2", 0], session]])
        await request(wire.PING, 7)
        await request(wire.DETACH, 8, session, responses=2)
        await request(wire.UNWATCH, 3, responses=0)
    return "\n".join(written) + "\n"


async def test_the_conversation_is_what_a_node_says_to_the_byte() -> None:
    found = re.search(r"<!-- conversation -->\n```text\n(.*?)```", PAGE, re.DOTALL)
    assert found

    assert await example() == found[1]


# The client


def client() -> str:
    (block,) = (each for each in blocks_of("design/protocol.md") if each.language == "python")
    return block.content


def run_client(program: str, address: str) -> "subprocess.Popen[str]":
    return subprocess.Popen(
        [sys.executable, "-W", "error", "-c", program],
        env={**os.environ, "WAYPOST": address},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def test_the_client_of_the_page_registers_resolves_and_watches(
    waypost_registry: TemporaryRegistry,
) -> None:
    program = client()
    assert "waypost." not in program
    assert len(program.splitlines()) < 100

    with run_client(program, waypost_registry.address) as process:
        printed, _ = process.communicate(timeout=30)

    assert process.returncode == 0
    assert printed.splitlines() == [
        "registered, incarnation 2",
        "resolved [('127.0.0.1', 9001)]",
        "there are ['p-1']",
        "there are []",
    ]


def test_the_client_of_the_page_is_kept_alive_by_answering_pings(
    waypost_registry: TemporaryRegistry,
) -> None:
    program = client().replace("for seen in", "for seen in () and")
    program += "print('up', flush=True)\nprovider.receive()\n"

    with run_client(program, waypost_registry.address) as process:
        assert process.stdout is not None
        while process.stdout.readline() != "up\n":
            assert process.poll() is None
        waypost_registry.clock.advance(60)
        assert [each.id for each in waypost_registry.instances("plain")] == ["p-1"]

        process.kill()
        waypost_registry.clock.advance(2)
        waypost_registry.wait_for("plain", 0)
