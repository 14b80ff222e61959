"""Watchers receive every change once and in order, and slow watchers get the latest state."""

import asyncio
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.registry.recorders import Reader
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    LogBatch,
    Register,
    SetRouting,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.history import History
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.registry.reads.watcher import ALL, Watcher, WatchOptions
from waypost._server.registry.reads.watches import Watches
from waypost._server.runtime.chunking import at_once
from waypost.model import Instance


class WatchHarness:
    """A catalog that publishes each entry to its watches."""

    def __init__(self, history: History | None = None) -> None:
        self.catalog = Catalog(history)
        self.watches = Watches(self.catalog)

    def apply(self, *commands: Command) -> None:
        index = self.catalog.revision + 1
        applied = apply_entry(self.catalog, index, LogBatch(index, [list(commands)]))
        self.watches.publish(applied.entry, applied.rerouted)

    def state(self, service: str) -> dict[tuple[str, str], str]:
        names = self.catalog.service_names() if service == ALL else [service]
        return {
            (name, r.instance.id): r.instance.version
            for name in names
            for r in (self.catalog.service(name) or {}).values()
        }


def register(service: str, n: int, version: str = "1") -> Register:
    return Register(Instance(service, f"i-{n}", "10.0.0.1", 8000 + n, version=version))


def test_watch_begins_with_a_snapshot() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 1), register("orders", 2))

    harness.watches.begin("orders", reader, 0, WatchOptions(confirms=True))

    assert reader.view == harness.state("orders")
    assert reader.revisions == [1]


def test_resumed_watch_gets_only_the_missed_changes() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 1))
    harness.apply(register("orders", 2))

    harness.watches.begin("orders", reader, 1, WatchOptions(confirms=True))

    assert reader.view == {("orders", "i-2"): "1"}
    assert reader.revisions == [2]


def test_watch_from_a_compacted_revision_gets_a_snapshot() -> None:
    harness, reader = WatchHarness(History(changes_max=1)), Reader()
    for n in range(5):
        harness.apply(register("orders", n))

    harness.watches.begin("orders", reader, 1, WatchOptions(confirms=True))

    assert reader.view == harness.state("orders")


def test_watch_from_a_future_revision_gets_a_snapshot() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 1))

    harness.watches.begin("orders", reader, 999, WatchOptions(confirms=True))

    assert reader.view == harness.state("orders")
    assert reader.revisions == [1]


def test_watcher_is_not_notified_of_other_services() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.watches.begin("orders", reader, 0, WatchOptions(confirms=True))

    harness.apply(register("billing", 1))

    assert reader.notifications == 1  # Only the snapshot was sent.


def test_watch_of_all_services_gets_every_change() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.watches.begin(ALL, reader, 0, WatchOptions(confirms=True))

    harness.apply(register("orders", 1), register("billing", 1))

    assert reader.view == harness.state(ALL)


def test_slow_reader_gets_one_update_when_it_catches_up() -> None:
    harness, reader = WatchHarness(), Reader()
    watcher = harness.watches.begin("orders", reader, 0, WatchOptions(confirms=True))
    reader.is_slow = True
    for version in range(100):
        harness.apply(register("orders", 1, str(version)))
    assert reader.notifications == 1

    reader.is_slow = False
    harness.watches.catch_up(watcher)

    assert reader.notifications == 2
    assert reader.view == {("orders", "i-1"): "99"}


@pytest.mark.slow
@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("register"), st.sampled_from("ab"), st.integers(0, 3)),
            st.tuples(st.just("deregister"), st.sampled_from("ab"), st.integers(0, 3)),
            st.tuples(st.just("slow"), st.integers(0, 2), st.booleans()),
            st.tuples(st.just("begin"), st.sampled_from(["a", "b", ALL]), st.integers(0, 5)),
        ),
        max_size=60,
    ),
    st.integers(1, 10),
)
def test_reader_that_catches_up_always_has_the_current_state(
    steps: list[tuple[str, object, object]], changes_max: int
) -> None:
    harness = WatchHarness(History(changes_max=changes_max))
    watching: list[tuple[Watcher, Reader]] = []
    for n, (step, which, how) in enumerate(steps):
        if step == "register":
            harness.apply(register(str(which), int(str(how)), str(n)))
        elif step == "deregister":
            harness.apply(Deregister(str(which), f"i-{how}"))
        elif step == "begin":
            reader = Reader()
            watching.append(
                (harness.watches.begin(str(which), reader, 0, WatchOptions(confirms=True)), reader)
            )
        elif watching:
            watcher, reader = watching[int(str(which)) % len(watching)]
            reader.is_slow = bool(how)
            if not reader.is_slow:
                harness.watches.catch_up(watcher)

    for watcher, reader in watching:
        reader.is_slow = False
        harness.watches.catch_up(watcher)
        assert reader.view == harness.state(watcher.service)
        assert reader.revisions == sorted(reader.revisions)


