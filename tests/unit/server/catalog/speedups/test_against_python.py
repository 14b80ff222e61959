"""The C extension either matches the Python code byte for byte, or falls back to it.

Run this module with ``--seconds 60`` to try more seeds.
"""

import gc
import random
import sys
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from tests.unit.server.catalog.feed import Feed, check_invariants
from tests.unit.server.catalog.workload import batches
from waypost._protocol import wire
from waypost._protocol.commands import (
    ActFor,
    Attach,
    Command,
    Deregister,
    LogBatch,
    PutIdentity,
    Refused,
    Register,
    SetHealth,
    commands_of,
    encode_part,
)
from waypost._protocol.identities import Grants, Quota
from waypost._server.catalog import speedups
from waypost._server.catalog.apply import apply_entry, run_encoded
from waypost._server.catalog.instances import REQUESTED_MAX
from waypost._server.catalog.snapshot_format import dump
from waypost._server.catalog.state import Catalog
from waypost._server.registry.operations.incarnations import with_new_incarnation
from waypost.model import HEALTHS, Instance, validate_instance, validate_why
from waypost.model._limits import (
    COMMANDS_PER_WRITE_MAX,
    HOST_CHARS_MAX,
    ID_CHARS_MAX,
    INSTANCES_PER_SERVICE_MAX,
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    SERVICE_CHARS_MAX,
    TAGS_CHARS_MAX,
    TAGS_MAX,
    TEXT_CHARS_MAX,
    WEIGHT_MAX,
    WHY_CHARS_MAX,
)

pytestmark = pytest.mark.skipif(not speedups.IS_INSTALLED, reason="it was not compiled")

PLAIN = Instance("orders", "i-1", "10.0.0.1", 80, 1.0, "a", "1", ("x",), {"k": "v", "l": "w"})
TEXTS = ["", "a", "x" * 31, "x" * 32, "x" * 255, "x" * 256, "x" * 70_000, "größe", "a\n"]
VARIANTS: dict[str, list[Any]] = {
    "service": ["orders", "carts", "订单"],
    "id": ["i-1", "i-2", "i-3", "i-4"],
    "port": [1, 127, 128, 255, 256, 65_535, 65_536, -1],
    "weight": [None, 0.0, -0.0, 1, 2.5, float("nan")],
    "version": TEXTS,
    "tags": [(), ("x",) * 15, ("x",) * 16],
    "meta": [{}, {"l": "w", "k": "v"}, {"k": "w", "l": "v"}, {str(n): "" for n in range(65)}],
    "ports": [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1}],
    "incarnation": [2, 3, 2**32, 2**63, -1],
    "node": ["m-1"],
    "name": ["Orders"],
}


def compiled_catalog() -> Catalog:
    """Return a catalog that uses the C extension, even if WAYPOST_PURE is set."""
    catalog = Catalog()
    catalog.is_compiled = True
    return catalog


def close_calls(seed: int, count: int) -> Iterator[LogBatch]:
    """Commands on a few instances, each of which differs in little from the one before."""
    rng = random.Random(seed)
    ann = PutIdentity("ann", Grants(register=("*",)), b"1" * 32)
    yield LogBatch(1, [[Attach("s-1", "n-1", 1, 1), ann]])
    for number in range(count):
        fields = ["id", *rng.sample(list(VARIANTS), rng.choice((0, 1, 1, 2)))]
        given = replace(PLAIN, **{name: rng.choice(VARIANTS[name]) for name in fields})
        health, why = rng.choice(HEALTHS), rng.choice(TEXTS)
        choices: list[Command] = [
            Register(given),
            Register(given, rng.choice(("", "s-1", "gone")), health, why),
            SetHealth(given.service, given.id, health, why, given.incarnation),
            Deregister(given.service, given.id, given.incarnation),
        ]
        part = rng.choices(choices, (6, 2, 1, 1), k=rng.randint(1, 3))
        if seed % 2 and rng.random() < 0.3:
            part.insert(0, ActFor("ann", 1, "native", "::1", Quota(3, 3, 1 << 20)))
        yield LogBatch(int(1.1**number), [part], protocols=["native"])


