"""Tests for the adaptive election timeout."""

from hypothesis import given
from hypothesis import strategies as st

from waypost._consensus.core.election_timeout import (
    LONGEST,
    PAUSE_FACTOR,
    SAMPLES_MAX,
    ElectionTimeout,
)

T = 150


def test_nothing_is_borne_for_less_than_t() -> None:
    timeout = ElectionTimeout(T)

    timeout.note_pause(1, 10)

    assert timeout.limit == T


def test_a_silence_that_ended_is_borne_three_times_as_long() -> None:
    timeout = ElectionTimeout(T)

    timeout.note_pause(100, 1_000)

    assert timeout.limit == PAUSE_FACTOR * 100


def test_an_outage_teaches_nothing() -> None:
    timeout = ElectionTimeout(T)

    timeout.note_pause(LONGEST * T + 1, 1_000)

    assert timeout.limit == T


def test_old_pauses_stop_extending_the_timeout() -> None:
    timeout = ElectionTimeout(T)
    timeout.note_pause(100, 1_000)

    for timestamp in range(1_000, 1_000 + 3 * SAMPLES_MAX * T, 30):
        timeout.note_pause(30, timestamp)

    assert timeout.limit == T


@given(st.lists(st.tuples(st.integers(0, 10 * T), st.integers(0, 20 * T))))
def test_it_stays_between_t_and_the_longest_whatever_is_borne(
    received: list[tuple[int, int]],
) -> None:
    timeout, now = ElectionTimeout(T), 0
    for silence, later in received:
        now += later
        timeout.note_pause(silence, now)

        assert T <= timeout.limit <= LONGEST * T
        if silence <= LONGEST * T:
            assert timeout.limit >= min(PAUSE_FACTOR * silence, LONGEST * T)
