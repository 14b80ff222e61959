"""The queue, the delays and the tokens of native locks in the catalog."""

import pytest

from tests.unit.server.catalog.feed import ADMIN, Feed, check_invariants, secured_feed
from waypost._base.protocol.health_checks import NodeEntry
from waypost._base.protocol.native.commands import (
    Attach,
    CloseLockSession,
    Command,
    Detach,
    DropKey,
    DropNode,
    Expire,
    MarkRestored,
    OpenLockSession,
    PutKey,
    PutNode,
    Refused,
    RevokeIdentity,
    Transact,
)
from waypost._server.catalog import quotas
from waypost._server.catalog.keys.lock_sessions import LOCK_DELAY_MS_MAX, session_of
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.snapshots.restores import renumber, unused_revision
from waypost._server.catalog.tables.keys import Pair

KEY = "shop/report"
TTL_MS = 12_000
TODAY_MS = 1_800_000_000_000


def opening(name: str, key: str = KEY) -> OpenLockSession:
    return OpenLockSession(name, "report", "m1", TTL_MS // 2, "release", TTL_MS, key=key)


def joining(name: str, key: str = KEY) -> list[Command]:
    return [Attach(session_of(name), "n-1", TTL_MS, TTL_MS), opening(name, key)]


def queue_of(*names: str) -> Feed:
    feed = Feed()
    feed.now_ms = TODAY_MS
    for name in names:
        feed.apply(*joining(name))
    return feed


def pair_of(feed: Feed) -> Pair:
    check_invariants(feed.catalog)
    return feed.catalog.keys.find(KEY) or Pair(KEY, b"", 0, 0, "", 0, 0)


def expiry_of(feed: Feed, name: str) -> Expire:
    lease = feed.catalog.sessions.find(session_of(name))
    assert lease is not None
    return Expire(lease.id, lease.attachment)


def assert_blocked_for(feed: Feed, name: str, delay_ms: int) -> None:
    feed.one(opening(name), later_ms=delay_ms - 1)
    assert pair_of(feed).holder == ""
    feed.one(opening(name), later_ms=1)
    assert pair_of(feed).holder == name


def test_release_and_expiry_pass_the_lock_on_in_order() -> None:
    feed = queue_of("c", "a", "b")
    feed.one(opening("a"))  # A repetition keeps the place in the queue.
    pairs = [pair_of(feed)]

    feed.one(CloseLockSession("c", "released"))
    pairs.append(pair_of(feed))
    feed.one(expiry_of(feed, "a"))
    pairs.append(pair_of(feed))

    assert [pair.holder for pair in pairs] == ["c", "a", "b"]
    assert 2**32 < pairs[0].lock_index < pairs[1].lock_index < pairs[2].lock_index < 2**63


@pytest.mark.parametrize(
    "command",
    [
        CloseLockSession("a"),
        Detach(session_of("a")),
        DropKey(KEY),
        DropKey("shop/", is_prefix=True),
        PutKey(KEY, b"", release="a"),
        Transact([DropKey(KEY), PutKey(KEY, b"new")]),
    ],
    ids=repr,
)
def test_early_end_delays_both_kinds_of_successor(command: Command) -> None:
    feed = queue_of("a", "b")
    feed.one(OpenLockSession("consul", "", "m2", 0, "release", 0))
    token = pair_of(feed).lock_index

    feed.apply(command)

    assert feed.catalog.lock_sessions.find("a") is None
    assert feed.one(PutKey(KEY, b"", acquire="consul")) == 0
    assert_blocked_for(feed, "b", TTL_MS)
    assert pair_of(feed).lock_index > token


def test_transaction_cannot_move_the_lock_past_the_delay() -> None:
    feed = queue_of("a")
    feed.one(OpenLockSession("consul", "", "m2", 0, "release", 0))

    feed.apply(Transact([DropKey(KEY), PutKey(KEY, b"", acquire="consul")]))

    assert pair_of(feed).holder == "a"


def test_consul_cannot_lock_a_key_for_a_native_session() -> None:
    feed = queue_of("a")

    assert isinstance(feed.apply(PutKey("shop/other", b"", acquire="a"))[0], Refused)
    assert feed.catalog.keys.held_by("a") == [KEY]


def test_expiry_of_a_consul_session_keeps_its_delay() -> None:
    feed = queue_of()
    lease = Attach(session_of("consul"), "n-1", TTL_MS, TTL_MS)
    feed.apply(lease, OpenLockSession("consul", "", "m2", TTL_MS // 2, "release", 15_000))
    feed.one(PutKey(KEY, b"", acquire="consul"))
    feed.apply(*joining("a"))

    feed.one(expiry_of(feed, "consul"))

    assert_blocked_for(feed, "a", 15_000)


def test_disconnect_ends_only_a_waiter() -> None:
    feed = queue_of("a", "b", "c")

    assert feed.apply(*(CloseLockSession(name, "disconnected") for name in "ab")) == [0, 1]
    feed.one(CloseLockSession("a", "released"))

    assert pair_of(feed).holder == "c"


def test_removal_of_the_holders_machine_keeps_the_lock() -> None:
    feed = queue_of("a")
    feed.one(PutNode(NodeEntry("m1", "127.0.0.1")))

    feed.one(DropNode("m1"))

    assert pair_of(feed).holder == "a"


@pytest.mark.parametrize("value", [b"20", b""])
def test_value_and_lock_do_not_affect_each_other(value: bytes) -> None:
    feed = queue_of("a", "b")
    token = pair_of(feed).lock_index

    assert feed.one(PutKey(KEY, b"first", cas=0, is_value_only=True)) == 1
    assert feed.one(DropKey(KEY, is_value_only=True)) == 1
    assert pair_of(feed).is_only_lock
    assert feed.one(PutKey(KEY, value, cas=0, is_value_only=True)) == 1
    assert (pair_of(feed).holder, pair_of(feed).lock_index) == ("a", token)

    feed.apply(CloseLockSession("a", "released"), CloseLockSession("b", "released"))
    pair = feed.catalog.keys.find(KEY)
    assert pair is not None
    assert (pair.value, pair.holder, pair.is_only_lock) == (value, "", False)


def test_ended_locks_leave_nothing_behind() -> None:
    feed, author = secured_feed(quota_bytes=12_000)  # This is enough for one lock.

    for number in range(20):
        name, key = f"h-{number}", f"shop/{number}"
        outcomes = feed.apply(author, *joining(name, key), PutKey(key, b"v", is_value_only=True))
        assert not any(isinstance(outcome, Refused) for outcome in outcomes)
        feed.apply(author, DropKey(key, is_value_only=True))
        if number % 2:
            feed.apply(author, CloseLockSession(name, "released"))
        else:
            feed.one(expiry_of(feed, name))

    catalog = feed.catalog
    check_invariants(catalog)
    assert (len(catalog.keys), len(catalog.sessions), len(catalog.lock_sessions)) == (0, 0, 0)
    assert not catalog.owners.owned
    assert not catalog.lock_sessions.delays(catalog.now_ms)


def test_waiter_at_its_limit_can_still_take_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    feed, author = secured_feed(quota_bytes=1 << 20)
    feed.apply(author, *joining("a"), *joining("b"), CloseLockSession("a"))
    monkeypatch.setattr(quotas, "LOCK_SESSIONS_MAX", 2)

    assert isinstance(feed.apply(author, *joining("c"))[-1], Refused)
    feed.apply(author, opening("b"), later_ms=TTL_MS)

    assert pair_of(feed).holder == "b"


def test_revocation_delays_the_successor() -> None:
    feed, author = secured_feed(quota_bytes=1 << 20)
    feed.apply(author, *joining("a"))
    feed.apply(ADMIN, *joining("b"))

    feed.apply(ADMIN, RevokeIdentity(author.name, True))
    feed.apply(ADMIN, opening("b"), later_ms=TTL_MS - 1)
    assert pair_of(feed).holder == ""
    feed.apply(ADMIN, opening("b"), later_ms=1)
    assert pair_of(feed).holder == "b"


def test_queue_survives_a_snapshot() -> None:
    feed = Feed(load(dump(queue_of("c", "b", "a").catalog)))

    feed.one(CloseLockSession("c", "released"))

    assert pair_of(feed).holder == "b"


def test_each_restore_of_a_backup_ends_and_blocks_locks_and_raises_tokens() -> None:
    feed = queue_of("a", "b")
    backup = list(dump(feed.catalog))
    feed.one(CloseLockSession("a", "released"), later_ms=5_000)

    for cluster in "first", "second":
        token, now_ms = pair_of(feed).lock_index, feed.now_ms + 1
        feed = Feed(load(iter(backup)))
        feed.now_ms = now_ms
        renumber(feed.catalog, unused_revision(feed.catalog.revision, now_ms / 1000))

        feed.one(MarkRestored(cluster))
        assert len(feed.catalog.lock_sessions) == 0
        feed.apply(*joining("c"))
        assert_blocked_for(feed, "c", LOCK_DELAY_MS_MAX)
        assert pair_of(feed).lock_index > token


def test_token_rises_in_a_registry_that_starts_empty() -> None:
    before, after = queue_of(), queue_of()
    for _ in range(50):
        before.one(PutKey("other", b""))
    before.apply(*joining("a"))

    after.apply(*joining("a"), later_ms=1)

    assert pair_of(after).lock_index > pair_of(before).lock_index