async def test_drain_waits_until_every_watcher_has_confirmed() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 1))
    first = harness.watches.begin("orders", reader, 0, WatchOptions(confirms=True))
    second = harness.watches.begin(ALL, reader, 0, WatchOptions(confirms=True))
    harness.apply(register("orders", 1, "2"))

    drain = asyncio.ensure_future(harness.watches.drains.all_seen("orders", 2, 10))
    await asyncio.sleep(0)
    harness.watches.drains.confirmed(first, 2)
    await asyncio.sleep(0)
    assert not drain.done()
    harness.watches.drains.confirmed(second, 2)

    assert await drain == (2, 0, 0)


async def test_drain_counts_unconfirmed_watchers_at_its_deadline() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.watches.begin("orders", reader, 0, WatchOptions(confirms=True))
    harness.apply(register("orders", 1))

    assert await harness.watches.drains.all_seen("orders", 1, 0.01) == (1, 1, 0)


async def test_slow_watcher_is_asked_once_it_has_been_sent_the_drain() -> None:
    harness, reader, requests = WatchHarness(), Reader(), list[int]()
    watcher = harness.watches.begin(
        "orders", reader, 0, WatchOptions(confirms=True, send_request=requests.append)
    )
    harness.apply(register("orders", 1))
    reader.is_slow = True
    harness.apply(register("orders", 1, "2"))
    drain = asyncio.ensure_future(harness.watches.drains.all_seen("orders", 2, 60))
    await asyncio.sleep(0)
    harness.apply(register("orders", 2))
    assert not requests

    reader.is_slow = False
    harness.watches.catch_up(watcher)
    harness.apply(register("orders", 3))
    await asyncio.sleep(0)
    assert (requests, drain.done()) == ([3], False)

    harness.watches.drains.confirmed(watcher, 3)
    assert await drain == (1, 0, 0)


async def test_drain_stops_waiting_for_an_ended_watch() -> None:
    harness, reader = WatchHarness(), Reader()
    watcher = harness.watches.begin("orders", reader, 0, WatchOptions(confirms=True))
    harness.apply(register("orders", 1))
    drain = asyncio.ensure_future(harness.watches.drains.all_seen("orders", 1, 10))
    await asyncio.sleep(0)

    harness.watches.end(watcher)

    assert await drain == (1, 0, 0)


async def test_future_revision_does_not_count_as_a_confirmation() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 1))

    harness.watches.begin("orders", reader, 1000, WatchOptions(confirms=True))
    harness.apply(register("orders", 1, "2"))

    assert reader.revisions == [1, 2]
    assert await harness.watches.drains.all_seen("orders", 2, 0.01) == (1, 1, 0)


async def test_delivery_counts_for_a_reader_that_never_confirms() -> None:
    harness, reader = WatchHarness(), Reader()
    watcher = harness.watches.begin("orders", reader, 0, WatchOptions(confirms=False))
    reader.is_slow = True
    harness.apply(register("orders", 1))
    drain = asyncio.ensure_future(harness.watches.drains.all_seen("orders", 1, 10))
    await asyncio.sleep(0)

    reader.is_slow = False
    harness.watches.catch_up(watcher)

    assert await drain == (1, 0, 0)


def test_watch_of_an_unchanged_service_resumes_after_compaction() -> None:
    harness, reader = WatchHarness(History(changes_max=2)), Reader()
    harness.apply(register("quiet", 1))
    for n in range(10):
        harness.apply(register("busy", 1, str(n)))

    harness.watches.begin("quiet", reader, 1, WatchOptions(confirms=True))

    assert reader.notifications == 0
    assert reader.revisions == [11]


async def test_watch_ahead_of_the_node_gets_only_newer_changes() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 1))
    watcher = harness.watches.begin(
        "orders", reader, 3, WatchOptions(confirms=True, may_be_ahead=True)
    )
    assert reader.revisions == [3], "a bookmark must confirm the watch"

    for version in ("2", "3", "4"):
        harness.apply(register("orders", 1, version))

    assert reader.revisions == [3, 4]
    harness.watches.bookmark()
    assert watcher.sent == 4