def compare(log: Iterator[LogBatch]) -> None:
    fast, reference = compiled_catalog(), Catalog()
    reference.is_compiled = False
    under_way, expected = dump(fast), list(dump(reference))
    for index, batch in enumerate(log, 1):
        encoded = replace(batch, parts=[encode_part(commands_of(part)) for part in batch.parts])
        assert repr(apply_entry(fast, index, encoded)) == repr(
            apply_entry(reference, index, encoded)
        )
        if index % 10 == 0:  # a snapshot is always under way
            assert list(under_way) == expected
            under_way, expected = dump(fast), list(dump(reference))
    assert list(dump(fast)) == list(dump(reference))
    check_invariants(fast)


@pytest.mark.parametrize("seed", range(4))
def test_a_log_gives_the_same_outcomes_and_snapshots_with_and_without_it(seed: int) -> None:
    compare(close_calls(seed, 400))
    singly = ([[each] for part in b.parts for each in commands_of(part)] for b in batches(seed, 80))
    compare(LogBatch(500 * number, parts) for number, parts in enumerate(singly))


def test_it_does_the_frequent_cases_itself_even_while_a_snapshot_is_taken() -> None:
    catalog = compiled_catalog()
    Feed(catalog).apply(Attach("s-1", "n-1", 1, 1), Register(PLAIN))
    before, snapshot = list(dump(catalog)), dump(catalog)
    apply_entry(catalog, 2, LogBatch(1, []))
    new = replace(PLAIN, id="i-2")
    part: list[Command] = [
        Register(new, "s-1"),
        Register(replace(new, weight=2.0, meta={"k": "v", "l": "x"}, tags=()), "s-1"),
        SetHealth("orders", "i-2", "warning", "slow"),
        Deregister("orders", "i-1"),
    ]
    fallback = Mock(wraps=run_encoded)

    assert speedups.extension.apply_part(catalog, encode_part(part), fallback) == [3, 3, 0, 0]
    fallback.assert_not_called()
    assert list(snapshot) == before


def test_it_lets_no_service_grow_beyond_the_limit() -> None:
    feed = Feed(compiled_catalog())
    feed.one(Register(PLAIN))
    rows = feed.catalog.services.by_name["orders"].rows
    rows |= dict.fromkeys(map(str, range(INSTANCES_PER_SERVICE_MAX - 2)), rows["i-1"])

    last, beyond = feed.apply(*(Register(replace(PLAIN, id=name)) for name in "ab"))

    assert (type(last), type(beyond)) == (int, Refused)


def test_it_keeps_no_reference_that_it_should_give_back() -> None:
    catalog, new = compiled_catalog(), replace(PLAIN, id="i-2")
    Feed(catalog).apply(Attach("s-1", "n-1", 1, 1), Register(PLAIN))
    twice: list[Command] = [Register(new, "s-1"), Register(new, "s-1", "warning")]
    leaving: list[Command] = [Deregister("orders", "i-2")] * 2
    table = catalog.services
    shared = [
        catalog,
        table,
        table.by_name,
        table.author,
        table.by_name["orders"],
        catalog.sessions,
        run_encoded,
    ]

    def held_after(rounds: int) -> tuple[int, list[int]]:
        for _ in range(rounds):
            speedups.extension.validate(encode_part(twice), "s-1", table.by_name)
            speedups.extension.apply_part(catalog, encode_part(twice + leaving), run_encoded)
        table.changes.clear()
        catalog.applied.withdrawn.clear()
        gc.collect()
        return sys.getallocatedblocks(), list(map(sys.getrefcount, shared))

    (blocks, references), (blocks_later, references_later) = held_after(100), held_after(2_000)

    assert blocks_later < blocks + 1_000
    assert references_later == references


# What it lets into the log


def is_taken(body: bytes, catalog: Catalog) -> bool:
    """Whether the compiled part takes a write.  If so, Python must take it as it is, too."""
    if count := speedups.extension.count(body):
        assert len(commands_of(body)) == count
    if count := speedups.extension.validate(body, "s-1", catalog.services.by_name):
        commands = wire.decode_write(body)
        assert len(commands) == count
        assert msgspec.msgpack.encode(msgspec.msgpack.decode(body)) == body
        for command in commands:
            assert isinstance(command, Register)
            assert validate_instance(command.instance) is command.instance
            validate_why(command.why)
            assert command.session in ("", "s-1")
            assert with_new_incarnation(catalog, command) is command
    return bool(count)


