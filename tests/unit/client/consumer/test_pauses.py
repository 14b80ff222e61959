"""A client refreshes its views after a pause, and waits only while the registry responds.

A sleeping machine is imitated: the wall clock jumps, and the packets sent meanwhile are lost.
tests/system/processes/test_frozen_consumers.py freezes real processes.
"""

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import pytest

import waypost
from tests.support.callers import caller
from tests.support.nodes import running_server
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from waypost._base.os.client_thread import client_loop_of
from waypost._base.protocol.access.addresses import Address
from waypost._client.consumer import pauses
from waypost._client.link import registry_silence
from waypost._client.registry import core_of


class Laptop:
    """A client whose connections to the registry pass through a relay."""

    client: waypost.Registry
    server: asyncio.Server

    def __init__(self, target: str) -> None:
        self._target = target.split(":")
        self.slept_s = 0.0
        self.is_offline = False
        self.delay_s = 0.0
        self.connections: list[asyncio.Task[Any]] = []
        self._dead: set[object] = set()

    def drop_connections(self) -> None:
        """Lose all further data of the open connections, as an expired NAT mapping does."""
        self._dead.update(self.connections)

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            while data := await source.read(65_536):
                if task not in self._dead and not self.is_offline:
                    await asyncio.sleep(self.delay_s)  # This is the link's latency.
                    sink.write(data)

        self.connections.append(task := asyncio.current_task())
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            back, onward = await asyncio.open_connection(*self._target)
            with closing(onward):
                await asyncio.gather(copy(reader, onward), copy(back, writer))

    async def move(self, port: int) -> None:
        """Replace the only instance of "orders" with one that has the same id."""
        async with waypost.connect(":".join(self._target), cache_dir=None) as provider:
            for instance in (await provider.resolve("orders")).instances:
                await provider.deregister("orders", instance.id)
            await provider.register("orders", host="127.0.0.1", port=port, id="o", ttl=0)


@asynccontextmanager
async def laptop(monkeypatch: pytest.MonkeyPatch, port: int = 1) -> AsyncIterator[Laptop]:
    async with running_server(http_port=None) as registry:
        machine = Laptop(registry.native_address)
        monkeypatch.setattr(pauses, "time", lambda: time.time() + machine.slept_s)
        machine.server = await asyncio.start_server(machine.relay, "127.0.0.1", 0)
        relayed = f"127.0.0.1:{machine.server.sockets[0].getsockname()[1]}"
        try:
            async with waypost.connect(
                relayed, cache_dir=None, timeout=60, connect_timeout=60
            ) as machine.client:
                await machine.move(port)
                await machine.client.service("orders").ready()
                yield machine
        finally:
            machine.server.close()
            for task in machine.connections:
                task.cancel()


