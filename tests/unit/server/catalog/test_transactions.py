"""Transactions on nodes, services and checks are atomic, and match the individual commands."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native.commands import (
    Attach,
    CheckKey,
    Command,
    DropKey,
    OnCheck,
    OnNode,
    OnService,
    OpenLockSession,
    Operation,
    PutCheck,
    PutKey,
    PutNode,
    ReadKey,
    Refused,
    Register,
    SetHealth,
    SetMutualTls,
    Suspect,
    Transact,
    decode_batch,
)
from waypost._server.catalog.keys.pairs import Miss
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.transactions import Transacted, TransactionEntry, decode_transacted

NODES = st.sampled_from(["m-1", "m-2"])
VERBS = st.sampled_from(["get", "set", "set", "set", "delete"])
IDS = st.sampled_from([("a@m", "a"), ("b@m", "b"), ("c@m",)])
CAS = st.sampled_from([-1, -1, -1, -1, 0, 1, 2, 3, 4])
CHECKS = st.builds(
    lambda name, notes: Check(name, kind="manual", notes=notes),
    st.sampled_from(["up", "disk"]),
    st.sampled_from(["", "n"]),
)
STATUSES = st.sampled_from(["passing", "warning", "critical"])


@st.composite
def services(draw: st.DrawFn) -> OnService:
    node, ids = draw(NODES), draw(IDS)
    service = draw(st.sampled_from(["orders", "carts"]))
    given = instance(ids[0], service, port=draw(st.integers(1, 2)), node=node)
    verb = draw(VERBS)
    return OnService(verb, node, ids, given if verb == "set" else None, draw(CAS), True)


OPERATIONS: st.SearchStrategy[Operation] = st.one_of(
    st.builds(OnNode, VERBS, st.builds(NodeEntry, NODES, st.sampled_from(["", "10.0.0.1"])), CAS),
    services(),
    services(),
    st.builds(
        OnCheck,
        VERBS,
        NODES,
        CHECKS,
        st.one_of(st.just(()), IDS),
        STATUSES,
        st.sampled_from(["", "found"]),
        CAS,
        st.booleans(),
    ),
    st.builds(PutKey, st.sampled_from(["k", "l"]), st.just(b"v"), st.just(0), CAS),
    st.builds(DropKey, st.sampled_from(["k", "l"])),
    st.builds(ReadKey, st.just("k"), st.just(False), st.booleans()),
)
BEFORE: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        lambda number, service, node, session: Register(
            instance(f"{'abc'[number]}", service, node=node), session
        ),
        st.integers(0, 2),
        st.sampled_from(["orders", "carts"]),
        st.sampled_from(["m-1", "m-2", ""]),
        st.sampled_from(["", "s-1"]),
    ),
    st.builds(PutNode, st.builds(NodeEntry, NODES)),
    st.builds(PutCheck, st.just(""), st.just(""), NODES, CHECKS, STATUSES),
    st.builds(
        PutCheck,
        st.sampled_from(["orders", "carts"]),
        st.sampled_from("abc"),
        st.just(""),
        CHECKS,
        STATUSES,
    ),
    st.builds(SetHealth, st.just("orders"), st.just("b"), st.sampled_from(["draining", "warning"])),
    st.just(Suspect("s-1", 1)),
    st.just(OpenLockSession("h", "", "m-1", 0, "release", 0, ("up",), ())),
)


def transact(feed: Feed, *operations: Operation) -> Transacted:
    (outcome,) = feed.apply(Transact(list(operations)))
    assert isinstance(outcome, bytes)
    return decode_transacted(outcome)


def contents(catalog: Catalog) -> object:
    """Check the catalog's indexes, and return its contents without revisions."""
    records = [
        record
        for name in catalog.service_names()
        for _, record in sorted((catalog.service(name) or {}).items())
    ]
    for record in records:
        key = record.instance.service, record.instance.id
        assert not record.instance.node or key in catalog.nodes.on(record.instance.node)
    owners = [catalog.checks.own((each.instance.service, each.instance.id)) for each in records]
    owners += [catalog.checks.of_node(name) for name in ("m-1", "m-2")]
    assert catalog.checks.count == sum(map(len, owners))
    return (
        [
            (
                structs.replace(each.instance, incarnation=0),
                each.health,
                each.why,
                each.suspect,
                each.session,
            )
            for each in records
        ],
        [[structs.replace(each, revision=0, since_ms=0) for each in states] for states in owners],
        {name: each.address for name, each in catalog.nodes.entries.items()},
        [(pair.key, pair.value, pair.holder) for pair in catalog.keys.under("")],
    )


def without_numbers(found: list[TransactionEntry]) -> object:
    return [
        (
            each.entry and each.entry.address,
            each.record and (each.record.instance.id, each.record.instance.port),
            each.check and (each.check.check, each.check.status, each.check.output),
        )
        for each in found
    ]


