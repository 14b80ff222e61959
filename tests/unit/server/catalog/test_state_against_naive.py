"""Apply the same entries to the catalog and to a reference implementation, and compare them."""

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from tests.unit.server.catalog.feed import check_invariants
from tests.unit.server.catalog.naive import Entry, Naive
from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    Expire,
    Refused,
    Register,
    SetHealth,
    Suspect,
    Sweep,
    decode_batch,
    encode_batch,
    encode_part,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.history import History
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.catalog.state import Catalog
from waypost.model import HEALTHS, Instance, Record

pytestmark = pytest.mark.slow

SERVICES = st.sampled_from(["orders", "carts"])
IDS = st.integers(0, 17).map("i-{}".format)
SESSIONS = st.sampled_from(["s-1", "s-2", "s-3"])
WHYS = st.sampled_from(["", "", "slow", "connection lost"])
INCARNATIONS = st.one_of(
    st.just(0), st.just(0), st.integers(1, 60), st.sampled_from([2**53 - 1, 2**53, 2**53 + 1])
)
CONTENT = {
    "host": st.just("10.0.0.1"),
    "port": st.integers(1, 2),
    "weight": st.sampled_from([None, 1.0]),
    "meta": st.sampled_from([{}, {"k": "v"}]),
}
COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        Register,
        st.builds(Instance, SERVICES, IDS, **CONTENT, incarnation=INCARNATIONS),
        st.one_of(st.just(""), SESSIONS, SESSIONS),
        st.sampled_from(HEALTHS),
        WHYS,
    ),
    st.builds(Deregister, SERVICES, IDS, INCARNATIONS),
    st.builds(SetHealth, SERVICES, IDS, st.sampled_from(HEALTHS), WHYS, INCARNATIONS),
    st.builds(
        Attach,
        st.one_of(SESSIONS, SESSIONS, st.just("")),
        st.sampled_from(["n-1", "n-2"]),
        st.integers(0, 2),
        st.integers(0, 2),
    ),
    st.builds(Detach, SESSIONS),
    st.builds(Suspect, SESSIONS, st.integers(1, 60)),
    st.builds(Expire, SESSIONS, st.integers(1, 60), WHYS),
    st.just(Sweep()),
)
WAITS = st.sampled_from([0, 0, 100, 6_000, 40_000])


def as_entry(record: Record) -> Entry:
    given = record.instance
    return {
        "service": given.service,
        "id": given.id,
        "incarnation": given.incarnation,
        "content": (
            given.host,
            given.port,
            given.weight,
            given.zone,
            given.version,
            given.tags,
            given.meta,
            given.ports,
        ),
        "health": record.health,
        "why": record.why,
        "since": record.since_ms,
        "suspect": record.suspect,
        "session": record.session,
        "revision": record.revision,
    }


def by_identity(entries: list[Entry]) -> list[Entry]:
    return sorted(entries, key=lambda entry: (entry["service"], entry["id"]))


