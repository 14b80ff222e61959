from math import exp

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.balance.records import record
from waypost._balance import TrackedEndpoint
from waypost._balance.latency import PENALTY, SLOWEST, TAU_NS, USUAL_STEP, Latency

MS = 1_000_000
SECOND = 1_000 * MS


class Clock:
    def __init__(self) -> None:
        self.now_ns = 77

    def __call__(self) -> int:
        return self.now_ns


class Bench:
    """Some endpoints under one ``Latency``, and a clock to turn."""

    def __init__(self, n: int) -> None:
        self.clock = Clock()
        self.latency = Latency(self.clock)
        self.endpoints = tuple(TrackedEndpoint(record(f"i{i:05}")) for i in range(n))
        self.latency.replace(self.endpoints)

    def after(self, ns: int) -> "Bench":
        self.clock.now_ns += ns
        return self

    def observe(self, which: int, elapsed_ns: int, *, ok: bool | None = True) -> None:
        self.latency.observe(self.endpoints[which], elapsed_ns, ok)

    def ratio(self, one: int, other: int) -> float:
        """How many times as expensive one is as the other, now."""
        return self.endpoints[one].cost / self.endpoints[other].cost


@given(st.lists(st.tuples(st.integers(0, SECOND), st.integers(1, 10 * SECOND)), min_size=1))
def test_forward_decay_equals_decay_on_reading(samples: list[tuple[int, int]]) -> None:
    bench = Bench(2)
    for _ in range(10):
        bench.observe(0, 40 * MS)
    average, usual = 1.0, 40.0 * MS

    for pause_ns, elapsed_ns in samples:
        bench.after(pause_ns).observe(0, elapsed_ns)
        ratio = min(elapsed_ns / usual, SLOWEST)
        usual += (ratio * usual - usual) * USUAL_STEP
        weight = 1 - exp(-pause_ns / TAU_NS)
        average += (ratio - average) * weight

        bench.observe(1, 1, ok=False)  # its first: it is taken to be as usual now
        assert bench.ratio(0, 1) == pytest.approx(average, rel=1e-6)
        bench.latency.replace(bench.endpoints[:1])
        bench.latency.replace(bench.endpoints)


def test_the_first_answer_teaches_nothing_about_its_instance() -> None:
    bench = Bench(2)
    bench.observe(0, 20 * MS)

    bench.after(SECOND).observe(1, 1_500 * MS)
    bench.observe(0, 20 * MS)

    assert bench.ratio(1, 0) == pytest.approx(1, rel=0.1)


def test_pool_wide_slowdown_penalizes_no_instance() -> None:
    bench = Bench(2)
    for elapsed_ms in (20, 1_000, 20):
        for _ in range(100):
            bench.after(20 * MS).observe(0, elapsed_ms * MS)
            if elapsed_ms > 20:
                bench.after(20 * MS).observe(1, elapsed_ms * MS)

    assert 0.5 < bench.ratio(1, 0) < 2


def test_a_single_failure_weighs_no_more_than_a_slow_answer() -> None:
    bench = Bench(3)
    for which in range(3):
        bench.observe(which, 40 * MS)

    bench.after(SECOND).observe(0, 40_000 * MS)
    bench.observe(1, MS, ok=False)
    bench.observe(2, 40 * MS)

    assert bench.ratio(0, 1) == 1
    assert 1 < bench.ratio(1, 2) < 2


def test_penalty_lasts_until_the_next_response() -> None:
    bench = Bench(2)
    for which in (0, 1, 0, 1):
        bench.after(10 * MS).observe(which, 40 * MS)

    bench.latency.penalize(bench.endpoints[0])
    assert bench.ratio(0, 1) == pytest.approx(PENALTY, rel=0.05)

    bench.after(50 * MS).observe(0, 40 * MS)
    assert bench.ratio(0, 1) == pytest.approx(1, rel=0.05)


def test_failures_apart_from_each_other_never_count_at_once() -> None:
    bench = Bench(2)
    for call in range(10_000):
        bench.after(10 * MS).observe(0, 40 * MS, ok=call % 100 != 99)
        bench.observe(1, 40 * MS)

        assert bench.ratio(0, 1) < 1.2


