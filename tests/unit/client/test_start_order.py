"""Services and their registry can start in any order."""

import asyncio
import logging

import pytest

import waypost
from tests.support.nodes import running_server, server_in_thread
from tests.support.ports import free_port
from tests.support.waiting import poll_until, wait_until
from waypost.errors import Invalid, Unavailable
from waypost.model import Change


@pytest.fixture
def port() -> int:
    """Return the port of a registry that has not started yet."""
    return free_port()


def first_change(port: int, service: str) -> Change:
    with waypost.connect(f"127.0.0.1:{port}", cache_dir=None) as observer:
        return next(observer.watch(service))


@pytest.mark.virtual_time
async def test_asyncio_provider_can_start_before_the_registry(
    port: int, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "waypost"):
        async with (
            waypost.connect(f"127.0.0.1:{port}", cache_dir=None) as registry,
            registry.register("orders", port=8080) as registration,
        ):
            assert registration.state == "pending"
            await registration.update(zone="a", checks=[waypost.Check(tcp="127.1.0.1:9")])
            await registration.set_health("warning", "the cache is cold")
            async with (
                running_server(native_port=port, http_port=None) as server,
                waypost.connect(server.native_address, cache_dir=None) as observer,
            ):
                received = await anext(observer.watch("orders"))
                await wait_until(lambda: registration.state == "registered")
                assert received.record.instance == registration.instance
                assert (received.record.instance.host, received.record.instance.zone) == (
                    "127.0.0.1",
                    "a",
                )
                assert [s.check.target for s in (await registry.checks("orders")).checks] == [
                    "127.1.0.1:9"
                ]

    assert "connection refused" in caplog.messages[0]


def test_blocking_provider_can_start_before_the_registry(
    port: int,
) -> None:
    with (
        waypost.connect(f"127.0.0.1:{port}", cache_dir=None) as registry,
        registry.register("orders", port=8080) as registration,
    ):
        assert registration.state == "pending"
        with server_in_thread(native_port=port, http_port=None):
            poll_until(lambda: registration.state == "registered")
            assert first_change(port, "orders").record.instance == registration.instance


def test_service_provider_can_start_before_the_registry(
    port: int,
) -> None:
    with (
        waypost.ServiceRegistry(f"127.0.0.1:{port}") as registry,
        waypost.ServiceProvider("orders", "http://127.1.0.1:8080", registry),
        server_in_thread(native_port=port, http_port=None),
    ):
        assert first_change(port, "orders").record.instance.host == "127.1.0.1"


@pytest.mark.virtual_time
async def test_register_with_wait_succeeds_when_the_registry_starts_late(
    port: int,
) -> None:
    async with waypost.connect(f"127.0.0.1:{port}", cache_dir=None) as registry:
        registering = asyncio.ensure_future(registry.register("orders", port=1, wait=60))
        with pytest.raises(Unavailable):
            await registry.status()  # The first connection attempts have now failed.
        assert not registering.done()
        async with running_server(native_port=port, http_port=None):
            assert (await registering).state == "registered"


def test_register_that_times_out_raises_and_is_not_retried_later(port: int) -> None:
    with waypost.connect(f"127.0.0.1:{port}", cache_dir=None) as registry:
        for wait in (0, 0.1):
            with pytest.raises(Unavailable, match="connection refused"):
                registry.register("orders", port=1, wait=wait)
        with pytest.raises(Unavailable, match="connection refused"):
            registry.register(
                "orders", port=2, ttl=0
            )  # A permanent registration waits, as its program may exit next.
        with pytest.raises(Invalid, match="wait"):
            registry.register("orders", port=2, wait=-1)
        with server_in_thread(native_port=port, http_port=None):
            registry.register("orders", port=3, wait=60)
            assert [i.port for i in registry.resolve("orders").instances] == [3]


def test_provider_starts_if_the_registry_name_does_not_resolve() -> None:
    with (
        waypost.connect("registry.invalid:8300", cache_dir=None) as registry,
        registry.register("orders", port=1) as registration,
    ):
        assert registration.state == "pending"
    assert registration.state == "left"


def test_consumer_raises_unavailable_until_the_registry_starts(
    port: int,
) -> None:
    with waypost.connect(f"127.0.0.1:{port}", cache_dir=None) as registry:
        orders = registry.service("orders")
        with pytest.raises(Unavailable, match="connection refused"):
            orders.pick()
        with server_in_thread(native_port=port, http_port=None):
            registry.register("orders", port=1, wait=60)
            assert orders.pick().port == 1