@pytest.fixture
def long_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let calls wait for as long as a busy machine needs, and forever for a silent registry."""
    monkeypatch.setattr(registry_silence.RegistrySilence, "_give_up", lambda _: None)


@pytest.mark.slow
@pytest.mark.usefixtures("long_wait")
@pytest.mark.parametrize("use", ["pick", "records", "instances", "call"])
async def test_view_is_current_after_sleep(monkeypatch: pytest.MonkeyPatch, use: str) -> None:
    async with laptop(monkeypatch) as machine:
        orders = machine.client.service("orders")
        machine.drop_connections()
        await machine.move(2)
        machine.slept_s = 3_600

        if use == "call":
            async with orders.call() as instance:
                assert instance.port == 2
        else:  # These block, and the relay needs the event loop.
            seen = await asyncio.to_thread(
                orders.pick if use == "pick" else lambda: getattr(orders, use)
            )
            assert "port=2" in repr(seen)


@pytest.mark.slow
@pytest.mark.usefixtures("long_wait")
@pytest.mark.parametrize("name", ["httpx", "httpx async", "requests", "urllib3", "aiohttp"])
async def test_first_post_after_sleep_goes_to_the_new_instance(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    async with (
        replicas(count=2) as servers,
        laptop(monkeypatch, servers.ports[0]) as machine,
        caller(name, waypost.Balancer(machine.client)) as call,
    ):
        await call("POST", "http://orders/")
        machine.drop_connections()
        await machine.move(servers.ports[1])
        machine.slept_s = 3_600

        await call("POST", "http://orders/")

        assert servers.requests == servers.ports


@pytest.mark.slow
@pytest.mark.parametrize("name", ["httpx", "httpx async"])
async def test_call_that_reaches_no_instance_waits_for_the_refresh(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(pauses.PauseDetector, "_hold_calls", lambda _: asyncio.sleep(0))
    async with (
        replicas(count=1, dead=1) as servers,
        laptop(monkeypatch, servers.ports[1]) as machine,
        caller(name, waypost.Balancer(machine.client)) as call,
    ):
        machine.drop_connections()
        await machine.move(servers.ports[0])
        machine.slept_s = 3_600

        assert (await call("POST", "http://orders/")).status == 200


@pytest.mark.usefixtures("long_wait")
@pytest.mark.virtual_time
async def test_old_view_is_used_if_the_registry_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    async with laptop(monkeypatch) as machine:
        machine.server.close()
        machine.drop_connections()
        machine.slept_s = 3_600

        await (orders := machine.client.service("orders")).ready()

        assert (orders.pick().port, orders.source) == (1, "cache")


@pytest.mark.virtual_time
async def test_old_view_is_used_if_the_registry_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    async with laptop(monkeypatch) as machine:
        machine.is_offline = True
        machine.slept_s = 3_600

        await (orders := machine.client.service("orders")).ready()

        assert orders.pick().port == 1
        assert not core_of(machine.client).pauses._trip.done()


@pytest.mark.usefixtures("long_wait")
@pytest.mark.virtual_time
async def test_surviving_connection_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    async with laptop(monkeypatch) as machine:
        machine.delay_s = 0.05
        await machine.move(2)
        machine.slept_s = 3_600

        await (orders := machine.client.service("orders")).ready()

        assert (orders.pick().port, len(machine.connections)) == (2, 1)


@pytest.mark.virtual_time
async def test_quiet_client_sends_no_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async with laptop(monkeypatch) as machine:
        machine.slept_s = 2 * pauses.QUIET_S

        await machine.client.service("orders").ready()

        assert core_of(machine.client).pauses._trip is None


@pytest.mark.virtual_time
async def test_second_pause_of_an_outage_waits_less(monkeypatch: pytest.MonkeyPatch) -> None:
    async with laptop(monkeypatch) as machine:
        machine.is_offline, machine.slept_s = True, 3_600
        await (orders := machine.client.service("orders")).ready()
        machine.slept_s *= 2
        began_s = time.monotonic()

        await orders.ready()

        assert time.monotonic() - began_s < 0.25


async def test_pick_does_not_hang_while_the_client_loop_is_blocked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with laptop(monkeypatch) as machine:
        monkeypatch.setattr(pauses.PauseDetector, "caller_timeout_s", 0.05)
        orders, log_handlers_lock = machine.client.service("orders"), threading.Lock()
        with log_handlers_lock:
            client_loop_of(machine.client).soon(log_handlers_lock.acquire)
            machine.slept_s = 3_600
            assert orders.pick().port == 1
            machine.slept_s *= 2
            await orders.ready()


@pytest.mark.usefixtures("long_wait")
@pytest.mark.virtual_time
async def test_attempt_from_before_the_sleep_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    async with laptop(monkeypatch) as machine:
        core_of(machine.client).channel._connect_timeout_s = 600
        machine.is_offline = True
        machine.connections[0].cancel()
        await wait_until(lambda: len(machine.connections) == 2, "the client reconnects")
        machine.drop_connections()
        await machine.move(2)
        machine.is_offline, machine.slept_s = False, 3_600

        await (orders := machine.client.service("orders")).ready()

        assert orders.pick().port == 2


@pytest.mark.virtual_time
async def test_call_that_reaches_no_instance_refreshes_the_view(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (
        replicas(count=1, dead=1) as servers,
        laptop(monkeypatch, servers.ports[1]) as machine,
        caller("httpx async", waypost.Balancer(machine.client)) as call,
    ):
        machine.delay_s = 0.5
        await machine.move(servers.ports[0])

        assert (await call("POST", "http://orders/")).status == 200


@pytest.mark.slow
@pytest.mark.parametrize("name", ["httpx", "httpx async"])
async def test_call_that_finds_no_instance_refreshes_the_view(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    async with (
        replicas(count=1) as servers,
        laptop(monkeypatch, servers.ports[0]) as machine,
        caller(name, waypost.Balancer(machine.client)) as call,
    ):
        await call("POST", "http://orders/")
        orders = machine.client.service("orders")
        await machine.client.deregister("orders", "o")
        await wait_until(lambda: not orders.records, "the view is empty")
        machine.delay_s = 0.5
        await machine.move(servers.ports[0])

        assert (await call("POST", "http://orders/")).status == 200


@pytest.mark.virtual_time
async def test_first_use_after_a_pause_ends_the_throttling_of_all_views(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with laptop(monkeypatch) as machine:
        orders, other = machine.client.service("orders"), machine.client.service("other")
        await other.ready()
        live_view = core_of(machine.client).views.find("orders")
        # The throttling must not end by itself.
        live_view.scheduler._throttled_until = time.monotonic() + 600
        await machine.move(2)
        await wait_until(
            lambda: [each.instance.port for each in list(live_view.view.records.values())] == [2]
        )
        machine.slept_s = 2 * pauses.QUIET_S

        await other.ready()

        assert orders.pick().port == 2


@pytest.mark.usefixtures("long_wait")
@pytest.mark.virtual_time
async def test_hung_node_is_skipped_after_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as hung:
        async with laptop(monkeypatch) as machine:
            channel = core_of(machine.client).channel
            channel._connect_timeout_s = 600
            channel._failover.learn([Address(*hung.getsockname())])
            machine.drop_connections()
            await machine.move(2)
            machine.slept_s = 3_600

            await (orders := machine.client.service("orders")).ready()

            assert orders.pick().port == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["httpx", "urllib3", "aiohttp"])
async def test_connection_to_a_replaced_instance_is_not_reused(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    async with (
        replicas(count=1) as servers,
        laptop(monkeypatch, servers.ports[0]) as machine,
        caller(name, waypost.Balancer(machine.client)) as call,
    ):
        await call("POST", "http://orders/")
        orders = machine.client.service("orders")
        before = orders.records
        await machine.move(servers.ports[0])
        await wait_until(
            lambda: orders.records not in ((), before), "the view has the new incarnation"
        )

        await call("POST", "http://orders/")

        assert servers.accepted == 2


@pytest.mark.slow
@pytest.mark.usefixtures("long_wait")
@pytest.mark.virtual_time
async def test_silent_registry_leaves_time_for_an_aiohttp_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (
        replicas(count=1) as servers,
        laptop(monkeypatch, servers.ports[0]) as machine,
        caller("aiohttp", waypost.Balancer(machine.client), timeout=4) as call,
    ):
        await call("POST", "http://orders/")
        machine.is_offline, machine.slept_s = True, 3_600

        # A POST would ask the kernel about its idle socket, which is only virtual.
        assert (await call("GET", "http://orders/")).status == 200