@pytest.mark.parametrize("beyond", [0, 1])
def test_its_limits_are_those_of_the_python_code(beyond: int) -> None:
    def text(limit: int) -> str:
        return "x" * (limit + beyond)

    fields: list[dict[str, Any]] = [
        {"id": text(ID_CHARS_MAX)},
        {"service": text(SERVICE_CHARS_MAX)},
        {"tags": ("",) * (TAGS_MAX + beyond)},
        {"tags": ("x", text(TAGS_CHARS_MAX - 1))},
        {"ports": {text(TEXT_CHARS_MAX): 1}},
        {"incarnation": REQUESTED_MAX + beyond},
        {"host": text(HOST_CHARS_MAX)},
        *({name: text(TEXT_CHARS_MAX)} for name in ("zone", "version", "node")),
        *({name: "x"[beyond:]} for name in ("service", "id", "host")),
        *({"port": port} for port in (1 - beyond, 65_535 + beyond)),
        *({"ports": {"a": port}} for port in (1 - beyond, 65_535 + beyond)),
        {"ports": {"a"[beyond:]: 1}},
        *({"weight": float(weight)} for weight in (-beyond, WEIGHT_MAX + beyond)),
        *({"meta": {key: ""}} for key in ("k"[beyond:], text(TEXT_CHARS_MAX))),
        {"meta": {"k": text(META_VALUE_CHARS_MAX)}},
        {"meta": {str(n): "" for n in range(META_PAIRS_MAX + beyond)}},
        {"name": "carts" * beyond},
    ]
    writes: list[list[Command]] = [[Register(replace(PLAIN, **each))] for each in fields]
    writes += [[Register(PLAIN, why=text(WHY_CHARS_MAX))]]
    writes += [[Register(PLAIN)] * (COMMANDS_PER_WRITE_MAX + beyond)]

    for write in writes:
        assert is_taken(encode_part(write), Catalog()) == (not beyond), write[0]


BODY = encode_part([Register(replace(PLAIN, zone="eu-central-1", ports={"m": 9100}), "s-1")])


def test_it_takes_nothing_that_python_refuses_or_rewrites_whichever_byte_differs() -> None:
    feed = Feed()
    feed.one(Register(PLAIN))
    bodies = [
        BODY[:at] + bytes([byte]) + BODY[at + 1 :] for at in range(len(BODY)) for byte in range(256)
    ]
    bodies += [BODY[:at] for at in range(len(BODY))] + [BODY + b"\0"]

    for catalog in (feed.catalog, Catalog()):
        assert 1_000 < sum(is_taken(body, catalog) for body in bodies) < len(bodies) / 2


def damaged(seed: int, count: int) -> Iterator[bytes]:
    rng = random.Random(seed)
    for _ in range(count):
        body = bytearray(BODY)
        for _ in range(rng.randint(1, 3)):
            at, size = rng.randrange(len(body)), rng.randrange(3)
            body[at : at + size] = rng.randbytes(rng.choice((size, size, 1, 2)))
        yield bytes(body)


@pytest.mark.parametrize("seed", [0])
def test_accepted_corrupt_writes_are_applied_as_in_python(seed: int) -> None:
    empty = Catalog()
    taken = [body for body in damaged(seed, 10_000) if is_taken(body, empty)]
    fast, reference = compiled_catalog(), Catalog()
    reference.is_compiled = False

    for catalog in (fast, reference):
        apply_entry(catalog, 1, LogBatch(1, [[Attach("s-1", "n-1", 1, 1)], *taken]))

    assert len(fast.history) > 100
    assert list(dump(fast)) == list(dump(reference))


if __name__ == "__main__":
    end, seeds = time.monotonic() + float(sys.argv[-1]), 0
    while speedups.IS_INSTALLED and time.monotonic() < end:
        seeds += 1
        test_a_log_gives_the_same_outcomes_and_snapshots_with_and_without_it(seeds)
        test_accepted_corrupt_writes_are_applied_as_in_python(seeds)
    print(f"{seeds} seeds: no difference")
