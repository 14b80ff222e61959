"""Retries do not prolong an overload, and still hide one faulty instance."""

import asyncio

import pytest

import waypost
from benchmarks.overload import Fault, Scenario, simulate
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import EVERY_CHANNEL, call_grpc, grpc_replicas
from tests.support.replicas import replicas
from waypost.simple import ServiceConsumer, ServiceRegistry

pytestmark = pytest.mark.slow

URL = "http://orders/"
SEEDS = range(10, 11)
"""With this seed, the stall returns if the first instance to recover is ejected or flooded."""


@pytest.mark.parametrize(("processes", "attempt_timeout_s"), [(1, 1), (20, 1), (200, None)])
@pytest.mark.parametrize("load", [0.5, 0.8])
def test_retries_barely_delay_the_recovery_from_a_stall(
    processes: int, attempt_timeout_s: float | None, load: float
) -> None:
    scenario = Scenario("stall", processes, load, attempt_timeout_s)
    control = simulate(scenario._replace(max_attempts=1), SEEDS)

    assert simulate(scenario, SEEDS).recovery_s <= 1.2 * control.recovery_s < scenario.duration_s


def test_calls_without_retries_do_not_flood_the_first_instance_to_recover() -> None:
    scenario = Scenario("stall", 20, 0.8)
    control = simulate(scenario, SEEDS)

    assert simulate(scenario._replace(max_attempts=1), SEEDS).failed <= 1.05 * control.failed


@pytest.mark.parametrize("processes", [1, 20, 200])
@pytest.mark.parametrize("fault", ["dead", "hung", "fails"])
def test_one_faulty_instance_fails_no_call(processes: int, fault: Fault) -> None:
    assert simulate(Scenario(fault, processes, 0.4, attempt_timeout_s=1), SEEDS).failed == 0


@pytest.mark.parametrize("name", CALLERS)
async def test_general_failure_is_retried_only_once(name: str) -> None:
    async with replicas(*["503"] * 30) as servers, caller(name, servers.balancer()) as call:
        with waypost.explain() as reports:
            assert {(await call("GET", URL)).status for _ in range(10)} == {503}

        assert len(servers.requests) == 3 + 9
        assert reports[-1].gave_up == "most instances are failing"


@pytest.mark.parametrize(
    ("max_attempts", "requests", "why"), [(None, 2, "internal error twice"), (3, 3, "max_attempts")]
)
async def test_status_500_is_repeated_once_unless_max_attempts_is_set(
    max_attempts: int | None, requests: int, why: str
) -> None:
    async with (
        replicas(*["500"] * 5, count=5) as servers,
        caller("aiohttp", servers.balancer(max_attempts=max_attempts)) as call,
    ):
        with waypost.explain() as reports:
            assert (await call("GET", URL)).status == 500

        assert len(servers.requests) == requests
        assert why in reports[0].gave_up


async def test_bad_request_does_not_prevent_the_retry_of_a_good_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("waypost._client.balance.budget._RECENT_RESPONSE_S", 3_600)
    # The key sends each first attempt to the same instance, which is broken.
    async with (
        replicas("500", "", "500", "500", "500", "", count=2) as servers,
        caller("aiohttp", servers.balancer(key="caller")) as call,
    ):
        assert [(await call("GET", URL)).status for _ in range(3)] == [200, 500, 200]


def test_general_status_500_stays_within_the_budget() -> None:
    scenario = Scenario("all fail", 20, 0.4, instances=6)

    assert simulate(scenario, SEEDS).attempts_per_call < 1.3


@EVERY_CHANNEL
@pytest.mark.parametrize(
    ("fault", "attempts"), [("INTERNAL", 2), ("RESOURCE_EXHAUSTED", 3), ("UNAVAILABLE 0", 3)]
)
async def test_general_grpc_failure_is_retried_only_once(
    kind: str, fault: str, attempts: int
) -> None:
    async with grpc_replicas(*[fault] * 15, count=3) as servers:
        balancer = servers.balancer(idempotent=["*/Get"])
        for _ in range(5):
            await call_grpc(kind, balancer, "Get")

        assert len(servers.requests) == attempts + 4


async def test_general_failure_is_retried_only_once_by_the_simple_consumer() -> None:
    async with replicas(*["503"] * 15) as servers:
        addresses = ",".join(f"127.0.0.1:{port}" for port in servers.ports)
        with (
            ServiceRegistry(f"static:orders={addresses}") as registry,
            ServiceConsumer("orders", registry) as consumer,
        ):
            for _ in range(5):
                await asyncio.to_thread(consumer.start)

        assert len(servers.requests) == 3 + 4
