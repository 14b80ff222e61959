"""Tests for the weights that the registry computes from load reports."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.balancing import simulation
from benchmarks.balancing.__main__ import SETTINGS, SHEDDING, p99_ms, rejected_percent
from waypost._client.balance.load_weights import LIGHTEST, LoadWeights
from waypost.model import LoadReport

pytestmark = pytest.mark.slow


def with_two_healthy_peers(*reports: LoadReport) -> LoadWeights:
    weights = LoadWeights()
    for report in (
        LoadReport("s", "a", 10, 0, 0.5, 2),
        LoadReport("s", "b", 10, 0, 0.5, 2),
        *reports,
    ):
        weights.add(report)
    return weights


@pytest.mark.parametrize("numbers", [(10, 0, 1.5, 2), (0, 10, 0.0, 0), (0, 0, 0.0, 30)])
def test_slow_failing_or_busy_instance_loses_weight_temporarily(
    numbers: tuple[int, ...],
) -> None:
    weights = with_two_healthy_peers(LoadReport("s", "c", *numbers))

    assert weights.take() == {"c": pytest.approx(0, abs=0.1)}
    assert [weights.take() for _ in range(200)][-1] == {}
    assert not len(weights)


def test_open_requests_are_summed_once_per_worker() -> None:
    assert with_two_healthy_peers(*(LoadReport("s", "c", open=2, process=n) for n in (1, 2))).take()
    assert not with_two_healthy_peers(*[LoadReport("s", "c", open=2)] * 2).take()


def test_failures_on_all_instances_reduce_no_weight() -> None:
    weights = LoadWeights()
    for name, failed in zip("abc", (2, 3, 4), strict=True):
        weights.add(LoadReport("s", name, 10, failed, 0.5, 2))

    assert not weights.take()


COUNTS, NUMBERS = st.integers(0, 10**9), st.floats(0, 1e9)


@given(
    st.lists(
        st.builds(
            LoadReport, st.just("s"), st.sampled_from("abc"), COUNTS, COUNTS, NUMBERS, NUMBERS
        )
    )
)
def test_reduced_weights_stay_between_minimum_and_one(
    reports: list[LoadReport],
) -> None:
    weights = LoadWeights()
    for report in reports:
        weights.add(report)
        assert all(LIGHTEST <= weight < 1 for weight in weights.take().values())


def test_p99_on_unequal_servers_beats_least_request_fivefold(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    setting = "20 unequal, load 0.7"
    monkeypatch.setitem(SETTINGS, setting, SETTINGS[setting]._replace(measured_s=5))

    assert p99_ms(setting, "ours", 0) < 0.2 * p99_ms(setting, "least request", 0)


@pytest.mark.parametrize(("setting", "percent"), [("one is full", 1), ("queues of 4, unequal", 6)])
def test_few_calls_are_rejected_by_shedding_servers(
    monkeypatch: pytest.MonkeyPatch, setting: str, percent: float
) -> None:
    monkeypatch.setattr(simulation, "WARM_UP_S", 3.0)
    monkeypatch.setitem(SHEDDING, setting, SHEDDING[setting]._replace(measured_s=5))

    assert rejected_percent(setting, "ours", 0) < percent


def test_heavy_instance_may_have_more_open_requests() -> None:
    weights = with_two_healthy_peers()
    weights.add(LoadReport("s", "c", 40, 0, 2.0, 8), weight=4)

    assert not weights.take()
