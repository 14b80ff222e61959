"""Test which differences between two versions cause a rollback, in simulations."""

from dataclasses import replace

import pytest

from tests.unit.server.features.rollouts.samples import (
    FAILING,
    FAST,
    HOOKED,
    SHORT,
    SILENT,
    SLOW,
    fixed,
    quick,
)
from tests.unit.server.features.rollouts.simulation import NEW, OLD, Consumer, Run, Version
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficSource, bucket_of
from waypost._base.protocol.routing.rollout_plan import RolloutPlan


def run_with(*consumers: Consumer) -> Run:
    return Run(Version(), consumers=consumers, plan=SHORT)


@pytest.mark.slow
@pytest.mark.parametrize("count", [10, pytest.param(500, marks=pytest.mark.prove)])
@pytest.mark.parametrize(
    ("new", "source"),
    [
        *((new, source) for new in (FAILING, SLOW) for source in ("provider", "log", "envoy")),
        (FAILING, "grpc"),
    ],
)
def test_each_source_rolls_back_within_60_s(
    new: Version, source: TrafficSource, count: int
) -> None:
    if source == "provider":
        runs = [Run(replace(new, has_hook=True), HOOKED, SILENT, seed=n) for n in range(count)]
    else:
        runs = [Run(new, consumers=[Consumer(source=source)], seed=n) for n in range(count)]

    whys = [run.rollout.why for run in runs if run.until(60).rollout.state == "rolled_back"]

    assert len(whys) >= 0.98 * count
    assert all(f"Reported by: {source}." in why for why in whys)


@pytest.mark.slow
def test_fault_is_found_after_a_long_good_period() -> None:
    plan = RolloutPlan(steps=(10, 100), hold_ms=3_600_000)
    run = Run(consumers=[Consumer(calls_per_s=50)], plan=plan).until(1_000)

    run.new = FAILING

    assert run.until(1_040).rollout.state == "rolled_back"


@pytest.mark.parametrize(
    ("new", "old", "words"),
    [
        (quick(8, overdue=2), quick(990), "hangs more often"),
        (quick(0, overdue=10), quick(990), "hangs more often"),
        (quick(10, http_400=10), quick(990, http_400=99), "more client errors"),
        (quick(100, UNIMPLEMENTED=4), quick(1_000), "lost a route"),
        (quick(80, overdue=20), quick(800, overdue=200), "passed"),
        (quick(100, http_404=50), quick(1_000, http_404=500), "passed"),
        (quick(100, http_400=4), quick(1_000), "passed"),
        (quick(100, http_404=20), Counts(1_000, 200, {FAST: 800}), "passed"),
    ],
)
def test_hangs_and_client_errors_are_compared(new: Counts, old: Counts, words: str) -> None:
    assert words in run_with(fixed(new, old)).until(120).rollout.why


@pytest.mark.parametrize(
    ("new", "old"),
    [
        (Counts(100, 0, {bucket_of(49 * 10**8): 100}, overdue=9), {bucket_of(45 * 10**8): 100}),
        (Counts(100, 0, {FAST: 100}, overdue=5), {FAST: 1_000, bucket_of(60 * 10**9): 90}),
    ],
    ids=["slow service", "long polls from before a step"],
)
def test_usual_long_calls_are_no_hangs(new: Counts, old: dict[int, int]) -> None:
    counts = Counts(sum(old.values()), 0, old, overdue=50 * (FAST in old))

    assert run_with(fixed(new, counts)).outcome() == "completed"


def test_single_burst_of_errors_causes_no_rollback() -> None:
    run = Run(Version(), plan=SHORT).until(1)

    rows = [InstanceCounts("", NEW, Counts(30, 30)), InstanceCounts("", OLD, quick(300))]
    run.progress.add("shop", rows, "python")

    assert run.outcome() == "completed"


def test_tiny_differences_cause_no_rollback_under_heavy_traffic() -> None:
    new = Counts(10**6, 500, {bucket_of(2_000_000): 10**6 - 500})

    assert run_with(fixed(new, quick(10**6))).outcome() == "completed"


def test_consumers_with_different_workloads_are_not_compared() -> None:
    batch = fixed(Counts(900, 0, {FAST + 20: 900}), Counts(100, 0, {FAST + 20: 100}), "batch")

    assert run_with(batch, fixed(quick(100), quick(9_000))).outcome() == "completed"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("new", "plan"),
    [
        (Version(errors=0.03), {"max_error_increase": 5}),
        (Version(slower=5), {"max_slowdown": 8}),
        (Version(cold_slower=30), {"warm_up_ms": 30_000}),
    ],
)
def test_plan_can_widen_a_limit(new: Version, plan: dict[str, float]) -> None:
    wider = RolloutPlan(steps=(10, 100), hold_ms=60_000, **plan)  # type: ignore[arg-type]

    assert Run(new, plan=RolloutPlan(steps=(10, 100), hold_ms=60_000)).outcome() == "rolled_back"
    assert Run(new, plan=wider).outcome() == "completed"


@pytest.mark.parametrize("seed", range(5))
def test_version_that_stays_as_slow_as_a_cold_one_does_not_pass(seed: int) -> None:
    plan = RolloutPlan(steps=(50, 100), hold_ms=0, deadline_ms=600_000)
    run = Run(Version(slower=2.5), consumers=[Consumer(calls_per_s=10)], plan=plan, seed=seed)

    assert run.outcome() == "rolled_back"


def test_slow_version_in_another_zone_is_found_by_the_consumers_there() -> None:
    consumers = Consumer(zone="a"), Consumer(zone="b")
    run = Run(replace(SLOW, zones="b"), Version(zones="ab"), consumers)

    assert run.until(60).rollout.state == "rolled_back"


def test_verdict_admits_a_comparison_across_zones() -> None:
    run = Run(Version(zones="b"), plan=SHORT)

    assert run.outcome() == "completed"
    assert "Not seen: latency within one zone" in run.rollout.why


@pytest.mark.parametrize("begins_s", range(20, 25))
@pytest.mark.parametrize("phases", [(0, 4), (4, 0), (1, 3), (3, 1)])
def test_shared_outage_causes_no_rollback_whenever_providers_report(
    begins_s: int, phases: tuple[int, int]
) -> None:
    run = Run(consumers=())

    for second in range(1, 60):
        run.until(second)
        for version, phase in zip((OLD, NEW), phases, strict=True):
            if second % 5 == phase:
                errors = 100 * sum(0 < second - ago - begins_s <= 12 for ago in range(5))
                counts = Counts(1_000, errors, {FAST: 1_000 - errors})
                run.progress.add("orders", [InstanceCounts("", version, counts)], "provider")

    assert run.rollout.state == "running"
