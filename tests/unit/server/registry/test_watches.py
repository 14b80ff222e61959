"""Watchers receive every change once and in order, and slow watchers get the latest state."""

import asyncio
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._protocol.commands import Command, Deregister, LogBatch, Register, SetRouting
from waypost._protocol.routing import RoutingRule
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.history import History
from waypost._server.catalog.rows import Records
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.registry.reads.watches import ALL, ChangeBatch, Watcher, Watches
from waypost._server.runtime.chunking import at_once
from waypost.model import Instance


class Reader:
    """Keeps what it is sent, as a client would."""

    def __init__(self) -> None:
        self.is_slow = False
        self.view: dict[tuple[str, str], str] = {}
        self.revisions: list[int] = []
        self.notifications = 0
        self.rerouted: list[str] = []

    def send_snapshot(self, revision: int, records: Records) -> None:
        self.notifications += 1
        self.view = {(r.instance.service, r.instance.id): r.instance.version for r in records}
        self.revisions.append(revision)

    def send_changes(self, batch: ChangeBatch) -> None:
        self.notifications += 1
        self.rerouted += batch.rerouted
        for change in batch.changes:
            instance = change.record.instance
            if change.kind == "down":
                self.view.pop((instance.service, instance.id), None)
            else:
                self.view[instance.service, instance.id] = instance.version
        self.revisions.append(batch.revision)

    def send_bookmark(self, revision: int) -> None:
        self.revisions.append(revision)


class World:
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


def test_a_watch_begins_with_everything() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 1), register("orders", 2))

    world.watches.begin("orders", reader, 0, confirms=True)

    assert reader.view == world.state("orders")
    assert reader.revisions == [1]


def test_a_watch_that_resumes_is_told_only_what_it_missed() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 1))
    world.apply(register("orders", 2))

    world.watches.begin("orders", reader, 1, confirms=True)

    assert reader.view == {("orders", "i-2"): "1"}
    assert reader.revisions == [2]


def test_a_watch_from_below_the_history_is_given_everything() -> None:
    world, reader = World(History(changes_max=1)), Reader()
    for n in range(5):
        world.apply(register("orders", n))

    world.watches.begin("orders", reader, 1, confirms=True)

    assert reader.view == world.state("orders")


def test_a_watch_from_a_revision_that_never_was_is_given_everything() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 1))

    world.watches.begin("orders", reader, 999, confirms=True)

    assert reader.view == world.state("orders")
    assert reader.revisions == [1]


def test_watcher_is_not_notified_of_other_services() -> None:
    world, reader = World(), Reader()
    world.watches.begin("orders", reader, 0, confirms=True)

    world.apply(register("billing", 1))

    assert reader.notifications == 1  # the snapshot


def test_a_watch_of_all_sees_every_service() -> None:
    world, reader = World(), Reader()
    world.watches.begin(ALL, reader, 0, confirms=True)

    world.apply(register("orders", 1), register("billing", 1))

    assert reader.view == world.state(ALL)


def test_a_slow_reader_is_told_nothing_until_it_can_take_it_and_then_the_latest_at_once() -> None:
    world, reader = World(), Reader()
    watcher = world.watches.begin("orders", reader, 0, confirms=True)
    reader.is_slow = True
    for version in range(100):
        world.apply(register("orders", 1, str(version)))
    assert reader.notifications == 1

    reader.is_slow = False
    world.watches.catch_up(watcher)

    assert reader.notifications == 2
    assert reader.view == {("orders", "i-1"): "99"}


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
    world = World(History(changes_max=changes_max))
    watching: list[tuple[Watcher, Reader]] = []
    for n, (step, which, how) in enumerate(steps):
        if step == "register":
            world.apply(register(str(which), int(str(how)), str(n)))
        elif step == "deregister":
            world.apply(Deregister(str(which), f"i-{how}"))
        elif step == "begin":
            reader = Reader()
            watching.append((world.watches.begin(str(which), reader, 0, confirms=True), reader))
        elif watching:
            watcher, reader = watching[int(str(which)) % len(watching)]
            reader.is_slow = bool(how)
            if not reader.is_slow:
                world.watches.catch_up(watcher)

    for watcher, reader in watching:
        reader.is_slow = False
        world.watches.catch_up(watcher)
        assert reader.view == world.state(watcher.service)
        assert reader.revisions == sorted(reader.revisions)


async def test_a_drain_waits_until_every_watcher_has_confirmed() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 1))
    first = world.watches.begin("orders", reader, 0, confirms=True)
    second = world.watches.begin(ALL, reader, 0, confirms=True)
    world.apply(register("orders", 1, "2"))

    drain = asyncio.ensure_future(world.watches.all_seen("orders", 2, 10))
    await asyncio.sleep(0)
    world.watches.confirmed(first, 2)
    await asyncio.sleep(0)
    assert not drain.done()
    world.watches.confirmed(second, 2)

    assert await drain == (2, 0)


async def test_a_drain_tells_how_many_had_not_confirmed_when_time_was_up() -> None:
    world, reader = World(), Reader()
    world.watches.begin("orders", reader, 0, confirms=True)
    world.apply(register("orders", 1))

    assert await world.watches.all_seen("orders", 1, 0.01) == (1, 1)


async def test_a_watcher_that_leaves_holds_up_no_drain() -> None:
    world, reader = World(), Reader()
    watcher = world.watches.begin("orders", reader, 0, confirms=True)
    world.apply(register("orders", 1))
    drain = asyncio.ensure_future(world.watches.all_seen("orders", 1, 10))
    await asyncio.sleep(0)

    world.watches.end(watcher)

    assert await drain == (1, 0)


