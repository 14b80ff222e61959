"""Tests for the adaptive election timeout."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._consensus.core.election_timeout import (
    PAUSE_FACTOR,
    PAUSE_MEMORY_TIMEOUTS,
    TIMEOUT_FACTOR_MAX,
    ElectionTimeout,
)

T = 150


def test_short_pause_keeps_the_base_timeout() -> None:
    timeout = ElectionTimeout(T)

    timeout.note_pause(1, 10)

    assert timeout.limit == T


def test_pause_extends_the_timeout_to_a_multiple_of_its_length() -> None:
    timeout = ElectionTimeout(T)

    timeout.note_pause(100, 1_000)

    assert timeout.limit == PAUSE_FACTOR * 100


def test_outage_does_not_extend_the_timeout() -> None:
    timeout = ElectionTimeout(T)

    timeout.note_pause(TIMEOUT_FACTOR_MAX * T + 1, 1_000)

    assert timeout.limit == T


def test_old_pauses_stop_extending_the_timeout() -> None:
    timeout = ElectionTimeout(T)
    timeout.note_pause(100, 1_000)

    for timestamp in range(1_000, 1_000 + 3 * PAUSE_MEMORY_TIMEOUTS * T, 30):
        timeout.note_pause(30, timestamp)

    assert timeout.limit == T


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 10 * T), st.integers(0, 20 * T))))
def test_timeout_stays_within_its_bounds(
    pauses: list[tuple[int, int]],
) -> None:
    timeout, now = ElectionTimeout(T), 0
    for pause, delay in pauses:
        now += delay
        timeout.note_pause(pause, now)

        assert T <= timeout.limit <= TIMEOUT_FACTOR_MAX * T
        if pause <= TIMEOUT_FACTOR_MAX * T:
            assert timeout.limit >= min(PAUSE_FACTOR * pause, TIMEOUT_FACTOR_MAX * T)
