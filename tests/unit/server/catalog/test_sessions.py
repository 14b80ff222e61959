"""The session table and its indexes."""

import pytest

from tests.unit.server.catalog.feed import Feed, check_invariants, instance
from waypost._base.protocol.native.commands import Register
from waypost._server.catalog.tables.sessions import (
    HELD_ROOM_MIN,
    SHARDS,
    Session,
    SessionTable,
    shard_of,
)

pytestmark = pytest.mark.slow


def session(session_id: str, node: str = "n-1") -> Session:
    return Session(session_id, node, 1, 10_000, 2_000, [], HELD_ROOM_MIN)


def test_session_is_found_until_removed() -> None:
    sessions = SessionTable()
    for number in range(1_000):
        sessions.put(session(f"s-{number}"))
    sessions.put(session("s-7", "n-2"))

    assert len(sessions) == 1_000
    found = sessions.find("s-7")
    assert found is not None
    assert found.node == "n-2"
    sessions.remove(found)
    assert sessions.find("s-7") is None
    assert len(sessions) == 999
    assert {each.id for each in sessions} == {f"s-{n}" for n in range(1_000) if n != 7}


def test_of_node_returns_only_that_nodes_sessions() -> None:
    sessions = SessionTable()
    for number in range(1_000):
        sessions.put(session(f"s-{number}", f"n-{number % 3}"))
    for number in range(0, 300, 3):
        sessions.put(session(f"s-{number}", "n-1"))
    for number in range(500):
        found = sessions.find(f"s-{number}")
        assert found is not None
        sessions.remove(found)

    assert {each.id for each in sessions.of_node("n-0")} == {f"s-{n}" for n in range(501, 1_000, 3)}
    assert sum(1 for each in sessions.of_node("n-1")) == len(range(502, 1_000, 3))
    assert not list(sessions.of_node("n-9"))


def test_of_node_tolerates_changes_during_iteration() -> None:
    sessions = SessionTable()
    for number in range(2_000):
        sessions.put(session(f"s-{number}"))

    reported = 0
    for each in sessions.of_node("n-1"):
        reported += 1
        sessions.remove(each)
        sessions.put(session(f"{each.id}-again", "n-2"))

    assert reported == len(sessions) == 2_000
    assert not list(sessions.of_node("n-1"))


def test_sessions_are_spread_over_the_shards() -> None:
    sessions = SessionTable()
    for number in range(25_600):
        sessions.put(session(f"session-{number:016x}"))

    sizes = [len(shard) for shard in sessions.shards]
    assert len(sizes) == SHARDS
    assert max(sizes) < 200


def test_shard_of_an_id_never_changes() -> None:
    assert [shard_of(each) for each in ("", "s-1", "größe")] == [0, 206, 137]


def test_held_list_is_pruned_at_doubling_sizes() -> None:
    feed = Feed()
    feed.attach("s-1")
    lists: list[int] = []

    for number in range(2_000):
        feed.one(Register(instance(f"i-{number}"), "s-1"))
        held = feed.catalog.sessions.find("s-1")
        assert held is not None
        if id(held.held) not in lists[-1:]:
            lists.append(id(held.held))

    assert 2 < len(lists) < 10
    check_invariants(feed.catalog)
