"""Tests for the linearizability checker that takes the order from the log indexes."""

from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simulator.checkers.models import ServicesModel
from simulator.checkers.operations import Operation
from simulator.checkers.witness import UNPLACED_MAX, check_witness
from tests.system.simulator.checkers.histories import op, random_history

A = ("a", "1", "passing")
B = ("b", "1", "passing")


def witness(*history: Operation) -> str:
    return check_witness(ServicesModel(), history).outcome


def test_empty_history_passes() -> None:
    assert witness() == "ok"


def test_read_of_the_state_at_its_index_passes() -> None:
    assert (
        witness(
            op("x", "register", "a", "1", at=(0, 10), index=1),
            op("y", "resolve", result=(A,), at=(5, 15), index=1),
            op("z", "resolve", result=(), at=(5, 15), index=0),
        )
        == "ok"
    )


def test_read_of_another_state_is_a_violation() -> None:
    verdict = check_witness(
        ServicesModel(),
        [
            op("x", "register", "a", "1", at=(0, 10), index=1),
            op("y", "resolve", result=(), at=(5, 15), index=1),
        ],
    )

    assert verdict.outcome == "violation"
    assert "resolve web" in verdict.why
    assert [each.client for each in verdict.culprits] == ["x", "y"]


def test_read_that_misses_a_completed_write_is_a_violation() -> None:
    assert (
        witness(
            op("x", "register", "a", "1", at=(0, 10), index=1),
            op("y", "resolve", result=(), at=(11, 15), index=0),
        )
        == "violation"
    )


def test_stale_read_may_miss_a_completed_write() -> None:
    assert (
        witness(
            op("x", "register", "a", "1", at=(0, 10), index=1),
            op("y", "resolve", result=(), at=(11, 15), index=0, stale=None),
        )
        == "ok"
    )


def test_stale_read_must_match_an_earlier_state() -> None:
    assert (
        witness(
            op("x", "register", "a", "1", at=(0, 10), index=1),
            op("y", "resolve", result=(B,), at=(11, 15), index=0, stale=None),
        )
        == "violation"
    )


def test_two_writes_at_one_position_are_a_violation() -> None:
    assert (
        witness(
            op("x", "register", "a", "1", at=(0, 10), index=1, place=0),
            op("y", "register", "b", "1", at=(0, 10), index=1, place=0),
        )
        == "violation"
    )


def test_completed_write_without_an_index_is_a_violation() -> None:
    assert witness(op("x", "register", "a", "1", index=None)) == "violation"


def test_unfinished_write_without_an_index_is_ignored() -> None:
    assert (
        witness(
            op("x", "register", "a", "1", at=(0, None), index=None),
            op("y", "resolve", result=(), at=(11, 15), index=0),
        )
        == "ok"
    )


def test_unfinished_write_with_an_index_is_applied() -> None:
    assert (
        witness(
            op("x", "register", "a", "1", at=(0, None), index=1),
            op("y", "resolve", result=(A,), at=(11, 15), index=1),
        )
        == "ok"
    )


def test_order_within_a_batch_is_inferred_from_the_results() -> None:
    batch = (
        op("x", "deregister", "a", at=(0, 10), index=1),
        op("y", "register", "a", "1", at=(1, 10), index=1),
        op("z", "register", "b", "1", at=(2, 10), index=1),
    )

    assert witness(*batch, op("r", "resolve", result=(B,), at=(11, 15), index=1)) == "ok"
    assert witness(*batch, op("r", "resolve", result=(A, B), at=(11, 15), index=1)) == "violation"


def test_batch_without_a_valid_order_is_a_violation() -> None:
    assert (
        witness(
            op("x", "deregister", "a", at=(0, 10), index=1),
            op("y", "health", "a", "critical", at=(1, 10), index=1),
        )
        == "violation"
    )


def test_too_many_unordered_writes_give_unknown() -> None:
    batch = [
        op(f"c{n}", "register", f"i{n}", "1", at=(0, 10), index=1) for n in range(UNPLACED_MAX + 1)
    ]

    assert check_witness(ServicesModel(), batch).outcome == "unknown"


@given(st.integers(0, 10**9), st.integers(1, 12), st.integers(1, 3))
@settings(max_examples=50)
def test_linearizable_history_passes(seed: int, clients: int, keys: int) -> None:
    history = random_history(seed, count=100, clients=clients, keys=keys)

    assert check_witness(ServicesModel(), history).is_ok


@given(st.integers(0, 10**9), st.data())
@settings(max_examples=50)
def test_any_altered_read_is_a_violation(seed: int, data: st.DataObject) -> None:
    history = random_history(seed, count=60, clients=5)
    reads = [n for n, each in enumerate(history) if each.kind == "resolve"]
    if not reads:
        return
    at = data.draw(st.sampled_from(reads))
    seen = history[at].result
    assert isinstance(seen, tuple)
    wrong = seen[1:] if seen else (A,)
    history[at] = msgspec.structs.replace(history[at], result=wrong)

    assert check_witness(ServicesModel(), history).outcome == "violation"


@pytest.mark.parametrize("seed", range(20))
def test_swapping_sequential_writes_is_a_violation(seed: int) -> None:
    history = random_history(seed, count=60, clients=1, reads=0)
    one, other = history[20], history[30]
    history[20] = msgspec.structs.replace(one, index=other.index)
    history[30] = msgspec.structs.replace(other, index=one.index)

    assert check_witness(ServicesModel(), history).outcome == "violation"


def test_checker_takes_one_model_step_per_operation() -> None:
    history = random_history(1, count=20_000, clients=30, keys=20, instances=10)
    model = Mock(wraps=ServicesModel(), initial=ServicesModel().initial)

    assert check_witness(model, history).is_ok
    assert model.step.call_count == len(history)