class CatalogAgainstNaive(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.catalog = Catalog(History(changes_max=25))
        self.naive = Naive()
        self.stamp_ms = 1_000
        self.snapshot: Iterator[bytes] = iter(())
        self.written: list[bytes] = []
        self.expected: bytes | None = None

    def apply(self, *parts: list[Command]) -> None:
        payload = encode_batch(self.stamp_ms, [encode_part(part) for part in parts])
        index = self.catalog.revision + 1
        reported = len(self.naive.changes)

        applied = apply_entry(self.catalog, index, decode_batch(payload))
        expected = self.naive.apply(index, decode_batch(payload))

        outcomes = [
            [each.code if isinstance(each, Refused) else each for each in part]
            for part in applied.outcomes
        ]
        assert outcomes == expected
        fresh = self.naive.changes[reported:]
        assert set(applied.changed) == {entry["service"] for _, _, entry, _ in fresh}
        for service in applied.changed:
            changes = applied.entry.unpacked([service])
            assert [(c.revision, c.kind, as_entry(c.record), c.at_ms) for c in changes] == [
                each for each in fresh if each[2]["service"] == service
            ]

    @initialize(first=st.integers(0, 9), second=st.integers(0, 9))
    def register_a_large_service(self, first: int, second: int) -> None:
        self.register_many("s-1", "orders", 0, first)
        self.register_many("s-2", "orders", first, second)

    @rule(parts=st.lists(st.lists(COMMANDS, max_size=6), max_size=3), later_ms=WAITS)
    def entry(self, parts: list[list[Command]], later_ms: int) -> None:
        self.stamp_ms += later_ms
        self.apply(*parts)

    @rule(session=SESSIONS, service=SERVICES, first=st.integers(0, 6), count=st.integers(1, 8))
    def register_many(self, session: str, service: str, first: int, count: int) -> None:
        instances = [
            Instance(service, f"i-{number}", "10.0.0.1", 1)
            for number in range(first, first + count)
        ]
        self.apply(
            [Attach(session, "n-1", 1, 1)], [Register(instance, session) for instance in instances]
        )

    @rule(
        sessions=st.lists(SESSIONS, min_size=1, max_size=3),
        kind=st.sampled_from([Suspect, Suspect, Expire]),
        later_ms=WAITS,
    )
    def lose_sessions(self, sessions: list[str], kind: type[Suspect], later_ms: int) -> None:
        self.stamp_ms += later_ms
        self.apply(
            [
                kind(session, self.naive.sessions.get(session, {"attachment": 0})["attachment"])
                for session in sessions
            ]
        )

    @rule(earlier=st.lists(COMMANDS, max_size=3))
    def sweep(self, earlier: list[Command]) -> None:
        silent = [each for each in self.naive.entries if each["suspect"]]
        evictions = tuple((each["service"], each["id"], each["revision"], "x") for each in silent)
        self.apply(earlier, [Sweep(evictions)])

    @rule(back_ms=st.integers(1, 10_000))
    def stamp_an_entry_too_early(self, back_ms: int) -> None:
        self.stamp_ms -= back_ms
        self.apply([Sweep()])
        self.stamp_ms += back_ms

    @precondition(lambda self: self.expected is None)
    @rule()
    def begin_a_snapshot(self) -> None:
        self.expected = b"".join(dump(self.catalog))
        self.snapshot = dump(self.catalog, chunk_bytes=1)

    @precondition(lambda self: self.expected is not None)
    @rule(steps=st.integers(1, 4))
    def continue_the_snapshot(self, steps: int) -> None:
        for _ in range(steps):
            chunk = next(self.snapshot, None)
            if chunk is None:
                assert b"".join(self.written) == self.expected
                self.expected = None
                self.written = []
                break
            self.written.append(chunk)

    @rule()
    def reload(self) -> None:
        before = digest(self.catalog)
        loaded = load(dump(self.catalog), changes_max=25)
        assert digest(loaded) == before
        assert loaded.history.floor == self.catalog.history.floor
        self.catalog = loaded
        # A snapshot in progress continues to read the previous catalog.

    @invariant()
    def instances_match(self) -> None:
        records = [
            as_entry(record)
            for name in self.catalog.service_names()
            for record in (self.catalog.service(name) or {}).values()
        ]
        assert by_identity(records) == by_identity(self.naive.entries)

    @invariant()
    def sessions_match(self) -> None:
        sessions: dict[str, Any] = {
            session.id: {
                "node": session.node,
                "attachment": session.attachment,
                "ttl": session.ttl_ms,
                "grace": session.grace_ms,
            }
            for session in self.catalog.sessions
        }
        assert sessions == self.naive.sessions
        for session in self.catalog.sessions:
            held = [as_entry(record) for record in self.catalog.held(session)]
            assert held == self.naive._of(session.id)

    @invariant()
    def watch_gets_all_changes_or_a_reset(self) -> None:
        floor = self.catalog.history.floor
        for cursor in range(max(0, floor - 3), self.catalog.revision + 1):
            for service in ("orders", "carts"):
                changes = self.catalog.since(service, cursor)
                expected = [
                    each
                    for each in self.naive.changes
                    if each[0] > cursor and each[2]["service"] == service
                ]
                assert self.catalog.may_have_changed(service, cursor) or not expected
                if changes is None:
                    assert cursor < floor
                    continue
                assert [
                    (c.revision, c.kind, as_entry(c.record), c.at_ms) for c in changes
                ] == expected
                assert self.catalog.may_have_changed(service, cursor) == bool(expected)

    @invariant()
    def counters_match(self) -> None:
        assert self.catalog.serial == self.naive.serial
        assert self.catalog.now_ms == self.naive.now_ms
        check_invariants(self.catalog)


CatalogAgainstNaive.TestCase.settings = settings(
    max_examples=40,
    stateful_step_count=30,
    # The explain phase is omitted, because it traces every line and takes minutes.
    phases=[Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink],
)
test_catalog_matches_the_reference = CatalogAgainstNaive.TestCase
