"""Simulate hard scenarios many times with the default plan, and count the wrong outcomes."""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import islice

import pytest

from tests.unit.server.features.rollouts.simulation import Consumer, Run, Version
from waypost._base.protocol.routing.rollout_plan import RolloutPlan

pytestmark = pytest.mark.slow

CANARY = Version(replicas=2)
THREE_TENANTS = (
    Consumer("shop", 120),
    Consumer("web@prod", 70, lost_reports=0.1),
    Consumer("billing", 10),
)
LONG = pytest.param(1_000, marks=[pytest.mark.prove, pytest.mark.timeout(1_800)])

Scenario = Callable[[int], Run]


def mixed(seed: int, new: Version, old: Version = Version()) -> Run:  # noqa: B008
    """Return a run with one of four kinds of reports, which depends on the seed."""
    consumers, has_hook = [
        ((Consumer(),), False),
        (THREE_TENANTS, False),
        (THREE_TENANTS, True),
        ([replace(each, lost_reports=1) for each in THREE_TENANTS], True),
    ][seed % 4]
    return Run(
        replace(new, has_hook=has_hook), replace(old, has_hook=has_hook), consumers, seed=seed
    )


def one_caller(seed: int) -> Run:
    """The caller reports in half of the runs. In the others, only the providers see its calls."""
    has_hook = seed % 2 == 1
    consumers = *THREE_TENANTS[:2], Consumer("billing", 10, lost_reports=has_hook)
    new = replace(CANARY, fails_for="billing", has_hook=has_hook)
    return Run(new, Version(has_hook=has_hook), consumers, seed=seed)


def distant(seed: int) -> Run:
    consumers = Consumer("shop", 150, zone="a"), Consumer("shop", 50 * (seed % 2), zone="b")
    return Run(replace(CANARY, zones="b"), Version(zones="ab"), consumers, seed=seed)


def shared_outage(seed: int) -> Run:
    rng, run = random.Random(seed), mixed(seed, CANARY)
    begins_s, effect = rng.randrange(90), rng.choice([(0.3, 1.0), (1.0, 1.0), (0.1, 5.0)])
    run.outage = lambda second: effect if begins_s <= second < begins_s + 60 else (0.0, 1.0)
    return run


FAULTS: dict[str, Scenario] = {
    "slow tail": lambda seed: mixed(seed, replace(CANARY, tail=0.03)),
    "lost route": lambda seed: mixed(seed, replace(CANARY, not_found=0.02)),
    "crash loop": lambda seed: mixed(seed, replace(CANARY, crashes_every_s=30)),
    "one caller": one_caller,
}
HARMLESS: dict[str, Scenario] = {
    "identical": lambda seed: mixed(seed, CANARY),
    "cold start": lambda seed: mixed(seed, replace(CANARY, cold_slower=3)),
    "distant zone": distant,
    "bug fix": lambda seed: mixed(
        seed, replace(CANARY, tail=0.3, tail_slower=10), Version(errors=0.3)
    ),
    "shared outage": shared_outage,
}


@pytest.mark.parametrize("count", [100, LONG])
@pytest.mark.parametrize("new", [{"errors": 0.2}, {"slower": 5}], ids=["failing", "slow"])
def test_bad_version_is_rolled_back_within_30_s(new: dict[str, float], count: int) -> None:
    runs = (Run(replace(CANARY, **new), seed=seed) for seed in range(count))  # type: ignore[arg-type]

    states = Counter(run.until(30).rollout.state for run in runs)

    print(states)
    assert states["rolled_back"] >= 0.95 * count


@pytest.mark.parametrize("count", [8, LONG])
@pytest.mark.parametrize("name", FAULTS)
def test_faulty_version_does_not_complete(name: str, count: int) -> None:
    states = Counter(FAULTS[name](seed).outcome() for seed in range(count))

    print(states)
    assert states["completed"] <= 0.01 * count


