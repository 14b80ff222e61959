"""A new or frozen process gets the registry's answer if there is one, and its cache otherwise.

In each test, the cache has an instance on port 1, which has since moved to port 2.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import waypost
from tests.virtual.deployment import ClientCondition, Deployment, advance
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._client.admin import request_access
from waypost._client.consumer import pauses

pytestmark = pytest.mark.virtual_time

FindPort = Callable[[waypost.Registry], Awaitable[int]]


async def resolved_port(registry: waypost.Registry) -> int:
    return (await registry.resolve("orders")).instances[0].port


async def picked_port(registry: waypost.Registry) -> int:
    orders = registry.service("orders")
    await orders.ready()
    return orders.pick().port


@pytest.fixture(params=[resolved_port, picked_port])
def find_port(request: pytest.FixtureRequest) -> FindPort:
    return request.param


class Job:
    """A program with its own identity and disk cache."""

    def __init__(self, deployment: Deployment, address: str, cache: Path) -> None:
        self.address = address
        self._deployment = deployment
        self._cache = cache

    @asynccontextmanager
    async def process(self) -> AsyncIterator[waypost.Registry]:
        async with waypost.connect(self.address, cache_dir=self._cache) as registry:
            yield registry

    async def move_orders(self, port: int) -> None:
        """Move the instance from the leader's machine, which is never far away or cut off."""
        leader = self._deployment.leader
        operator = self._deployment.operator_at(leader)

        async def move(_stop: asyncio.Event) -> None:
            async with waypost.connect(operator, cache_dir=None) as registry:
                await registry.register("orders", id="o", host="127.0.0.1", port=port, ttl=0)

        await self._deployment.world.spawn("mover", leader.machine, move).terminate()
        await advance(0.1)  # The followers apply the write.


@pytest.fixture
async def job(deployment: Deployment, tmp_path: Path) -> Job:
    await deployment.start_cluster()
    address = await deployment.identity("report", Grants(resolve=("orders",)))
    job = Job(deployment, address, tmp_path / "cache")
    await job.move_orders(1)
    async with job.process() as registry:
        assert await picked_port(registry) == 1

    await job.move_orders(2)
    return job


def warnings_of_cache(caplog: pytest.LogCaptureFixture) -> int:
    warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
    return sum("Using a cached result" in record.getMessage() for record in warnings)


@pytest.mark.parametrize("condition", ["distant", "starved"])
async def test_slow_client_gets_the_current_instance(
    deployment: Deployment,
    job: Job,
    find_port: FindPort,
    condition: ClientCondition,
    caplog: pytest.LogCaptureFixture,
) -> None:
    deployment.slow_down_clients(condition)

    async with job.process() as registry:
        assert await find_port(registry) == 2
        await job.move_orders(3)
        assert await resolved_port(registry) == 3

    assert warnings_of_cache(caplog) == 0


async def test_frozen_node_does_not_hide_the_distant_others(
    deployment: Deployment, job: Job, find_port: FindPort
) -> None:
    deployment.slow_down_clients("distant")

    with deployment.paused(deployment.followers[0]):
        for port in range(3, 9):  # The client begins at a random node.
            await job.move_orders(port)
            async with job.process() as registry:
                assert await find_port(registry) == port


@pytest.mark.parametrize(
    ("fault", "shortest_s", "longest_s"),
    [("killed", 0, 0.1), ("paused", 2, 2.1), ("powered_off", 2, 2.1)],
)
async def test_outage_costs_one_wait_and_one_warning(
    deployment: Deployment,
    job: Job,
    find_port: FindPort,
    fault: str,
    shortest_s: float,
    longest_s: float,
    caplog: pytest.LogCaptureFixture,
) -> None:
    with getattr(deployment, fault)(*deployment.nodes):
        began_s = time.monotonic()
        async with job.process() as registry:
            assert [await find_port(registry) for _ in range(3)] == [1, 1, 1]
            assert shortest_s <= time.monotonic() - began_s <= longest_s

    assert warnings_of_cache(caplog) == 1


async def test_cache_is_used_when_the_timeout_ends(
    deployment: Deployment, job: Job, find_port: FindPort, tmp_path: Path
) -> None:
    deployment.slow_down_clients("distant")

    async with waypost.connect(job.address, cache_dir=tmp_path / "cache", timeout=1) as registry:
        assert await find_port(registry) == 1


async def revoke(deployment: Deployment) -> None:
    operator = deployment.operator_at(deployment.leader)
    await request_access(operator, AccessRequest("revoke", "report"))
    await advance(1)


@pytest.mark.parametrize("has_token", [True, False])
@pytest.mark.parametrize("has_frozen_node", [False, True])
async def test_refused_process_does_not_use_the_cache(
    deployment: Deployment, job: Job, find_port: FindPort, has_token: bool, has_frozen_node: bool
) -> None:
    await revoke(deployment)
    if not has_token:
        job.address = job.address.partition("@")[2]

    with deployment.paused(*deployment.followers[:has_frozen_node]):
        async with job.process() as registry:
            with pytest.raises(waypost.Unauthenticated):
                await find_port(registry)


async def test_token_is_refused_after_the_overlap_of_its_rotation(
    deployment: Deployment, job: Job, find_port: FindPort
) -> None:
    rotation = AccessRequest("rotate", "report", sha256=bytes(32), ms=5_000, anyway=True)
    await request_access(deployment.operator_at(deployment.leader), rotation)
    await advance(10)

    async with job.process() as registry:
        with pytest.raises(waypost.TokenExpired):
            await find_port(registry)


async def test_running_consumer_keeps_its_instances_after_a_revocation(
    deployment: Deployment, job: Job, find_port: FindPort
) -> None:
    async with job.process() as registry:
        await find_port(registry)
        await revoke(deployment)
        await advance(10)

        assert await find_port(registry) == 2


async def test_distant_function_catches_up_after_an_outage(
    deployment: Deployment, job: Job, find_port: FindPort, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept_s = 0.0
    monkeypatch.setattr(pauses, "time", lambda: time.time() + slept_s)
    deployment.slow_down_clients("distant")
    nodes = [node.machine for node in deployment.nodes]

    async with job.process() as registry:
        await find_port(registry)
        outage = deployment.world.network.cut(["test"], nodes)
        await advance(30)
        slept_s += 60
        assert await find_port(registry) == 2

        await job.move_orders(3)
        outage.repair()
        slept_s += 60

        assert await find_port(registry) == 3
