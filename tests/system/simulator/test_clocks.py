"""Tests for the simulated machine clock, which drifts, jumps and stops."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from simulator.clocks import MachineClock
from waypost._consensus.core.contract import FOREVER

Action = tuple[str, int, int]
actions = st.lists(
    st.tuples(
        st.sampled_from(["jump", "stop", "go", "read"]),
        st.integers(0, 10**9),
        st.integers(0, 10**9),
    ),
    max_size=12,
)


@given(offset=st.integers(0, 10**12), drift=st.integers(-50_000, 50_000), actions=actions)
def test_clock_is_monotonic(offset: int, drift: int, actions: list[Action]) -> None:
    clock = MachineClock(offset, drift)
    now, previous = 0, clock.read(0)
    for action, ahead, by in actions:
        now += ahead
        match action:
            case "jump":
                clock.jump(now, by)
            case "stop":
                clock.stop(now)
            case "go":
                clock.resume(now)
            case _:
                pass
        assert clock.read(now) >= previous
        previous = clock.read(now)


@given(
    offset=st.integers(0, 10**12),
    drift=st.integers(-50_000, 50_000),
    actions=actions,
    local=st.integers(0, 10**10),
)
def test_when_returns_the_earliest_time_with_a_reading(
    offset: int, drift: int, actions: list[Action], local: int
) -> None:
    clock = MachineClock(offset, drift)
    now = 0
    for action, ahead, by in actions:
        now += ahead
        if action == "jump":
            clock.jump(now, by)
    wanted = clock.read(now) + local
    when = clock.when(wanted)
    assert clock.read(when) >= wanted
    assert when <= now or clock.read(when - 1) < wanted


def test_stopped_clock_does_not_advance() -> None:
    clock = MachineClock(5, 0)
    clock.stop(10)
    assert clock.read(1_000) == 15
    assert clock.when(16) == FOREVER
    clock.resume(1_000)
    assert clock.read(1_001) == 16


def test_backward_jump_is_rejected() -> None:
    with pytest.raises(AssertionError, match="never goes back"):
        MachineClock(0, 0).jump(1, -1)
