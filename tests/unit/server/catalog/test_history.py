"""The history of changes: lookups, limits and snapshots."""

import random
import tracemalloc
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.native.commands import Register
from waypost._server.catalog.history import BYTES_MAX, Author, EntryChanges, History, _decompress
from waypost._server.catalog.rows import pack
from waypost._server.catalog.snapshot_format import dump, load
from waypost.errors import CorruptData
from waypost.model import Change, Instance, Record


def change(revision: int, service: str = "orders", at_ms: int = 0, why: str = "") -> Change:
    record = Record(instance(service=service), "passing", 0, why, False, "", revision)
    return Change(revision, "changed", record, at_ms)


def add(history: History, *changes: Change) -> None:
    """Add changes of one revision."""
    packed = [
        (c.record.instance.service, c.kind, Author("native"), pack(c.record)) for c in changes
    ]
    entry = EntryChanges(changes[0].revision, changes[0].at_ms, changes[0].at_ms + 7, packed)
    history.add(entry, entry.services())


def revisions(changes: Iterable[Change] | None) -> list[int] | None:
    return None if changes is None else [each.revision for each in changes]


def test_since_returns_only_later_changes() -> None:
    history = History()
    for revision in range(1, 8):
        add(history, change(revision, "orders" if revision % 2 else "carts"))

    assert revisions(history.since("orders", 0)) == [1, 3, 5, 7]
    assert revisions(history.since("orders", 3)) == [5, 7]
    assert revisions(history.since("orders", 4)) == [5, 7]
    assert revisions(history.since("orders", 7)) == []
    assert revisions(history.since("orders", 99)) == []
    assert revisions(history.since("carts", 1)) == [2, 4, 6]
    assert revisions(history.since("unknown", 0)) == []
    assert revisions(history.since("", 4)) == [5, 6, 7]


def test_lookup_by_time_is_complete_or_none() -> None:
    history = History(changes_max=3)
    assert revisions(history.at_or_after(0)) == []
    for revision in range(1, 4):
        add(history, change(revision, at_ms=100 * revision))

    assert revisions(history.at_or_after(0)) == [1, 2, 3]
    assert revisions(history.at_or_after(200)) == [2, 3]
    assert revisions(history.at_or_after(201)) == [3]
    assert revisions(history.at_or_after(999)) == []
    add(history, change(4, at_ms=400))
    assert history.floor > 0
    assert history.at_or_after(100) is None
    assert revisions(history.at_or_after(400)) == [4]


def test_revision_below_the_floor_returns_none() -> None:
    history = History()
    history.begin_after(10, 0)

    assert history.since("orders", 9) is None
    assert history.since("", 9) is None
    assert history.since("orders", 10) == []
    assert history.since("", 10) == []

    add(history, change(12))
    assert history.since("orders", 9) is None
    assert revisions(history.since("orders", 10)) == [12]


def test_change_limit_covers_all_services() -> None:
    history = History(changes_max=3)
    for revision in range(1, 11):
        add(history, change(revision, f"service-{revision % 2}"))

    assert len(history) == 3
    assert history.floor == 7
    assert revisions(history.since("", 7)) == [8, 9, 10]
    assert history.since("", 6) is None


def test_lookup_decompresses_only_relevant_blocks() -> None:
    history = History(changes_max=2_000)
    for revision in range(1, 1_001):
        add(history, change(revision, "quiet" if revision == 5 else "busy"))
    _decompress.cache_clear()

    assert revisions(history.since("quiet", 0)) == [5]
    assert (len(history.blocks), _decompress.cache_info().misses) == (250, 1)


def test_large_instances_are_forgotten_sooner() -> None:
    history = History()
    for revision in range(1, 61):
        add(history, change(revision, why="x" * (1 << 20)))

    assert len(history) == (BYTES_MAX >> 20) - 1


@pytest.mark.slow
def test_stored_change_needs_a_fifth_of_its_object_size() -> None:
    """As objects, a change in an entry of its own took 430 bytes."""
    history, rng, at_ms = History(), random.Random(1), 1_800_000_000_000
    tracemalloc.start()
    for revision in range(1, 5_001):
        at_ms += rng.randrange(1_000)
        service, host = f"service-{rng.randrange(100)}", f"10.0.{rng.randrange(256)}.7"
        given = Instance(
            service, f"{service}-{host}", host, 8080, tags=("http",), incarnation=revision
        )
        record = Record(given, "passing", at_ms, "", False, rng.randbytes(16).hex(), revision)
        add(history, Change(revision, "up", record, at_ms))
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert size / len(history) < 430 / 5


def test_snapshot_has_the_history_of_its_start() -> None:
    feed = Feed()
    for number in range(700):
        feed.one(Register(instance(version=str(number))))
    before, snapshot = list(feed.catalog.history.entries()), dump(feed.catalog, chunk_bytes=1)
    for number in range(700):
        feed.one(Register(instance(zone=str(number))))
    chunks = list(snapshot)

    assert len(before) == 700
    assert list(load(chunks).history.entries()) == before
    with pytest.raises(CorruptData, match="history"):
        load(chunks[:-1])


def test_revision_is_dropped_as_a_whole() -> None:
    history = History(changes_max=2)
    add(history, change(1), change(1), change(1))
    add(history, change(2))

    assert len(history) == 4
    assert revisions(history.since("orders", 0)) == [1, 1, 1, 2]

    add(history, change(3))
    assert len(history) == 2
    assert history.since("orders", 0) is None
    assert revisions(history.since("orders", 1)) == [2, 3]


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.integers(0, 2), st.integers(1, 3), st.integers(0, 400)),
        max_size=25,
    ),
    st.integers(1, 12) | st.just(1_000),
)
def test_since_is_complete_or_none(steps: list[tuple[int, int, int]], changes_max: int) -> None:
    history = History(changes_max=changes_max)
    changes: list[Change] = []
    at_ms = 0
    for revision, (service, count, later_ms) in enumerate(steps, 1):
        at_ms += later_ms
        fresh = [change(revision, f"service-{service}", at_ms) for _ in range(count)]
        changes += fresh
        add(history, *fresh)
        assert len(history) < changes_max + 3, "only the rest of one entry may exceed the limit"
        for cursor in range(revision + 1):
            every = history.since("", cursor)
            assert (every is None) == (cursor < history.floor)
            assert every is None or every == [c for c in changes if c.revision > cursor]
            for name in ("service-0", "service-1", "service-2"):
                some = history.since(name, cursor)
                assert some is not None or cursor < history.floor
                assert some is None or some == [
                    c for c in changes if c.revision > cursor and c.record.instance.service == name
                ]
