from itertools import count

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from waypost._client.write_sender import WriteBatch, WriteWindow
from waypost._protocol.commands import Command, Detach, LogBatch, Origin, Refused
from waypost._protocol.wire import WRITES_PER_CLIENT
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost.model._limits import COMMANDS_PER_WRITE_MAX, REQUEST_BYTES_MAX


def writes() -> WriteWindow[int]:
    numbers = count(1)
    return WriteWindow(lambda: next(numbers))


def put(into: WriteWindow[int], tokens: int) -> None:
    for token in range(tokens):
        into.put(msgspec.msgpack.encode(token), token)


def test_queued_commands_are_sent_in_order_in_one_batch() -> None:
    made = writes()
    put(made, 3)

    (batch,) = made.take()

    assert msgspec.msgpack.decode(batch.body) == [0, 1, 2]
    assert batch.tags == [0, 1, 2]
    assert made.take() == []
    assert made.in_flight == [batch]


def test_a_batch_keeps_its_id_until_it_is_answered() -> None:
    made = writes()
    put(made, 1)
    (first,) = made.take()
    put(made, 1)
    (second,) = made.take()

    assert made.find(first.id) is first
    made.completed(first)

    assert made.find(first.id) is None
    assert made.in_flight == [second]
    assert second.id > first.id


def test_oversized_batch_is_split_into_several_frames() -> None:
    made = writes()
    for token in range(4):
        made.put(b"\xc4" + bytes(300_000), token)

    batches = made.take()

    assert [len(batch.tags) for batch in batches] == [3, 1]
    assert all(len(batch.body) <= REQUEST_BYTES_MAX for batch in batches)

    put(made, COMMANDS_PER_WRITE_MAX + 5)
    sizes = [len(batch.tags) for batch in made.take()]
    assert sizes == [COMMANDS_PER_WRITE_MAX, 5]


def test_batch_is_limited_by_the_cost_of_its_commands() -> None:
    made = writes()
    for tag in range(3):
        made.put(b"\xc0", tag, COMMANDS_PER_WRITE_MAX // 2)

    assert [batch.tags for batch in made.take()] == [[0, 1], [2]]


def test_while_the_window_is_full_what_comes_waits_and_then_travels_together() -> None:
    made = writes()
    for _ in range(WRITES_PER_CLIENT + 5):
        put(made, 1)
        made.take()
    assert len(made) == WRITES_PER_CLIENT

    first, second, *_ = made.in_flight
    made.completed(second)
    assert made.take() == [], "the first may still have to be sent again"
    made.completed(first)
    (batch,) = made.take()

    assert len(batch.tags) == 5


def test_abandoned_writes_are_dropped_and_free_the_window() -> None:
    made = writes()
    for _ in range(WRITES_PER_CLIENT + 1):
        put(made, 1)
        made.take()

    made.forget(lambda token: False)

    assert len(made) == 0
    assert made.tags == []
    put(made, 1)
    assert len(made.take()) == 1


def test_a_batch_is_wanted_as_long_as_any_of_its_commands_is() -> None:
    made = writes()
    put(made, 2)
    (batch,) = made.take()

    made.forget(lambda token: token == 1)

    assert made.in_flight == [batch]


@given(st.data())
def test_a_batch_that_may_be_sent_again_is_never_forgotten_by_the_registry(
    data: st.DataObject,
) -> None:
    """Whatever is lost, repeated or overtaken, each batch is carried out at most once, and in the
    end exactly once: here against the catalog's own memory of writes."""
    made, catalog = writes(), Catalog()
    carried_out: dict[int, int] = {}
    on_its_way: list[WriteBatch[int]] = []

    def carry_out(batch: WriteBatch[int]) -> None:
        commands: list[Command] = [Detach("nobody")] * len(batch.tags)
        origin = Origin("c", batch.id)
        applied = apply_entry(catalog, catalog.revision + 1, LogBatch(1, [commands], [origin]))
        assert len(applied.outcomes[0]) == len(batch.tags)
        if not applied.repeated:
            carried_out[batch.id] = carried_out.get(batch.id, 0) + 1
        elif made.find(batch.id) is batch:
            assert {
                outcome.code for outcome in applied.outcomes[0] if isinstance(outcome, Refused)
            } == {"unknown-session"}

    sizes = st.sampled_from([1, 1, 1, 2, 100, 2000, 4096, 5000])
    steps = st.sampled_from(["put", "arrive", "lose", "respond", "again"])
    for step in data.draw(st.lists(steps, max_size=80)):
        if step == "put":
            put(made, data.draw(sizes))
            on_its_way += made.take()
        elif step == "arrive" and on_its_way:
            at = data.draw(st.integers(0, len(on_its_way) - 1))
            carry_out(on_its_way.pop(at))  # and its answer is lost
        elif step == "lose" and on_its_way:
            on_its_way.pop(data.draw(st.integers(0, len(on_its_way) - 1)))
        elif step == "respond" and on_its_way:
            batch = on_its_way.pop(data.draw(st.integers(0, len(on_its_way) - 1)))
            if made.find(batch.id) is batch:
                carry_out(batch)
                made.completed(batch)
                on_its_way += made.take()
        elif step == "again":
            on_its_way += made.in_flight

    while made.in_flight:
        for batch in made.in_flight:
            carry_out(batch)
            made.completed(batch)
        made.take()
    assert set(carried_out.values()) <= {1}
    assert made.tags == []