@pytest.mark.slow
@settings(max_examples=200)
@given(st.lists(BEFORE, max_size=6), st.lists(OPERATIONS, min_size=1, max_size=6))
def test_transaction_equals_its_operations_or_nothing(
    before: list[Command], operations: list[Operation]
) -> None:
    feed = Feed()
    feed.apply(Attach("s-1", "n-1", 10_000, 2_000))
    feed.apply(*before)
    contents_before, revision = contents(feed.catalog), feed.catalog.revision
    one_by_one = Feed(load(dump(feed.catalog)))
    copy = Feed(load(dump(feed.catalog)))

    done = transact(feed, *operations)

    if done.missed:
        assert (done.pairs, done.found) == ([], [])
        assert contents(feed.catalog) == contents_before
        assert feed.changes == []
        assert feed.last.rechecked == {}
        assert feed.last.touched is None
        assert feed.catalog.nodes.revision <= revision
        assert feed.catalog.checks.revision <= revision
    elif all(getattr(each, "cas", -1) <= 0 for each in operations):  # Revisions would differ.
        each_done = [transact(one_by_one, operation) for operation in operations]
        assert not any(each.missed for each in each_done)
        assert contents(one_by_one.catalog) == contents(feed.catalog)
        found = [found for each in each_done for found in each.found]
        assert without_numbers(found) == without_numbers(done.found)
    assert transact(copy, *operations) == done
    assert digest(load(dump(feed.catalog))) == digest(feed.catalog)


def test_shared_check_id_resolves_to_the_remaining_instance() -> None:
    feed = Feed()
    for service in ("carts", "orders"):
        feed.one(Register(instance("a", service, node="m-1")))
        feed.one(PutCheck(service, "a", "", Check("up", kind="manual"), "passing"))
    check = Check("up", kind="manual")

    done = transact(
        feed,
        OnCheck("delete", "m-1", check, ("b",)),
        OnCheck("get", "m-1", check, ("b",)),
    )

    assert done.found[0].record is not None
    assert done.found[0].record.instance.service == "orders"


def test_lock_session_ends_after_the_last_operation() -> None:
    feed = Feed()
    feed.apply(PutCheck("", "", "m-1", Check("up", kind="manual"), "passing"))
    feed.apply(OpenLockSession("h", "", "m-1", 0, "release", 0, ("up",), ()))

    done = transact(feed, OnCheck("delete", "m-1", Check("up")), PutKey("lock", b"", acquire="h"))

    assert [pair.holder for pair in done.pairs] == ["h"]
    pair = feed.catalog.keys.find("lock")
    assert pair is not None
    assert pair.holder == ""
    assert feed.catalog.lock_sessions.find("h") is None


def test_exceeded_limit_is_reported_with_its_value() -> None:
    feed = Feed()
    feed.apply(PutNode(NodeEntry("m-1")))
    many = [OnCheck("set", "m-1", Check(f"c-{number}", kind="manual")) for number in range(65)]

    done = transact(feed, *many)

    ((number, miss),) = done.missed
    assert (number, miss.kind) == (64, "full")
    assert "(limit 64)" in miss.found
    assert feed.catalog.checks.count == 0


def test_operations_that_no_api_sends_still_get_an_outcome() -> None:
    feed = Feed()

    done = transact(
        feed,
        OnNode("set", NodeEntry("")),
        OnService("set", "m-1", ("a",), None, is_server=True),
    )

    assert [(number, miss.kind) for number, miss in done.missed] == [(0, "full"), (1, "no-node")]
    assert done.missed[1][1] == Miss("no-node")
    assert not any(isinstance(outcome, Refused) for outcome in feed.last.outcomes[0])


def test_frozen_transaction_and_outcome_are_decoded() -> None:
    frozen = "920a91919224939720a16bc4017600ffa0a09425a16bc2c29426a16b03c0"

    command = Transact([PutKey("k", b"v"), ReadKey("k"), CheckKey("k", 3)])

    assert decode_batch(bytes.fromhex(frozen)).parts == [[command]]
    assert decode_transacted(bytes.fromhex("929091920192a76d697373696e67a0")) == Transacted(
        [], [(1, Miss("missing"))]
    )


def test_refused_instance_fails_the_whole_transaction() -> None:
    feed = Feed()
    feed.one(SetMutualTls("carts", True))
    writes = [
        OnService("set", "m-1", (name,), instance(name, service, node="m-1"), is_server=True)
        for name, service in (("a", "orders"), ("b", "carts"))
    ]
    assert [number for number, _ in transact(feed, *writes).missed] == [1]
    assert feed.catalog.service_names() == []