async def test_a_watcher_that_names_a_revision_to_come_has_confirmed_nothing() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 1))

    world.watches.begin("orders", reader, 1_000, confirms=True)
    world.apply(register("orders", 1, "2"))

    assert reader.revisions == [1, 2]
    assert await world.watches.all_seen("orders", 2, 0.01) == (1, 1)


async def test_a_reader_that_does_not_confirm_has_seen_what_it_was_given_when_it_caught_up() -> (
    None
):
    world, reader = World(), Reader()
    watcher = world.watches.begin("orders", reader, 0, confirms=False)
    reader.is_slow = True
    world.apply(register("orders", 1))
    drain = asyncio.ensure_future(world.watches.all_seen("orders", 1, 10))
    await asyncio.sleep(0)

    reader.is_slow = False
    world.watches.catch_up(watcher)

    assert await drain == (1, 0)


def test_a_watch_of_a_quiet_service_resumes_though_the_history_has_moved_past_it() -> None:
    world, reader = World(History(changes_max=2)), Reader()
    world.apply(register("quiet", 1))
    for n in range(10):
        world.apply(register("busy", 1, str(n)))

    world.watches.begin("quiet", reader, 1, confirms=True)

    assert reader.notifications == 0
    assert reader.revisions == [11]


async def test_a_watch_that_is_ahead_is_told_nothing_until_something_new_happens() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 1))
    watcher = world.watches.begin("orders", reader, 3, confirms=True, may_be_ahead=True)
    assert reader.revisions == [3], "a bookmark: it is being watched"

    for version in ("2", "3", "4"):
        world.apply(register("orders", 1, version))

    assert reader.revisions == [3, 4]
    world.watches.bookmark()
    assert watcher.sent == 4


async def test_a_watch_that_is_ahead_is_not_taken_back_by_bookmarks_or_for_being_slow() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 1))
    watcher = world.watches.begin("orders", reader, 3, confirms=True, may_be_ahead=True)

    world.watches.bookmark()
    reader.is_slow = True
    world.apply(register("orders", 1, "2"))
    reader.is_slow = False
    world.watches.catch_up(watcher)
    assert watcher.sent == 3

    for version in ("3", "4"):
        world.apply(register("orders", 1, version))
    assert reader.revisions == [3, 3, 4]


@given(st.lists(st.sampled_from(["change", "step", "step", "watch", "bookmark"]), max_size=60))
def test_rounds_that_are_split_deliver_every_change_once_and_in_order(actions: list[str]) -> None:
    world, rounds, readers = World(), list[Iterator[None]](), list[Reader]()
    world.watches = Watches(world.catalog, rounds.append)

    def step() -> None:
        for _ in (steps := rounds.pop(0)):
            rounds.append(steps)
            break

    for number, action in enumerate(["watch", "watch", *actions]):
        if action == "change":
            world.apply(Register(Instance("a", f"i{number}", "127.0.0.1", 80)))
        elif action == "watch":
            readers.append(Reader())
            world.watches.begin("a", readers[-1], 0, confirms=False)
        elif action == "bookmark":
            world.watches.bookmark()
        elif rounds:
            step()
        for reader in readers:  # Each revision adds one instance.
            assert len(reader.view) == reader.revisions[-1]
    while rounds:
        step()

    for reader in readers:
        assert reader.view == world.state("a")
        assert reader.revisions == sorted(reader.revisions)


def changed_often(world: World, count: int, changes: int) -> int:
    """Register ``count`` instances and change some. Return the revision before the changes."""
    world.apply(*(register("orders", n) for n in range(count)))
    before = world.catalog.revision
    for first in range(0, changes, 100):
        world.apply(*(register("orders", n % count, f"v{n}") for n in range(first, first + 100)))
    return before


@pytest.mark.parametrize("service", ["orders", ALL])
def test_long_history_is_sent_in_steps(service: str) -> None:
    world, reader, rounds = World(), Reader(), list[Iterator[None]]()
    world.watches = Watches(world.catalog, rounds.append)
    since = changed_often(world, 6_000, 6_000)

    world.watches.begin(service, reader, since, confirms=True)
    assert 0 < len(reader.view) < 3_000
    world.apply(register("orders", 0, "meanwhile"))
    while rounds:
        at_once(rounds.pop())

    assert reader.view == world.state(service)
    assert reader.revisions == sorted(set(reader.revisions))
    assert reader.revisions[-1] == world.catalog.revision


def test_long_history_of_a_small_service_is_replaced_by_a_snapshot() -> None:
    world, reader = World(), Reader()
    world.apply(register("orders", 10))
    since = changed_often(world, 10, 6_000)

    world.watches.begin("orders", reader, since, confirms=True)

    assert reader.view == world.state("orders")
    assert reader.notifications == 1


@pytest.mark.parametrize("way", ["at once", "slow", "restored"])
def test_rule_change_reaches_only_the_watchers_of_its_service(way: str) -> None:
    world, readers = World(), {name: Reader() for name in ("orders", "pay", ALL)}
    world.apply(register("orders", 1), register("pay", 1))
    watchers = [world.watches.begin(*each, 0, confirms=False) for each in readers.items()]
    command = SetRouting("orders", RoutingRule({"1": 100.0}))

    if way == "restored":
        catalog = load(dump(world.catalog))
        apply_entry(catalog, 2, LogBatch(2, [[command]]))
        world.watches.replace(load(dump(catalog)))
    else:
        for reader in readers.values():
            reader.is_slow = way == "slow"
        world.apply(command)
        for watcher, reader in zip(watchers, readers.values(), strict=True):
            reader.is_slow = False
            world.watches.catch_up(watcher)

    assert [reader.rerouted for reader in readers.values()] == [["orders"], [], ["orders"]]
