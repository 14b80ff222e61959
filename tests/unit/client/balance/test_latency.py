"""Tests for the latency estimates of endpoints."""

from math import exp

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.client.balance.records import record
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.latency import PENALTY, SLOWEST, TAU_NS, USUAL_STEP, Latency

MS = 1_000_000
SECOND = 1_000 * MS


class Clock:
    def __init__(self) -> None:
        self.now_ns = 77

    def __call__(self) -> int:
        return self.now_ns


class LatencyHarness:
    """A ``Latency`` with its endpoints and a fake clock."""

    def __init__(self, n: int) -> None:
        self.clock = Clock()
        self.latency = Latency(self.clock)
        self.endpoints = tuple(TrackedEndpoint(record(f"i{i:05}")) for i in range(n))
        self.latency.replace(self.endpoints)

    def after(self, ns: int) -> LatencyHarness:
        self.clock.now_ns += ns
        return self

    def observe(self, index: int, elapsed_ns: int, *, ok: bool | None = True) -> None:
        self.latency.observe(self.endpoints[index], elapsed_ns, ok)

    def ratio(self, one: int, other: int) -> float:
        """Return the ratio of the current costs of two endpoints."""
        return self.endpoints[one].cost / self.endpoints[other].cost


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, SECOND), st.integers(1, 10 * SECOND)), min_size=1))
def test_forward_decay_equals_decay_on_reading(samples: list[tuple[int, int]]) -> None:
    harness = LatencyHarness(2)
    for _ in range(10):
        harness.observe(0, 40 * MS)
    average, usual = 1.0, 40.0 * MS

    for pause_ns, elapsed_ns in samples:
        harness.after(pause_ns).observe(0, elapsed_ns)
        ratio = min(elapsed_ns / usual, SLOWEST)
        usual += (ratio * usual - usual) * USUAL_STEP
        weight = 1 - exp(-pause_ns / TAU_NS)
        average += (ratio - average) * weight

        harness.observe(1, 1, ok=False)  # A first call sets the cost to the pool's average.
        assert harness.ratio(0, 1) == pytest.approx(average, rel=1e-6)
        harness.latency.replace(harness.endpoints[:1])
        harness.latency.replace(harness.endpoints)


def test_first_response_does_not_affect_cost() -> None:
    harness = LatencyHarness(2)
    harness.observe(0, 20 * MS)

    harness.after(SECOND).observe(1, 1_500 * MS)
    harness.observe(0, 20 * MS)

    assert harness.ratio(1, 0) == pytest.approx(1, rel=0.1)


def test_pool_wide_slowdown_penalizes_no_instance() -> None:
    harness = LatencyHarness(2)
    for elapsed_ms in (20, 1_000, 20):
        for _ in range(100):
            harness.after(20 * MS).observe(0, elapsed_ms * MS)
            if elapsed_ms > 20:
                harness.after(20 * MS).observe(1, elapsed_ms * MS)

    assert 0.5 < harness.ratio(1, 0) < 2


def test_single_failure_costs_as_much_as_slow_response() -> None:
    harness = LatencyHarness(3)
    for index in range(3):
        harness.observe(index, 40 * MS)

    harness.after(SECOND).observe(0, 40_000 * MS)
    harness.observe(1, MS, ok=False)
    harness.observe(2, 40 * MS)

    assert harness.ratio(0, 1) == 1
    assert 1 < harness.ratio(1, 2) < 2


def test_penalty_lasts_until_the_next_response() -> None:
    harness = LatencyHarness(2)
    for index in (0, 1, 0, 1):
        harness.after(10 * MS).observe(index, 40 * MS)

    harness.latency.penalize(harness.endpoints[0])
    assert harness.ratio(0, 1) == pytest.approx(PENALTY, rel=0.05)

    harness.after(50 * MS).observe(0, 40 * MS)
    assert harness.ratio(0, 1) == pytest.approx(1, rel=0.05)


@pytest.mark.slow
def test_isolated_failures_barely_raise_cost() -> None:
    harness = LatencyHarness(2)
    for call in range(10_000):
        harness.after(10 * MS).observe(0, 40 * MS, ok=call % 100 != 99)
        harness.observe(1, 40 * MS)

        assert harness.ratio(0, 1) < 1.2


