"""Tests for the commands on keys, lock sessions, transactions and events."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native.commands import (
    Attach,
    CheckKey,
    CloseLockSession,
    Command,
    Deregister,
    Detach,
    DropCheck,
    DropKey,
    DropNode,
    Expire,
    FireEvent,
    KeyOperation,
    LogBatch,
    OpenLockSession,
    Operation,
    Outcome,
    PutCheck,
    PutKey,
    PutNode,
    ReadKey,
    Refused,
    Register,
    ReportCheck,
    Transact,
    decode_batch,
    encode_batch,
    encode_part,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.keys.lock_sessions import LOCK_SESSIONS_MAX, session_of
from waypost._server.catalog.keys.pairs import READ_BYTES_MAX, Miss
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.events import EVENTS_MAX
from waypost._server.catalog.tables.keys import Pair
from waypost._server.catalog.transactions import Transacted, decode_transacted
from waypost.errors import UnknownLockSession
from waypost.model import Instance
from waypost.model._limits import OPERATIONS_MAX


class KeyHarness:
    """Applies key commands to a catalog."""

    def __init__(self) -> None:
        self.catalog = Catalog()
        self.applied: Applied
        self.stamp_ms = 1_000

    def apply(self, *commands: Command) -> Outcome:
        """Apply one entry, and return the outcome of its last command."""
        payload = encode_batch(self.stamp_ms, [encode_part(list(commands))])
        self.applied = apply_entry(self.catalog, self.catalog.revision + 1, decode_batch(payload))
        return self.applied.outcomes[0][-1]

    def find(self, key: str) -> Pair | None:
        return self.catalog.keys.find(key)

    def pair(self, key: str) -> Pair:
        found = self.find(key)
        assert found is not None
        return found

    def open_session(self, name: str = "h", *, behavior: Any = "release", delay_ms: int = 0) -> str:
        assert isinstance(self.apply(OpenLockSession(name, "", "n", 0, behavior, delay_ms)), int)
        return name

    def transact(self, *operations: Operation) -> Transacted:
        outcome = self.apply(Transact(list(operations)))
        assert isinstance(outcome, bytes)
        return decode_transacted(outcome)

    @property
    def touched(self) -> list[str]:
        touched = self.applied.touched
        return [] if touched is None else list(touched.keys)


def test_key_is_created_changed_and_removed() -> None:
    harness = KeyHarness()

    assert harness.apply(PutKey("a", b"1", 7)) == 1
    assert harness.pair("a") == Pair("a", b"1", 7, 0, "", 1, 1)
    assert harness.touched == ["a"]
    assert harness.apply(PutKey("a", b"2")) == 1
    assert harness.pair("a") == Pair("a", b"2", 0, 0, "", 1, 2)
    assert harness.apply(DropKey("a")) == 1
    assert harness.find("a") is None
    assert harness.touched == ["a"]


def test_noop_command_touches_no_key() -> None:
    harness = KeyHarness()
    harness.apply(PutKey("a", b"1"))

    for idle in (PutKey("a", b"1"), DropKey("b"), DropKey("b", is_prefix=True)):
        assert harness.apply(idle) == 1
        assert harness.applied.touched is None
        assert harness.catalog.keys.revision == 1


def test_cas_needs_the_current_revision() -> None:
    harness = KeyHarness()

    assert harness.apply(PutKey("a", b"1", cas=5)) == 0
    assert harness.apply(PutKey("a", b"1", cas=0)) == 1
    assert harness.apply(PutKey("a", b"2", cas=0)) == 0
    assert harness.apply(PutKey("a", b"2", cas=1)) == 0
    assert harness.apply(PutKey("a", b"2", cas=2)) == 1
    assert harness.apply(DropKey("a", cas=2)) == 0
    assert harness.pair("a").revision == 5
    assert harness.apply(DropKey("a", cas=5)) == 1
    assert harness.apply(DropKey("a", cas=5)) == 1  # Dropping a missing key succeeds.


def test_lock_has_one_holder() -> None:
    harness = KeyHarness()
    one, two = harness.open_session("one"), harness.open_session("two")

    assert harness.apply(PutKey("lock", b"", acquire=one)) == 1
    assert harness.apply(PutKey("lock", b"", acquire=two)) == 0
    assert harness.apply(PutKey("lock", b"mine", acquire=one)) == 1  # The holder may repeat this.
    assert harness.pair("lock").lock_index == 1
    assert harness.apply(PutKey("lock", b"stolen")) == 1  # Locks are advisory.
    assert (harness.pair("lock").holder, harness.pair("lock").lock_index) == (one, 1)
    assert harness.apply(PutKey("lock", b"", release=two)) == 0
    assert harness.apply(PutKey("lock", b"", release=one)) == 1
    assert harness.apply(PutKey("lock", b"", acquire=two)) == 1
    assert (harness.pair("lock").holder, harness.pair("lock").lock_index) == (two, 2)


def test_unknown_lock_session_cannot_acquire_a_key() -> None:
    harness = KeyHarness()

    outcome = harness.apply(PutKey("lock", b"", acquire="unknown"))

    assert isinstance(outcome, Refused)
    assert outcome.code == UnknownLockSession.code
    assert harness.apply(PutKey("lock", b"", release="unknown")) == 0


def test_closed_session_releases_keys_after_the_lock_delay() -> None:
    harness = KeyHarness()
    one, two = harness.open_session("one", delay_ms=5_000), harness.open_session("two")
    harness.apply(PutKey("lock", b"x", acquire=one))

    assert harness.apply(CloseLockSession(one)) == 1
    assert harness.touched == ["lock"]
    assert harness.applied.touched is not None
    assert harness.applied.touched.lock_sessions
    assert (harness.pair("lock").value, harness.pair("lock").holder) == (b"x", "")
    assert harness.apply(CloseLockSession(one)) == 0

    harness.stamp_ms += 4_999
    assert harness.apply(PutKey("lock", b"", acquire=two)) == 0
    harness.stamp_ms += 1
    assert harness.apply(PutKey("lock", b"", acquire=two)) == 1


def test_lock_delay_order_survives_a_snapshot() -> None:
    def close(harness: KeyHarness, holder: str, key: str, delay_ms: int) -> None:
        opened = harness.open_session(holder, delay_ms=delay_ms)
        harness.apply(PutKey(key, b"", acquire=opened))
        harness.apply(CloseLockSession(opened))

    live, restored = KeyHarness(), KeyHarness()
    close(live, "one", "a", 1_000)
    close(live, "two", "b", 5_000)
    live.stamp_ms = restored.stamp_ms = 3_000  # The snapshot omits the ended delay of "a".
    live.apply(PutKey("c", b""))
    restored.catalog = load(dump(live.catalog))

    close(live, "three", "a", 5_000)
    close(restored, "three", "a", 5_000)

    assert digest(restored.catalog) == digest(live.catalog)


def test_released_key_has_no_lock_delay() -> None:
    harness = KeyHarness()
    one, two = harness.open_session("one", delay_ms=5_000), harness.open_session("two")
    harness.apply(PutKey("lock", b"", acquire=one))
    harness.apply(PutKey("lock", b"", release=one))

    assert harness.apply(PutKey("lock", b"", acquire=two)) == 1


def test_delete_behavior_removes_the_held_keys() -> None:
    harness = KeyHarness()
    one = harness.open_session("one", behavior="delete")
    harness.apply(PutKey("a", b"", acquire=one), PutKey("b", b"", acquire=one), PutKey("c", b""))

    harness.apply(CloseLockSession(one))

    assert [pair.key for pair in harness.catalog.keys.under("")] == ["c"]
    assert harness.catalog.keys.revision_under("a") == 3


def open_with_lease(holder: str) -> list[Command]:
    return [
        Attach(session_of(holder), "n-1", 10_000, 10_000),
        OpenLockSession(holder, "", "n", 10_000, "release", 0),
    ]


def test_lock_session_ends_with_its_lease() -> None:
    for number, make_end in enumerate((Expire, lambda session, _: Detach(session))):
        harness = KeyHarness()
        harness.apply(*open_with_lease("one"))
        harness.apply(PutKey("lock", b"", acquire="one"))
        session = harness.catalog.sessions.find(session_of("one"))
        assert session is not None

        harness.apply(Expire(session.id, session.attachment - 1))  # An outdated attachment.
        assert harness.pair("lock").holder == "one"
        harness.apply(make_end(session.id, session.attachment))

        assert harness.pair("lock").holder == "", number
        assert len(harness.catalog.lock_sessions) == 0
        assert harness.touched == ["lock"]


def test_closing_a_lock_session_ends_its_lease() -> None:
    harness = KeyHarness()
    harness.apply(*open_with_lease("one"))

    assert harness.apply(CloseLockSession("one")) == 1

    assert harness.catalog.sessions.find(session_of("one")) is None


def test_lock_session_needs_a_lease_and_a_new_id() -> None:
    harness = KeyHarness()

    assert isinstance(harness.apply(open_with_lease("one")[1]), Refused)
    assert isinstance(harness.apply(*open_with_lease("one")), int)
    assert isinstance(harness.apply(*open_with_lease("one")), Refused)
    assert isinstance(harness.apply(OpenLockSession("", "", "n", 0, "release", 0)), Refused)
    assert len(harness.catalog.lock_sessions) == 1


@pytest.mark.slow
def test_lock_sessions_are_limited() -> None:
    harness = KeyHarness()
    opened: list[Command] = [
        OpenLockSession(f"h-{number}", "", "n", 0, "release", 0)
        for number in range(LOCK_SESSIONS_MAX + 1)
    ]

    assert isinstance(harness.apply(*opened), Refused)
    assert len(harness.catalog.lock_sessions) == LOCK_SESSIONS_MAX


def test_transaction_applies_all_operations() -> None:
    harness = KeyHarness()
    one = harness.open_session("one")
    harness.apply(PutKey("a/1", b"1"), PutKey("a/2", b"2"))

    done = harness.transact(
        CheckKey("new"),
        CheckKey("a/1", revision=2),
        PutKey("new", b"n", 3),
        ReadKey("new"),
        PutKey("lock", b"", acquire=one),
        CheckKey("lock", holder=one),
        DropKey("a/1"),
        ReadKey("a/", is_prefix=True),
        ReadKey("none", may_miss=True),
    )

    assert done.missed == []
    assert done.pairs == [
        Pair("a/1", b"", 0, 0, "", 2, 2),
        Pair("new", b"", 3, 0, "", 3, 3),
        Pair("new", b"n", 3, 0, "", 3, 3),
        Pair("lock", b"", 0, 1, one, 3, 3),
        Pair("lock", b"", 0, 1, one, 3, 3),
        Pair("a/2", b"2", 0, 0, "", 2, 2),
        Pair("none", b"", 0, 0, "", 0, 0),
    ]
    assert set(harness.touched) == {"new", "lock", "a/1"}
    assert [pair.key for pair in harness.catalog.keys.under("")] == ["a/2", "lock", "new"]


def test_failed_transaction_only_reports_its_misses() -> None:
    harness = KeyHarness()
    one, two = harness.open_session("one"), harness.open_session("two")
    harness.apply(PutKey("a", b"1"), PutKey("lock", b"", acquire=one))
    before = list(harness.catalog.keys.under(""))

    done = harness.transact(
        PutKey("new", b""),
        PutKey("a", b"", cas=1),
        DropKey("a", cas=1),
        PutKey("lock", b"", acquire=two),
        PutKey("lock", b"", release=two),
        ReadKey("none"),
        CheckKey("a"),
        CheckKey("a", revision=1),
        CheckKey("lock", holder=two),
        CheckKey("none", revision=1),
        PutKey("b", b"", acquire="unknown"),
        DropKey("", is_prefix=True),
    )

    assert done.pairs == []
    assert done.missed == [
        (1, Miss("stale")),
        (2, Miss("stale")),
        (3, Miss("held", one)),
        (4, Miss("not-held", one)),
        (5, Miss("missing")),
        (6, Miss("exists")),
        (7, Miss("revision", "3")),
        (8, Miss("holder", one)),
        (9, Miss("missing")),
        (10, Miss("unknown-holder", "unknown")),
    ]
    assert list(harness.catalog.keys.under("")) == before
    assert harness.applied.touched is None


def test_transaction_size_is_limited() -> None:
    harness = KeyHarness()
    for number in range(3):
        harness.apply(PutKey(f"k{number}", bytes(READ_BYTES_MAX // 2)))

    many = harness.transact(*[PutKey(f"n{number}", b"") for number in range(OPERATIONS_MAX + 1)])
    large = harness.transact(PutKey("n", b""), ReadKey("k", is_prefix=True))
    several = harness.transact(ReadKey("k0"), ReadKey("k1"))

    assert many.missed == [(OPERATIONS_MAX, Miss("too-large"))]
    assert large.missed == [(1, Miss("too-large"))]
    assert several.missed == [(1, Miss("too-large"))]
    assert harness.find("n") is None


def test_transaction_can_write_below_a_dropped_prefix() -> None:
    harness = KeyHarness()
    harness.apply(PutKey("a/1", b""), PutKey("a/2", b""), PutKey("b", b""))

    harness.transact(DropKey("a/", is_prefix=True), PutKey("a/3", b""))

    assert [pair.key for pair in harness.catalog.keys.under("")] == ["a/3", "b"]
    assert harness.pair("a/3").created == 2
    assert set(harness.touched) == {"a/1", "a/2", "a/3"}


def test_only_the_latest_events_are_retained() -> None:
    harness = KeyHarness()

    for number in range(EVENTS_MAX + 3):
        assert harness.apply(FireEvent(f"id-{number}", "deploy", b"now")) == number + 1
    assert harness.applied.touched is not None
    assert harness.applied.touched.events

    events = harness.catalog.events.latest
    assert [event.number for event in events] == list(range(4, EVENTS_MAX + 4))


KEYS = st.sampled_from(["a", "a/1", "a/2", "b"])
HOLDERS = st.sampled_from(["h-1", "h-2"])
CAS = st.sampled_from([-1, -1, 0, 1, 2, 3, 5, 8])
OPERATIONS: st.SearchStrategy[KeyOperation] = st.one_of(
    st.builds(
        PutKey,
        KEYS,
        st.sampled_from([b"", b"x"]),
        st.integers(0, 1),
        CAS,
        st.one_of(st.just(""), HOLDERS),
        st.one_of(st.just(""), st.just(""), HOLDERS),
    ),
    st.builds(DropKey, KEYS, st.booleans(), CAS),
    st.builds(ReadKey, KEYS, st.booleans(), st.booleans()),
    st.builds(CheckKey, KEYS, CAS, st.one_of(st.none(), HOLDERS)),
)
COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        PutKey,
        KEYS,
        st.sampled_from([b"", b"x"]),
        st.just(0),
        CAS,
        st.one_of(st.just(""), HOLDERS, HOLDERS),
    ),
    st.builds(PutKey, KEYS, st.just(b""), release=HOLDERS),
    st.builds(DropKey, KEYS, st.booleans(), CAS),
    st.builds(
        OpenLockSession,
        HOLDERS,
        st.just(""),
        st.just("n"),
        st.just(0),
        st.sampled_from(["release", "delete"]),
        st.sampled_from([0, 50]),
    ),
    st.builds(CloseLockSession, HOLDERS),
    st.builds(Transact, st.lists(OPERATIONS, max_size=5)),
)


class KeyModel:
    """A simple reference implementation of keys and locks."""

    def __init__(self) -> None:
        self.keys: dict[str, dict[str, Any]] = {}
        self.holders: dict[str, OpenLockSession] = {}
        self.held_back: dict[str, int] = {}

    def put(self, command: PutKey, revision: int, now_ms: int) -> bool:
        entry = self.keys.get(command.key)
        if command.cas >= 0 and command.cas != (entry["revision"] if entry else 0):
            return False
        new = dict(entry) if entry else {"locks": 0, "holder": "", "created": revision}
        new.update(value=command.value, flags=command.flags)
        if command.acquire and new["holder"] != command.acquire:
            if command.acquire not in self.holders or new["holder"]:
                return False
            if self.held_back.get(command.key, 0) > now_ms:
                return False
            new.update(holder=command.acquire, locks=new["locks"] + 1)
        if command.release:
            if new["holder"] != command.release:
                return False
            new["holder"] = ""
        if new != entry:
            new["revision"] = revision
            self.keys[command.key] = new
        return True

    def drop(self, command: DropKey) -> bool:
        if command.is_prefix:
            self.keys = {k: v for k, v in self.keys.items() if not k.startswith(command.key)}
        elif command.key in self.keys:
            if command.cas >= 0 and self.keys[command.key]["revision"] != command.cas:
                return False
            del self.keys[command.key]
        return True

    def check(self, command: CheckKey) -> bool:
        entry = self.keys.get(command.key)
        if command.revision < 0 and command.holder is None:
            return entry is None
        if entry is None:
            return False
        fits = command.revision < 0 or command.revision == entry["revision"]
        return fits and (command.holder is None or command.holder == entry["holder"])

    def operate(self, command: Operation, revision: int, now_ms: int) -> bool:
        match command:
            case PutKey():
                return self.put(command, revision, now_ms)
            case DropKey():
                return self.drop(command)
            case CheckKey():
                return self.check(command)
            case ReadKey():
                return command.is_prefix or command.may_miss or command.key in self.keys
            case _:
                raise AssertionError(command)

    def apply(self, command: Command, revision: int, now_ms: int) -> None:
        match command:
            case PutKey() | DropKey():
                self.operate(command, revision, now_ms)
            case Transact():
                before = dict(self.keys)
                done = [self.operate(each, revision, now_ms) for each in command.operations]
                if not all(done):
                    self.keys = before
            case OpenLockSession():
                self.holders.setdefault(command.id, command)
            case CloseLockSession():
                holder = self.holders.pop(command.id, None)
                for key, entry in list(self.keys.items()):
                    if holder is not None and entry["holder"] == command.id:
                        if holder.lock_delay_ms:
                            self.held_back[key] = now_ms + holder.lock_delay_ms
                        if holder.behavior == "delete":
                            del self.keys[key]
                        else:
                            self.keys[key] = {**entry, "holder": "", "revision": revision}
            case _:
                raise AssertionError(command)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(st.tuples(st.sampled_from([0, 10, 60]), COMMANDS), max_size=25))
def test_keys_match_the_reference_model(steps: list[tuple[int, Command]]) -> None:
    catalog, model, now_ms = Catalog(), KeyModel(), 1_000
    shown: dict[str, tuple[object, int]] = {}

    for revision, (wait_ms, command) in enumerate(steps, 1):
        now_ms += wait_ms
        applied = apply_entry(catalog, revision, LogBatch(now_ms, [[command]]))
        model.apply(command, revision, now_ms)

        pairs = list(catalog.keys.under(""))
        assert {
            pair.key: {
                "value": pair.value,
                "flags": pair.flags,
                "locks": pair.lock_index,
                "holder": pair.holder,
                "created": pair.created,
                "revision": pair.revision,
            }
            for pair in pairs
        } == model.keys
        for key in ("a", "a/1", "a/2", "b"):
            found = catalog.keys.find(key)
            if (found, found and found.revision) != shown.get(key, (None, None)):
                assert applied.touched is not None
                assert key in applied.touched.keys
            shown[key] = found, found and found.revision  # type: ignore[assignment]
        for pair in pairs:
            assert not pair.holder or catalog.lock_sessions.find(pair.holder)

    assert digest(load(dump(catalog))) == digest(catalog)


# Lock sessions that depend on checks


WEB = Instance("web", "web-1", "10.0.0.1", 80, node="n")


def add_checks(harness: KeyHarness, status: str = "passing") -> None:
    harness.apply(
        Register(WEB),
        PutCheck("web", "web-1", "", Check("service:web"), status),  # type: ignore[arg-type]
        PutCheck("", "", "n", Check("disk"), "passing"),
    )


def lock_with_checks(harness: KeyHarness) -> None:
    opened = OpenLockSession(
        "h", "", "n", 0, "release", 0, ("serfHealth", "disk"), ("service:web",)
    )
    assert isinstance(harness.apply(opened), int)
    harness.apply(PutKey("lock", b"", acquire="h"))


@pytest.mark.parametrize(
    "end",
    [
        ReportCheck("web", "web-1", "", "service:web", "critical"),
        ReportCheck("", "", "n", "disk", "critical"),
        DropCheck("web", "web-1", "", "service:web"),
        DropCheck("", "", "n", "disk"),
        Deregister("web", "web-1"),
        Register(Instance("web", "web-1", "10.0.0.1", 80, node="other")),
    ],
)
def test_failed_check_ends_a_dependent_lock_session(end: Command) -> None:
    harness = KeyHarness()
    add_checks(harness)
    lock_with_checks(harness)

    for harmless in (
        ReportCheck("web", "web-1", "", "service:web", "warning"),
        ReportCheck("", "", "n", "disk", "passing", "fine"),
        PutCheck("", "", "n", Check("another"), "critical"),
    ):
        harness.apply(harmless)
        assert harness.pair("lock").holder == "h"
    harness.apply(end)

    assert harness.pair("lock").holder == ""
    assert harness.touched == ["lock"]
    assert len(harness.catalog.lock_sessions) == 0
    assert not harness.catalog.lock_sessions.dependent


def test_lock_session_needs_healthy_checks() -> None:
    harness = KeyHarness()
    opened = OpenLockSession("h", "", "n", 0, "release", 0, (), ("service:web",))

    assert isinstance(harness.apply(opened), Refused)
    add_checks(harness, "critical")
    assert isinstance(harness.apply(opened), Refused)
    harness.apply(ReportCheck("web", "web-1", "", "service:web", "passing"))
    assert isinstance(harness.apply(opened), int)


def test_dropping_a_node_ends_its_lock_sessions() -> None:
    harness = KeyHarness()
    harness.apply(PutNode(NodeEntry("n", "10.0.0.1")))
    harness.open_session("h")
    harness.apply(*open_with_lease("leased"))
    harness.apply(PutKey("lock", b"", acquire="h"))

    harness.apply(DropNode("n"))

    assert len(harness.catalog.lock_sessions) == 0
    assert harness.catalog.sessions.find(session_of("leased")) is None
    assert harness.pair("lock").holder == ""


def test_lock_session_check_dependencies_survive_a_snapshot() -> None:
    harness = KeyHarness()
    add_checks(harness)
    lock_with_checks(harness)

    harness.catalog = load(dump(harness.catalog))
    harness.apply(ReportCheck("", "", "n", "disk", "critical"))

    assert harness.pair("lock").holder == ""
