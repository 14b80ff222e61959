"""Tests for waking the blocking queries that wait for keys, lock sessions and events."""

from typing import SupportsIndex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._server.catalog.state import Touched
from waypost._server.registry.reads.key_waits import KeyWaits


class WakeCounter:
    def __init__(self) -> None:
        self.times = 0

    def __call__(self) -> None:
        self.times += 1


def touched(*keys: str, holders: bool = False, events: bool = False) -> Touched:
    return Touched(dict.fromkeys(keys), holders, events)


def test_change_wakes_only_matching_waiters() -> None:
    waits = KeyWaits()
    key, other, prefix, longer, every, holders, events = (WakeCounter() for _ in range(7))
    waits.on_key("a/b", key)
    waits.on_key("a", other)
    waits.on_prefix("a/", prefix)
    waits.on_prefix("a/b/c", longer)
    waits.on_prefix("", every)
    waits.on_lock_sessions(holders)
    waits.on_events(events)

    waits.publish(touched("a/b"))
    waits.publish(touched("z"))
    waits.publish(touched(holders=True))
    waits.publish(touched(events=True))

    woken = (key, other, prefix, longer, every, holders, events)
    assert [each.times for each in woken] == [1, 0, 1, 0, 2, 1, 1]


def test_entry_with_many_keys_wakes_a_waiter_once() -> None:
    waits = KeyWaits()
    prefix = WakeCounter()
    waits.on_prefix("a/", prefix)

    waits.publish(touched(*(f"a/{number}" for number in range(100))))

    assert prefix.times == 1


def test_removed_waiter_is_not_woken_and_leaves_no_state() -> None:
    waits = KeyWaits()
    one, two = WakeCounter(), WakeCounter()
    removals = [waits.on_prefix("a/", one), waits.on_prefix("a/", two), waits.on_key("a/b", one)]
    removals += [waits.on_lock_sessions(one), waits.on_events(one)]

    removals[0]()
    removals[0]()  # Removal is idempotent.
    waits.publish(touched("a/x"))
    assert (one.times, two.times) == (0, 1)
    for remove in removals:
        remove()
    waits.publish(touched("a/b", holders=True, events=True))

    assert (one.times, two.times) == (0, 1)
    left = (waits._by_key, waits._by_prefix, waits._by_topic, waits._lengths)
    assert left == ({}, {}, {}, {})


def test_waiter_can_remove_itself_when_woken() -> None:
    waits = KeyWaits()
    other = WakeCounter()

    def leave() -> None:
        remove()

    remove = waits.on_key("a", leave)
    waits.on_key("a", other)

    waits.publish(touched("a"))
    waits.wake_all()

    assert other.times == 2


def test_wake_all_wakes_every_kind_of_waiter() -> None:
    waits = KeyWaits()
    key, prefix, holders = WakeCounter(), WakeCounter(), WakeCounter()
    waits.on_key("a", key)
    waits.on_prefix("b", prefix)
    waits.on_lock_sessions(holders)

    waits.wake_all()

    assert (key.times, prefix.times, holders.times) == (1, 1, 1)


@pytest.mark.slow
@given(st.sets(st.text("ab", max_size=3)), st.sets(st.text("ab", max_size=4)))
def test_change_wakes_exactly_the_prefixes_of_its_keys(prefixes: set[str], keys: set[str]) -> None:
    waits, woken = KeyWaits(), {prefix: WakeCounter() for prefix in prefixes}
    for prefix, wake in woken.items():
        waits.on_prefix(prefix, wake)

    waits.publish(touched(*keys))

    for prefix, wake in woken.items():
        assert wake.times == any(key.startswith(prefix) for key in keys)


def test_lookups_do_not_grow_with_keys_times_prefix_lengths() -> None:
    slices: list[object] = []

    class Key(str):
        __slots__ = ()

        def __getitem__(self, index: SupportsIndex | slice) -> str:
            slices.append(index)
            return super().__getitem__(index)

    waits = KeyWaits()
    for length in range(50):
        waits.on_prefix("a" * length, WakeCounter())

    waits.publish(touched(*(Key(f"{number:050}") for number in range(50))))

    assert len(slices) <= 100