def test_calls_that_were_open_at_the_same_time_fail_once() -> None:
    bench = Bench(2)
    for which in (0, 1):
        bench.observe(which, 40 * MS)

    bench.after(SECOND)
    for _ in range(10):
        bench.after(MS).observe(0, 900 * MS, ok=False)

    assert bench.ratio(0, 1) < 3
    assert not bench.endpoints[0].is_out


def test_a_call_that_is_given_up_early_says_nothing_and_late_it_is_a_failure() -> None:
    bench = Bench(2)
    for which in (0, 1, 0, 1):
        bench.after(10 * MS).observe(which, 40 * MS)

    for _ in range(100):
        bench.after(20 * MS).observe(0, 20 * MS, ok=None)
        bench.observe(0, 40 * MS)
        bench.observe(1, 40 * MS)
    assert bench.ratio(0, 1) == pytest.approx(1, rel=0.05)

    for _ in range(2):
        bench.after(200 * MS).observe(0, 200 * MS, ok=None)
    assert bench.endpoints[0].is_out


def test_estimate_does_not_decay_while_responses_are_not_samples() -> None:
    bench = Bench(2)
    for _ in range(60):
        bench.after(SECOND).observe(1, 40 * MS)
        bench.latency.hold(bench.endpoints[0])

    assert bench.ratio(0, 1) == pytest.approx(1)
    assert bench.latency.usual_ns == 40 * MS


def test_a_newcomer_is_taken_to_be_as_usual() -> None:
    bench = Bench(2)
    for which in (0, 1, 0, 1):
        bench.after(10 * MS).observe(which, 40 * MS)

    newcomer = TrackedEndpoint(record("new"))
    bench.latency.replace((*bench.endpoints, newcomer))

    assert newcomer.cost == pytest.approx(bench.endpoints[0].cost, rel=0.05)


def test_an_answer_faster_than_the_clock_can_tell_costs_something() -> None:
    bench = Bench(1)

    for _ in range(1_000):
        bench.after(MS).observe(0, 0)

    assert bench.endpoints[0].cost > 0


def test_instance_that_rejoins_the_pool_starts_with_a_neutral_cost() -> None:
    bench = Bench(3)
    bench.latency.replace(bench.endpoints[:2])
    for _ in range(600):
        bench.after(SECOND).observe(0, 100 * MS)
        bench.observe(1, 100 * MS)

    bench.latency.replace(bench.endpoints)

    assert bench.ratio(2, 0) == pytest.approx(1)


def test_a_night_without_calls_makes_nobody_faster() -> None:
    bench = Bench(2)
    for which in (0, 1, 0, 0):
        bench.after(SECOND).observe(which, MS, ok=which == 1)
    bench.latency.penalize(bench.endpoints[0])
    before = bench.ratio(0, 1)

    bench.after(12 * 3_600 * SECOND).observe(1, MS)

    assert before > PENALTY / 2
    assert bench.ratio(0, 1) > 0.7 * before


@pytest.mark.parametrize("hours", [1, 5])
def test_costs_stay_finite_and_positive_for_as_long_as_it_runs(hours: int) -> None:
    bench = Bench(3)

    for _ in range(hours * 3_600):
        bench.after(SECOND).observe(0, 50 * MS)
        bench.observe(1, 50 * MS)

    assert bench.ratio(1, 0) == pytest.approx(1, rel=0.01)
    assert 0 < bench.endpoints[2].cost < bench.endpoints[0].cost < 1e200


def test_moving_the_origin_changes_no_comparison() -> None:
    bench = Bench(3)
    for _ in range(2_999):
        bench.after(SECOND).observe(0, 50 * MS)
    bench.latency.penalize(bench.endpoints[1])
    before = bench.ratio(1, 0)

    bench.after(SECOND).observe(0, 50 * MS)
    bench.after(SECOND).observe(0, 50 * MS)

    assert before == pytest.approx(PENALTY, rel=0.01)
    assert bench.ratio(1, 0) == pytest.approx(PENALTY * exp(-0.2), rel=0.01)