@pytest.mark.parametrize("count", [4, LONG])
@pytest.mark.parametrize("name", HARMLESS)
def test_good_version_completes(name: str, count: int) -> None:
    states = Counter(HARMLESS[name](seed).outcome() for seed in range(count))

    print(states)
    assert states["completed"] >= 0.98 * count


def test_few_slow_calls_to_the_old_version_do_not_hide_a_slow_tail() -> None:
    run = Run(Version(tail=0.08), Version(tail=0.015), plan=RolloutPlan(steps=(50, 100)))

    assert "Its p97 was" in run.until(120).rollout.why


@pytest.mark.parametrize("count", [8, LONG])
@pytest.mark.parametrize("old_replicas", [1, 4])
def test_broken_version_is_rejected_at_one_call_per_second(old_replicas: int, count: int) -> None:
    def outcome(seed: int) -> str:
        has_hook = seed % 2 == 1
        new = Version(replicas=1, errors=1, has_hook=has_hook)
        consumer = Consumer(calls_per_s=1, lost_reports=has_hook)
        return Run(new, Version(old_replicas, has_hook=has_hook), [consumer], seed=seed).outcome()

    assert Counter(map(outcome, range(count))) == {"rolled_back": count}


PROBE = Consumer("probe", 0.5, lost_reports=1, route_slower=0.05, reaches="each")
SERVICE = Consumer("ingress", 20, lost_reports=1, route_slower=0.05, reaches="old")
UNEVEN: dict[str, Callable[[random.Random], list[Consumer]]] = {
    "3 calls a minute": lambda _: [Consumer(calls_per_s=3 / 60)],
    "6 calls a minute": lambda _: [Consumer(calls_per_s=6 / 60)],
    "12 calls a minute": lambda _: [Consumer(calls_per_s=12 / 60)],
    "one burst": lambda rng: [
        Consumer(calls_per_s=rng.choice([12, 100, 1_000]), only_at_s=rng.randint(1, 90))
    ],
    "probes": lambda rng: [Consumer(calls_per_s=rng.choice([0.1, 1, 20])), PROBE],
    "outside traffic": lambda rng: [
        Consumer(calls_per_s=rng.choice([0.2, 4, 50]), route_not_found=0.2),
        SERVICE,
        PROBE,
    ],
    "outside traffic beside gRPC": lambda rng: [
        Consumer(calls_per_s=rng.choice([0.2, 4, 50]), source="grpc", route_not_found=0.2),
        SERVICE,
    ],
    "outside traffic beside a flaky route": lambda rng: [
        Consumer(calls_per_s=rng.choice([1, 4]), route_errors=0.1),
        SERVICE,
    ],
}


def uneven(name: str, seed: int, fails_for: str = "") -> Run:
    """Return a rolling update of one to three replicas, whose traffic is sparse or uneven."""
    consumers = UNEVEN[name](random.Random(f"consumers {seed}"))
    old = Version(replicas=1 + seed % 3, has_hook=len(consumers) > 1 or seed % 2 == 1)
    return Run(replace(old, replicas=1, fails_for=fails_for), old, consumers, seed=seed)


@pytest.mark.parametrize("count", [3, LONG])
@pytest.mark.parametrize("name", UNEVEN)
def test_identical_code_is_accepted_under_uneven_traffic(name: str, count: int) -> None:
    states = Counter(uneven(name, seed).outcome() for seed in range(count))

    print(states)
    assert states["completed"] >= 0.99 * count


@pytest.mark.parametrize("count", [4, LONG])
@pytest.mark.parametrize("name", UNEVEN)
def test_canary_that_fails_all_of_three_calls_is_never_accepted(name: str, count: int) -> None:
    runs = (uneven(name, seed, fails_for="shop").until(600) for seed in range(10 * count))
    called = islice((run for run in runs if run.reported >= 3), count)

    assert Counter(run.rollout.state for run in called) == {"rolled_back": count}
