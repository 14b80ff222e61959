"""Tests for the linearizability checker that searches for an order (Wing, Gong and Lowe)."""

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simulator.checkers.models import Cell, Counter, ServicesModel
from simulator.checkers.operations import Operation
from simulator.checkers.wgl import check_linearizable
from tests.system.simulator.checkers.histories import has_an_order, op, random_history

A = ("a", "1", "passing")


def services(*history: Operation) -> str:
    return check_linearizable(ServicesModel(), history).outcome


def test_empty_history_passes() -> None:
    assert services() == "ok"


def test_read_may_see_a_pending_write() -> None:
    assert (
        services(
            op("x", "register", "a", "1", at=(0, 100)),
            op("y", "resolve", result=(A,), at=(10, 20)),
        )
        == "ok"
    )


def test_later_read_must_see_an_observed_write() -> None:
    verdict = check_linearizable(
        ServicesModel(),
        [
            op("x", "register", "a", "1", at=(0, 100)),
            op("y", "resolve", result=(A,), at=(10, 20)),
            op("z", "resolve", result=(), at=(30, 40)),
        ],
    )

    assert verdict.outcome == "violation"
    assert verdict.culprits[0].client == "z"
    assert "resolve web" in verdict.why


def test_unfinished_write_may_apply_late_or_never() -> None:
    lost = op("x", "register", "a", "1", at=(0, None))

    assert services(lost, op("y", "resolve", result=(), at=(10, 20))) == "ok"
    late = op("y", "resolve", result=(A,), at=(30, 40))
    assert services(lost, op("y", "resolve", result=(), at=(10, 20)), late) == "ok"


def test_unfinished_write_cannot_be_undone() -> None:
    assert (
        services(
            op("x", "register", "a", "1", at=(0, None)),
            op("y", "resolve", result=(A,), at=(10, 20)),
            op("y", "resolve", result=(), at=(30, 40)),
        )
        == "violation"
    )


def test_write_applied_twice_is_a_violation() -> None:
    assert (
        check_linearizable(
            Counter(),
            [
                op("x", "add", "1", result=1, at=(0, 10)),
                op("x", "add", "1", result=3, at=(20, 30)),
            ],
        ).outcome
        == "violation"
    )


def test_services_are_independent() -> None:
    assert (
        services(
            op("x", "register", "a", "1", at=(0, 10)),
            op("y", "resolve", result=(), at=(20, 30), key="db"),
        )
        == "ok"
    )


def test_stale_reads_are_ignored() -> None:
    assert (
        services(
            op("x", "register", "a", "1", at=(0, 10)),
            op("y", "resolve", result=(), at=(20, 30), stale=None),
        )
        == "ok"
    )


def test_exceeding_the_step_limit_gives_unknown() -> None:
    history = random_history(3, count=50, clients=5)

    verdict = check_linearizable(ServicesModel(), history, steps_max=10)

    assert verdict.outcome == "unknown"
    assert verdict.steps == 10


@given(st.integers(0, 10**9))
@settings(max_examples=60)
def test_linearizable_history_passes(seed: int) -> None:
    history = random_history(seed, count=120, clients=5, keys=2)

    assert services(*history) == "ok"


@given(st.integers(0, 10**9))
@settings(max_examples=30)
def test_history_with_unfinished_operations_passes(seed: int) -> None:
    rng = random.Random(seed)
    history = [
        msgspec.structs.replace(each, back=None, result=None) if rng.random() < 0.05 else each
        for each in random_history(seed, count=60, clients=4)
    ]

    assert services(*history) == "ok"


@given(st.integers(0, 10**9), st.data())
@settings(max_examples=40)
def test_read_of_an_unwritten_value_is_a_violation(seed: int, data: st.DataObject) -> None:
    history = random_history(seed, count=60, clients=4)
    reads = [n for n, each in enumerate(history) if each.kind == "resolve"]
    if not reads:
        return
    at = data.draw(st.sampled_from(reads))
    history[at] = msgspec.structs.replace(history[at], result=(("z", "never", "passing"),))

    assert services(*history) == "violation"


def cell_histories() -> st.SearchStrategy[list[Operation]]:
    """Generate short histories, valid or not, on one cell with two values."""
    value = st.sampled_from("ab")
    times = st.tuples(st.integers(0, 12), st.integers(0, 8))

    def operation(raw: tuple[str, str, str, bool, tuple[int, int], bool]) -> Operation:
        kind, one, other, fits, (call, length), lost = raw
        back = None if lost else call + length
        match kind:
            case "read":
                return op("c", "read", result=one, at=(call, back))
            case "write":
                return op("c", "write", one, at=(call, back), result=None if lost else "ok")
            case _:
                return op("c", "cas", one, other, result="ok" if fits else "no", at=(call, back))

    raw = st.tuples(
        st.sampled_from(("read", "write", "cas")),
        value,
        value,
        st.booleans(),
        times,
        st.integers(0, 5).map(lambda n: n == 0),
    )
    return st.lists(raw.map(operation), max_size=6)


@given(cell_histories())
@settings(max_examples=150)
def test_verdict_matches_brute_force(history: list[Operation]) -> None:
    history = [each for each in history if each.back is not None or each.kind != "read"]

    is_ok = check_linearizable(Cell(), history).is_ok

    assert is_ok == has_an_order(Cell(), history)  # type: ignore[arg-type]


@pytest.mark.parametrize("seed", range(3))
def test_long_history_stays_within_the_step_limit(seed: int) -> None:
    verdict = check_linearizable(ServicesModel(), random_history(seed, count=1_000, clients=5))

    assert verdict.is_ok
    assert verdict.steps < 100_000
