"""Tests for the statistical behavior of the policies under simulated traffic."""

import pytest

from tests.unit.client.balance.simulation import Instance, SimulatedService

pytestmark = pytest.mark.slow

INSTANCES = 20
CALLS_PER_S = 400.0
"""70% of the capacity of 20 instances that have 2 workers and need 70 ms per call."""
SEEDS = pytest.mark.parametrize("seed", [1, 2, 3])


def simulated(policy: str, seed: int, *, consumers: int) -> SimulatedService:
    instances = {f"i{i:02}": Instance(work_ns=70e6, workers=2) for i in range(INSTANCES)}
    return SimulatedService(policy, instances, consumers=consumers, seed=seed)


@SEEDS
@pytest.mark.parametrize("consumers", [1, 10])
def test_fast_failing_instance_gets_less_than_fair_share(seed: int, consumers: int) -> None:
    service = simulated("least_response_time", seed, consumers=consumers)
    service.instances["i07"].is_failing = True

    service.run(15, calls_per_s=CALLS_PER_S)

    # Each consumer needs three failures to detect the fault. A fair share would be 300 calls.
    failures = sum(not call.ok for call in service.calls)
    assert failures <= 4 * consumers + 10
    assert service.shares()["i07"] < 0.5 / INSTANCES


@SEEDS
@pytest.mark.usefixtures("no_ejection")
def test_round_robin_alone_keeps_calling_failing_instance(seed: int) -> None:
    service = simulated("round_robin", seed, consumers=10)
    service.instances["i07"].is_failing = True

    service.run(15, calls_per_s=CALLS_PER_S)

    assert service.shares()["i07"] == pytest.approx(1 / INSTANCES, rel=0.02)


@SEEDS
@pytest.mark.parametrize("consumers", [1, 10])
@pytest.mark.usefixtures("no_ejection")
def test_slow_instance_gets_fewer_calls(seed: int, consumers: int) -> None:
    service = simulated("least_response_time", seed, consumers=consumers)
    service.instances["i07"].work_ns *= 4

    service.run(15, calls_per_s=CALLS_PER_S)

    shares = service.shares(since_s=5)
    assert 0 < shares["i07"] < 0.4 / INSTANCES


@SEEDS
def test_recovered_instance_regains_its_share(seed: int) -> None:
    service = simulated("least_response_time", seed, consumers=2)
    service.instances["i07"].is_failing = True
    service.run(10, calls_per_s=CALLS_PER_S)
    service.instances["i07"].is_failing = False

    service.run(75, calls_per_s=CALLS_PER_S)

    # The instance receives calls again about 30 s after its last failure.
    assert service.shares(since_s=60)["i07"] == pytest.approx(1 / INSTANCES, rel=0.35)


@SEEDS
@pytest.mark.parametrize("consumers", [1, 10])
def test_new_instance_is_neither_flooded_nor_avoided(seed: int, consumers: int) -> None:
    service = simulated("least_response_time", seed, consumers=consumers)
    service.run(10, calls_per_s=CALLS_PER_S)

    service.join("new", Instance(work_ns=70e6, workers=2))
    service.run(5, calls_per_s=CALLS_PER_S)

    fair = 1 / (INSTANCES + 1)
    assert 0.5 * fair < service.shares(since_s=10)["new"] < 1.6 * fair


@SEEDS
@pytest.mark.usefixtures("no_ejection")
def test_preferring_fast_instances_lowers_median_latency(seed: int) -> None:
    medians: dict[str, float] = {}
    for policy in ("round_robin", "least_response_time"):
        service = simulated(policy, seed, consumers=5)
        for i, instance in enumerate(service.instances.values()):
            instance.work_ns *= 1.5 if i % 2 else 0.5

        service.run(15, calls_per_s=CALLS_PER_S)

        shares = list(service.shares(since_s=5).values())
        medians[policy] = sorted(c.elapsed_ns for c in service.calls)[len(service.calls) // 2]
        if policy == "least_response_time":
            assert sum(shares[0::2]) > 0.6

    assert medians["least_response_time"] < 0.8 * medians["round_robin"]


@SEEDS
def test_failures_on_all_instances_keep_load_even(seed: int) -> None:
    service = simulated("least_response_time", seed, consumers=1)
    for instance in service.instances.values():
        instance.failure_rate = 0.005

    service.run(30, calls_per_s=CALLS_PER_S)

    shares = service.shares(since_s=5)
    assert max(shares.values()) < 1.5 / INSTANCES
    assert min(shares.values()) > 0.3 / INSTANCES


@pytest.fixture
def no_ejection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable ejection, so that only the policy affects the traffic."""
    monkeypatch.setattr("waypost._client.balance.outliers.Ejection.eject", lambda *_: None)
