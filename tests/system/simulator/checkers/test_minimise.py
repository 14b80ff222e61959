"""Tests for shrinking a failing history."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from simulator.checkers.minimise import ddmin, minimise, until
from simulator.checkers.models import ServicesModel
from simulator.checkers.operations import Operation
from simulator.checkers.wgl import check_linearizable
from tests.system.simulator.checkers.histories import random_history


@given(st.lists(st.integers(0, 9), max_size=30), st.sets(st.integers(0, 9), min_size=1, max_size=3))
def test_ddmin_result_fails_and_is_minimal(items: list[int], wanted: set[int]) -> None:
    def fails(candidate: list[int]) -> bool:
        return wanted <= set(candidate)

    if not fails(items):
        return
    retained = ddmin(items, fails)

    assert fails(retained)
    assert not any(fails(retained[:n] + retained[n + 1 :]) for n in range(len(retained)))


def test_ddmin_stops_at_its_attempt_limit() -> None:
    attempts: list[int] = []

    ddmin(
        list(range(100)),
        lambda candidate: bool(attempts.append(len(candidate))) or 50 in candidate,
        attempts=5,
    )

    assert len(attempts) == 5


def test_unconditional_failure_shrinks_to_an_empty_list() -> None:
    assert ddmin([1, 2, 3], lambda _: True) == []


def invalid_history(seed: int) -> list[Operation]:
    """Return a long history in which one read returns an instance that was never registered."""
    history = random_history(seed, count=200, clients=3, instances=4)
    reads = [n for n, each in enumerate(history) if each.kind == "resolve"]
    at = reads[len(reads) // 2]
    wrong = (("i1", "long-gone", "passing"),)
    history[at] = msgspec.structs.replace(history[at], result=wrong)
    return history


def fails(history: list[Operation]) -> bool:
    return check_linearizable(ServicesModel(), history).outcome == "violation"


@pytest.mark.parametrize("seed", range(5))
def test_history_shrinks_to_one_read_and_one_instance(
    seed: int,
) -> None:
    small = minimise(invalid_history(seed), fails)

    assert fails(small)
    assert sum(each.kind == "resolve" for each in small) == 1
    assert len({each.args[0] for each in small if each.kind != "resolve"}) <= 1
    assert len(small) < 70


@pytest.mark.parametrize("seed", range(10))
def test_shrinking_never_makes_a_valid_history_fail(seed: int) -> None:
    history = random_history(seed, count=80, clients=4, instances=4)
    with pytest.raises(AssertionError, match="does not fail"):
        minimise(history, fails)
    assert not any(fails(until(history, timestamp)) for timestamp in range(0, 500, 50))
    # Pretend that every third candidate fails, and check that all candidates are valid.
    tried: list[list[Operation]] = []
    minimise(history, lambda candidate: bool(tried.append(list(candidate))) or len(tried) % 3 == 1)
    assert not any(fails(candidate) for candidate in tried)
