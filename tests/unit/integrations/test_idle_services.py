"""A client releases the services that it no longer uses, and watches them again on demand."""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.ports import free_port
from tests.support.replicas import replicas
from tests.support.waiting import poll_until
from waypost._base.os.client_thread import client_loop_of
from waypost._client.balance import pool
from waypost._client.blocking import current_core
from waypost._client.calls import instance_pools
from waypost._client.consumer.consumer_core import SWEEP_S
from waypost._client.consumer.service import EMPTY_IDLE_S, IDLE_S
from waypost._client.core import ClientCore
from waypost.testing import TemporaryRegistry, registry

pytestmark = pytest.mark.slow


@pytest.fixture
def server() -> Iterator[TemporaryRegistry]:
    with registry() as temporary:
        yield temporary


@pytest.fixture
def client(server: TemporaryRegistry) -> Iterator[waypost.BlockingRegistry]:
    with waypost.connect(server.address, cache_dir=None) as connected:
        connected.register("orders", port=1, ttl=0)
        yield connected


def idle(core: ClientCore, seconds: float) -> None:
    """Run the sweeps that are due in slightly more than the given time."""
    for _ in range(int(seconds / SWEEP_S) + 2):
        client_loop_of(core).call(core.sweep)


def test_unused_services_are_released_empty_ones_first(
    client: waypost.BlockingRegistry,
) -> None:
    for name in ("orders", "gone-1", "gone-2"):
        client.service(name).ready()
    assert client.status().watchers == 3

    idle(current_core(client), EMPTY_IDLE_S)
    assert client.status().watchers == 1
    idle(current_core(client), IDLE_S)
    assert client.status().watchers == 0

    assert client.service("orders").pick().port == 1


def test_held_handle_keeps_receiving_changes(
    server: TemporaryRegistry, client: waypost.BlockingRegistry
) -> None:
    orders = client.service("orders")
    orders.ready()

    idle(current_core(client), IDLE_S)
    client.register("orders", port=2)
    server.settle()

    assert len(orders.instances) == 2


def test_call_in_flight_keeps_the_watch(client: waypost.BlockingRegistry) -> None:
    core = current_core(client)
    service = core.service("orders", "random")
    client_loop_of(core).wait(service.ready())
    service.begin(service.pool.pick())

    idle(core, IDLE_S)

    assert client.status().watchers == 1


async def test_asyncio_handle_keeps_its_watch_until_dropped(
    server: TemporaryRegistry,
) -> None:
    async with waypost.connect(server.address, cache_dir=None) as client:
        orders = client.service("orders")
        await orders.ready()
        idle(current_core(client), IDLE_S)
        assert client.service("orders") is orders
        assert (await client.status()).watchers == 1

        del orders
        idle(current_core(client), IDLE_S)

        assert (await client.status()).watchers == 0


@pytest.mark.parametrize("idle_before_s", [0, IDLE_S])
def test_idle_service_keeps_its_instances_in_an_outage(
    server: TemporaryRegistry, client: waypost.BlockingRegistry, idle_before_s: float
) -> None:
    core = current_core(client)
    client.service("orders").ready()
    idle(core, idle_before_s)

    server.stop()
    poll_until(lambda: core.views.context.connection is None, "the client is disconnected")
    idle(core, IDLE_S)

    assert client.service("orders").pick().port == 1


@pytest.mark.parametrize("name", CALLERS)
async def test_adapter_frees_idle_service_and_finds_it_again(
    name: str, server: TemporaryRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instance_pools, "SWEEP_S", 0)
    # Treat every call as fast, so that the second one takes the path that records no outcome.
    monkeypatch.setattr(pool, "FAST_CALL_S", 60)
    monkeypatch.setattr(pool, "_RECORDING_PAUSE_S", 60)
    monkeypatch.setattr("waypost._client.calls.call.FAST_CALL_S", 60)
    async with replicas() as servers, waypost.connect(server.address, cache_dir=None) as client:
        await client.register("orders", port=servers.ports[0])
        balancer = waypost.Balancer(client)
        async with caller(name, balancer) as call:
            for _ in range(2):
                await call("GET", "http://orders/")
            first = weakref.ref(balancer._router.routes["orders"].service)

            idle(current_core(client), IDLE_S)

            assert not balancer._router.routes
            assert (await call("GET", "http://orders/")).status == 200
            gc.collect()
            assert first() is None


async def test_simple_consumer_fails_over_after_releasing_its_watch() -> None:
    def call_after_idling(port: int) -> int:
        with (
            waypost.ServiceRegistry(embedded=True) as simple,
            waypost.ServiceConsumer("orders", simple) as consumer,
        ):
            simple.register("orders", f"http://127.0.0.1:{free_port()}")
            url = consumer.get_service_url()

            idle(current_core(simple._client), IDLE_S)
            assert simple._client.status().watchers == 0

            simple.register("orders", f"http://127.0.0.1:{port}")
            return consumer.call_service(url).status_code

    async with replicas(count=1) as servers:
        assert await asyncio.to_thread(call_after_idling, servers.ports[0]) == 200
