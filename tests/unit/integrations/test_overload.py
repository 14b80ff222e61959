"""Retries and hedges do not prolong an overload, and still hide one faulty instance."""

import asyncio

import pytest

import waypost
from benchmarks.overload import Fault, Scenario, simulate
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import EVERY_CHANNEL, call_grpc, grpc_replicas
from tests.support.native_peer import Peer
from tests.support.nodes import running_server
from tests.support.replicas import replicas
from waypost._protocol import wire
from waypost.simple import ServiceConsumer, ServiceRegistry

URL = "http://orders/"
SEEDS = range(10, 11)
"""With this seed, the stall returns if the first instance to recover is ejected or flooded."""
processes = pytest.mark.parametrize("processes", [1, 20, 200])


@processes
@pytest.mark.parametrize("load", [0.5, 0.8])
def test_retries_barely_delay_the_recovery_from_a_stall(processes: int, load: float) -> None:
    scenario = Scenario("stall", processes, load)
    control = simulate(scenario._replace(max_attempts=1), SEEDS)

    assert simulate(scenario, SEEDS).recovery_s <= 1.2 * control.recovery_s < scenario.duration_s


@processes
@pytest.mark.parametrize(("fault", "has_registry"), [("dead", 1), ("hung", 1), ("hung", 0)])
def test_one_faulty_instance_fails_no_call(processes: int, fault: Fault, has_registry: int) -> None:
    assert simulate(Scenario(fault, processes, 0.5, bool(has_registry)), SEEDS).failed == 0


def test_reports_outweigh_an_old_overdue_call_to_a_busy_instance() -> None:
    assert simulate(Scenario("hung", 200, 0.6), range(23, 24)).failed == 0


@pytest.mark.parametrize("name", CALLERS)
async def test_general_failure_is_retried_only_once(name: str) -> None:
    async with replicas(*["503"] * 30) as servers, caller(name, servers.balancer()) as call:
        with waypost.explain() as reports:
            assert {(await call("GET", URL)).status for _ in range(10)} == {503}

        assert len(servers.requests) == 3 + 9
        assert reports[-1].gave_up == "most instances are failing"


@EVERY_CHANNEL
@pytest.mark.parametrize("fault", ["INTERNAL", "RESOURCE_EXHAUSTED", "UNAVAILABLE 0"])
async def test_general_grpc_failure_is_retried_only_once(kind: str, fault: str) -> None:
    async with grpc_replicas(*[fault] * 15, count=3) as servers:
        balancer = servers.balancer(idempotent=["*/Get"])
        for _ in range(5):
            await call_grpc(kind, balancer, "Get")

        assert len(servers.requests) == 3 + 4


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


@pytest.mark.parametrize("name", ["httpx", "requests", "aiohttp"])
@pytest.mark.parametrize("options", [{"hedge": 0.25}, {"attempt_timeout": 0.5}], ids=str)
@pytest.mark.parametrize(("reported", "attempts"), [("", 2), ("ab", 1)])
async def test_first_call_follows_the_reports_of_other_consumers(
    name: str,
    options: dict[str, float],
    reported: str,
    attempts: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("waypost._calls.call.REPORTS_WAIT_S", 60)
    async with running_server() as server, replicas("hangs", count=2) as servers:
        for instance_id, port in zip("ab", servers.ports, strict=True):
            await server.register("orders", instance_id, host="127.0.0.1", port=port)
        peer = await Peer.connect(server.host_and_port("native"))
        await peer.hello()
        for instance_id in reported * 50:
            await peer.receive(wire.PIECE, peer.request(wire.OVERDUE, ("orders", instance_id)))
        peer.abort()
        async with (
            waypost.connect(str(server.native_address)) as registry,
            caller(name, waypost.Balancer(registry, **options), timeout=0.6) as call,
        ):
            await registry.service("orders").ready()
            with waypost.explain() as reports:
                await asyncio.gather(call("GET", URL), return_exceptions=True)

        # On a busy machine, the second attempt can time out too.
        assert min(len(reports[0].attempts), 2) == attempts
