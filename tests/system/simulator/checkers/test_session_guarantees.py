"""Tests for the checkers of monotonic reads, bounded staleness and exactly-once writes."""

from hypothesis import given, settings
from hypothesis import strategies as st

from simulator.checkers.session_guarantees import check_monotonic, check_once, check_staleness
from tests.system.simulator.checkers.histories import op, random_history


def read(client: str, index: int, call: int, back: int, stale: int | None = None):
    return op(client, "resolve", result=(), at=(call, back), index=index, stale=stale)


def test_monotonic_reads_pass() -> None:
    assert check_monotonic([read("x", 1, 0, 10), read("x", 1, 20, 30), read("x", 5, 40, 50)]).is_ok


def test_read_of_an_older_index_is_a_violation() -> None:
    verdict = check_monotonic([read("x", 5, 0, 10), read("x", 4, 20, 30)])

    assert verdict.outcome == "violation"
    assert "went back" in verdict.why


def test_client_must_read_its_own_writes() -> None:
    write = op("x", "register", "a", "1", at=(0, 10), index=3)

    assert check_monotonic([write, read("x", 2, 11, 20)]).outcome == "violation"
    assert check_monotonic([write, read("y", 2, 11, 20)]).is_ok


def test_concurrent_reads_are_unordered() -> None:
    assert check_monotonic([read("x", 5, 0, 20), read("x", 4, 10, 30)]).is_ok


def test_read_within_its_staleness_bound_passes() -> None:
    write = op("x", "register", "a", "1", at=(0, 100), index=3)
    old = read("y", 2, 150, 160, stale=50)

    assert check_staleness([write], [old]).is_ok


def test_read_beyond_its_staleness_bound_is_a_violation() -> None:
    write = op("x", "register", "a", "1", at=(0, 100), index=3)
    old = read("y", 2, 151, 160, stale=50)

    verdict = check_staleness([write], [old])

    assert verdict.outcome == "violation"
    assert "too old" in verdict.why
    assert check_staleness([write], [old], slack=1).is_ok


def test_read_without_a_bound_may_be_arbitrarily_old() -> None:
    write = op("x", "register", "a", "1", at=(0, 100), index=3)

    assert check_staleness([write], [read("y", 0, 10**9, 10**9 + 1, stale=None)]).is_ok


def test_read_without_an_index_is_a_violation() -> None:
    assert check_staleness([], [op("x", "resolve", result=())]).outcome == "violation"


@given(st.integers(0, 10**9))
@settings(max_examples=30)
def test_linearizable_history_passes(seed: int) -> None:
    history = random_history(seed, count=100, clients=4, keys=2)

    assert check_monotonic(history).is_ok
    assert check_staleness(history, [each for each in history if each.kind == "resolve"]).is_ok


def test_repeated_response_with_the_same_index_passes() -> None:
    assert check_once([("x", 1, 10), ("x", 2, 10), ("y", 1, 11), ("x", 1, 10)]).is_ok


def test_request_applied_twice_is_a_violation() -> None:
    verdict = check_once([("x", 1, 10), ("x", 1, 12)])

    assert verdict.outcome == "violation"
    assert "10 and 12" in verdict.why
