"""Tests for the blocking and async test registries, and for their cleanup."""

import asyncio
import threading

import pytest

import waypost
from tests.support.waiting import TIMEOUT_S
from waypost import testing
from waypost.testing._registry import TemporaryRegistry


@pytest.mark.slow
async def test_async_registry_controls_asyncio_clients() -> None:
    async with (
        testing.registry() as registry,
        waypost.connect(registry.address, cache_dir=None) as first,
        waypost.connect(registry.address, cache_dir=None) as second,
        waypost.connect(registry.address, cache_dir=None) as client,
    ):
        hanging = await first.register("orders", host="127.1.0.1", port=80, id="o-1")
        await second.register("orders", host="127.1.0.2", port=80, id="o-2", ttl=1)
        orders = client.service("orders", "round_robin")
        await orders.ready()
        assert {orders.pick().id for _ in range(10)} == {"o-1", "o-2"}

        await registry.silence(hanging)
        await registry.clock.advance(60)

        assert {orders.pick().id for _ in range(10)} == {"o-2"}
        assert [each.id for each in await registry.instances("orders", "any")] == ["o-2"]
        await registry.revive(hanging)
        await registry.wait_for("orders", 2, timeout=TIMEOUT_S)
        assert {orders.pick().id for _ in range(10)} == {"o-1", "o-2"}
        await registry.kill("o-2")
        await registry.settle()
        assert {orders.pick().id for _ in range(10)} == {"o-1"}
        assert (await registry.open_http()).startswith("127.0.0.1:")
        await registry.stop()
        assert orders.pick().id == "o-1"


async def test_blocking_call_on_an_event_loop_is_rejected(
    waypost_registry: TemporaryRegistry,
) -> None:
    with pytest.raises(RuntimeError, match="would block the event loop of the test"):
        waypost_registry.clock.advance(1)
    await asyncio.to_thread(waypost_registry.clock.advance, 1)


def test_each_registry_has_its_own_address_and_thread() -> None:
    before = set(threading.enumerate())

    with testing.registry() as one, testing.registry() as other:
        assert one.address != other.address
        assert len(set(threading.enumerate()) - before) == 2

    assert set(threading.enumerate()) <= before


def test_registry_stops_when_the_test_raises() -> None:
    before = set(threading.enumerate())

    with pytest.raises(ZeroDivisionError), testing.registry():
        raise ZeroDivisionError

    assert set(threading.enumerate()) <= before


def test_open_clients_do_not_block_the_shutdown() -> None:
    with testing.registry() as registry:
        client = waypost.connect(registry.address, cache_dir=None).blocking()
        client.register("orders", host="127.1.0.1", port=80)
        registry.silence("127.1.0.1:80")

    client.close()
