"""Tests for batching commands, and for the limit on batches in flight."""

from itertools import count

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.native.commands import Command, Detach, LogBatch, Origin, Refused
from waypost._base.protocol.native.wire import WRITES_PER_CLIENT
from waypost._client.link.write_sender import WriteBatch, WriteWindow
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost.model._limits import COMMANDS_PER_WRITE_MAX, REQUEST_BYTES_MAX


def new_window() -> WriteWindow[int]:
    numbers = count(1)
    return WriteWindow(lambda: next(numbers))


def put(window: WriteWindow[int], size: int) -> None:
    for tag in range(size):
        window.put(msgspec.msgpack.encode(tag), tag)


def test_queued_commands_are_sent_in_order_in_one_batch() -> None:
    window = new_window()
    put(window, 3)

    (batch,) = window.take()

    assert msgspec.msgpack.decode(batch.body) == [0, 1, 2]
    assert batch.tags == [0, 1, 2]
    assert window.take() == []
    assert window.in_flight == [batch]


def test_batch_stays_in_flight_until_it_completes() -> None:
    window = new_window()
    put(window, 1)
    (first,) = window.take()
    put(window, 1)
    (second,) = window.take()

    assert window.find(first.id) is first
    window.completed(first)

    assert window.find(first.id) is None
    assert window.in_flight == [second]
    assert second.id > first.id


def test_oversized_batch_is_split_into_several_frames() -> None:
    window = new_window()
    for tag in range(4):
        window.put(b"\xc4" + bytes(300_000), tag)

    batches = window.take()

    assert [len(batch.tags) for batch in batches] == [3, 1]
    assert all(len(batch.body) <= REQUEST_BYTES_MAX for batch in batches)

    put(window, COMMANDS_PER_WRITE_MAX + 5)
    sizes = [len(batch.tags) for batch in window.take()]
    assert sizes == [COMMANDS_PER_WRITE_MAX, 5]


def test_batch_is_limited_by_the_cost_of_its_commands() -> None:
    window = new_window()
    for tag in range(3):
        window.put(b"\xc0", tag, COMMANDS_PER_WRITE_MAX // 2)

    assert [batch.tags for batch in window.take()] == [[0, 1], [2]]


def test_full_window_queues_commands_into_one_batch() -> None:
    window = new_window()
    for _ in range(WRITES_PER_CLIENT + 5):
        put(window, 1)
        window.take()
    assert len(window) == WRITES_PER_CLIENT

    first, second, *_ = window.in_flight
    window.completed(second)
    assert window.take() == [], "the first may still have to be sent again"
    window.completed(first)
    (batch,) = window.take()

    assert len(batch.tags) == 5


def test_abandoned_writes_are_dropped_and_free_the_window() -> None:
    window = new_window()
    for _ in range(WRITES_PER_CLIENT + 1):
        put(window, 1)
        window.take()

    window.forget(lambda tag: False)

    assert len(window) == 0
    assert window.tags == []
    put(window, 1)
    assert len(window.take()) == 1


def test_batch_is_retained_while_any_command_is_awaited() -> None:
    window = new_window()
    put(window, 2)
    (batch,) = window.take()

    window.forget(lambda tag: tag == 1)

    assert window.in_flight == [batch]


@pytest.mark.slow
@given(st.data())
def test_batch_is_applied_once_despite_loss_and_reordering(
    data: st.DataObject,
) -> None:
    """The window must fit into the catalog's deduplication table."""
    window, catalog = new_window(), Catalog()
    applied_counts: dict[int, int] = {}
    in_transit: list[WriteBatch[int]] = []

    def apply_batch(batch: WriteBatch[int]) -> None:
        commands: list[Command] = [Detach("unknown")] * len(batch.tags)
        origin = Origin("c", batch.id)
        applied = apply_entry(catalog, catalog.revision + 1, LogBatch(1, [commands], [origin]))
        assert len(applied.outcomes[0]) == len(batch.tags)
        if not applied.repeated:
            applied_counts[batch.id] = applied_counts.get(batch.id, 0) + 1
        elif window.find(batch.id) is batch:
            assert {
                outcome.code for outcome in applied.outcomes[0] if isinstance(outcome, Refused)
            } == {"unknown-session"}

    sizes = st.sampled_from([1, 1, 1, 2, 100, 2000, 4096, 5000])
    steps = st.sampled_from(["put", "arrive", "lose", "respond", "again"])
    for step in data.draw(st.lists(steps, max_size=80)):
        if step == "put":
            put(window, data.draw(sizes))
            in_transit += window.take()
        elif step == "arrive" and in_transit:
            at = data.draw(st.integers(0, len(in_transit) - 1))
            apply_batch(in_transit.pop(at))  # The response is lost.
        elif step == "lose" and in_transit:
            in_transit.pop(data.draw(st.integers(0, len(in_transit) - 1)))
        elif step == "respond" and in_transit:
            batch = in_transit.pop(data.draw(st.integers(0, len(in_transit) - 1)))
            if window.find(batch.id) is batch:
                apply_batch(batch)
                window.completed(batch)
                in_transit += window.take()
        elif step == "again":
            in_transit += window.in_flight

    while window.in_flight:
        for batch in window.in_flight:
            apply_batch(batch)
            window.completed(batch)
        window.take()
    assert set(applied_counts.values()) <= {1}
    assert window.tags == []