def test_concurrent_failures_count_as_one() -> None:
    harness = LatencyHarness(2)
    for index in (0, 1):
        harness.observe(index, 40 * MS)

    harness.after(SECOND)
    for _ in range(10):
        harness.after(MS).observe(0, 900 * MS, ok=False)

    assert harness.ratio(0, 1) < 3
    assert not harness.endpoints[0].seems_down


def test_only_long_abandoned_calls_count_as_failures() -> None:
    harness = LatencyHarness(2)
    for index in (0, 1, 0, 1):
        harness.after(10 * MS).observe(index, 40 * MS)

    for _ in range(100):
        harness.after(20 * MS).observe(0, 20 * MS, ok=None)
        harness.observe(0, 40 * MS)
        harness.observe(1, 40 * MS)
    assert harness.ratio(0, 1) == pytest.approx(1, rel=0.05)

    for _ in range(2):
        harness.after(200 * MS).observe(0, 200 * MS, ok=None)
    assert harness.endpoints[0].seems_down


def test_estimate_does_not_decay_without_samples() -> None:
    harness = LatencyHarness(2)
    for _ in range(60):
        harness.after(SECOND).observe(1, 40 * MS)
        harness.latency.observe_unmeasured(harness.endpoints[0])

    assert harness.ratio(0, 1) == pytest.approx(1)
    assert harness.latency.usual_ns == 40 * MS


def test_new_instance_starts_with_average_cost() -> None:
    harness = LatencyHarness(2)
    for index in (0, 1, 0, 1):
        harness.after(10 * MS).observe(index, 40 * MS)

    newcomer = TrackedEndpoint(record("new"))
    harness.latency.replace((*harness.endpoints, newcomer))

    assert newcomer.cost == pytest.approx(harness.endpoints[0].cost, rel=0.05)


def test_zero_latency_keeps_cost_positive() -> None:
    harness = LatencyHarness(1)

    for _ in range(1_000):
        harness.after(MS).observe(0, 0)

    assert harness.endpoints[0].cost > 0


def test_returning_instance_starts_with_average_cost() -> None:
    harness = LatencyHarness(3)
    harness.latency.replace(harness.endpoints[:2])
    for _ in range(600):
        harness.after(SECOND).observe(0, 100 * MS)
        harness.observe(1, 100 * MS)

    harness.latency.replace(harness.endpoints)

    assert harness.ratio(2, 0) == pytest.approx(1)


def test_idle_period_preserves_relative_costs() -> None:
    harness = LatencyHarness(2)
    for index in (0, 1, 0, 0):
        harness.after(SECOND).observe(index, MS, ok=index == 1)
    harness.latency.penalize(harness.endpoints[0])
    before = harness.ratio(0, 1)

    harness.after(12 * 3_600 * SECOND).observe(1, MS)

    assert before > PENALTY / 2
    assert harness.ratio(0, 1) > 0.7 * before


@pytest.mark.slow
@pytest.mark.parametrize("hours", [1, 5])
def test_costs_stay_finite_and_positive_for_hours(hours: int) -> None:
    harness = LatencyHarness(3)

    for _ in range(hours * 3_600):
        harness.after(SECOND).observe(0, 50 * MS)
        harness.observe(1, 50 * MS)

    assert harness.ratio(1, 0) == pytest.approx(1, rel=0.01)
    assert 0 < harness.endpoints[2].cost < harness.endpoints[0].cost < 1e200


def test_moving_the_decay_origin_preserves_cost_ratios() -> None:
    harness = LatencyHarness(3)
    for _ in range(2_999):
        harness.after(SECOND).observe(0, 50 * MS)
    harness.latency.penalize(harness.endpoints[1])
    before = harness.ratio(1, 0)

    harness.after(SECOND).observe(0, 50 * MS)
    harness.after(SECOND).observe(0, 50 * MS)

    assert before == pytest.approx(PENALTY, rel=0.01)
    assert harness.ratio(1, 0) == pytest.approx(PENALTY * exp(-0.2), rel=0.01)