async def test_watch_ahead_of_the_node_never_moves_backward() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 1))
    watcher = harness.watches.begin(
        "orders", reader, 3, WatchOptions(confirms=True, may_be_ahead=True)
    )

    harness.watches.bookmark()
    reader.is_slow = True
    harness.apply(register("orders", 1, "2"))
    reader.is_slow = False
    harness.watches.catch_up(watcher)
    assert watcher.sent == 3

    for version in ("3", "4"):
        harness.apply(register("orders", 1, version))
    assert reader.revisions == [3, 3, 4]


@pytest.mark.slow
@given(st.lists(st.sampled_from(["change", "step", "step", "watch", "bookmark"]), max_size=60))
def test_split_fan_out_delivers_every_change_once_and_in_order(actions: list[str]) -> None:
    harness, rounds, readers = WatchHarness(), list[Iterator[None]](), list[Reader]()
    harness.watches = Watches(harness.catalog, rounds.append)

    def step() -> None:
        for _ in (steps := rounds.pop(0)):
            rounds.append(steps)
            break

    for number, action in enumerate(["watch", "watch", *actions]):
        if action == "change":
            harness.apply(Register(Instance("a", f"i{number}", "127.0.0.1", 80)))
        elif action == "watch":
            readers.append(Reader())
            harness.watches.begin("a", readers[-1], 0, WatchOptions(confirms=False))
        elif action == "bookmark":
            harness.watches.bookmark()
        elif rounds:
            step()
        for reader in readers:  # Each revision adds one instance.
            assert len(reader.view) == reader.revisions[-1]
    while rounds:
        step()

    for reader in readers:
        assert reader.view == harness.state("a")
        assert reader.revisions == sorted(reader.revisions)


def changed_often(harness: WatchHarness, count: int, changes: int) -> int:
    """Register ``count`` instances and change some. Return the revision before the changes."""
    harness.apply(*(register("orders", n) for n in range(count)))
    before = harness.catalog.revision
    for first in range(0, changes, 100):
        harness.apply(*(register("orders", n % count, f"v{n}") for n in range(first, first + 100)))
    return before


@pytest.mark.slow
@pytest.mark.parametrize("service", ["orders", ALL])
def test_long_history_is_sent_in_steps(service: str) -> None:
    harness, reader, rounds = WatchHarness(), Reader(), list[Iterator[None]]()
    harness.watches = Watches(harness.catalog, rounds.append)
    since = changed_often(harness, 6_000, 6_000)

    harness.watches.begin(service, reader, since, WatchOptions(confirms=True))
    assert 0 < len(reader.view) < 3_000
    harness.apply(register("orders", 0, "meanwhile"))
    while rounds:
        at_once(rounds.pop())

    assert reader.view == harness.state(service)
    assert reader.revisions == sorted(set(reader.revisions))
    assert reader.revisions[-1] == harness.catalog.revision


def test_long_history_of_a_small_service_is_replaced_by_a_snapshot() -> None:
    harness, reader = WatchHarness(), Reader()
    harness.apply(register("orders", 10))
    since = changed_often(harness, 10, 6_000)

    harness.watches.begin("orders", reader, since, WatchOptions(confirms=True))

    assert reader.view == harness.state("orders")
    assert reader.notifications == 1


@pytest.mark.parametrize("way", ["immediate", "slow", "restored"])
def test_rule_change_reaches_only_the_watchers_of_its_service(way: str) -> None:
    harness, readers = WatchHarness(), {name: Reader() for name in ("orders", "pay", ALL)}
    harness.apply(register("orders", 1), register("pay", 1))
    watchers = [
        harness.watches.begin(*each, 0, WatchOptions(confirms=False)) for each in readers.items()
    ]
    command = SetRouting("orders", RoutingRule({"1": 100.0}))

    if way == "restored":
        catalog = load(dump(harness.catalog))
        apply_entry(catalog, 2, LogBatch(2, [[command]]))
        harness.watches.replace(load(dump(catalog)))
    else:
        for reader in readers.values():
            reader.is_slow = way == "slow"
        harness.apply(command)
        for watcher, reader in zip(watchers, readers.values(), strict=True):
            reader.is_slow = False
            harness.watches.catch_up(watcher)

    assert [reader.rerouted for reader in readers.values()] == [["orders"], [], ["orders"]]
