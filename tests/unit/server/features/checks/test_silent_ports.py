"""A node tests the ports of native and Nacos providers whose connections have broken."""

import asyncio
import socket
import time
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from tests.support import nacos_peer, native_peer
from tests.support.nodes import LocalServer, running_server
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native.commands import Register
from waypost.model import Instance

pytestmark = pytest.mark.slow


async def register_and_reset(server: LocalServer, protocol: str, port: int) -> None:
    if protocol == "nacos":
        nacos = await nacos_peer.Peer.connect(server.addresses["nacos"])
        await nacos.register("orders", port)
        nacos.transport.abort()
        return
    native = await native_peer.Peer.connect(split_host_port(server.native_address))
    await native.hello()
    await native.attach(str(port), ttl_ms=15_000)
    await native.write(Register(Instance("orders", str(port), "127.0.0.1", port), str(port)))
    native.abort()


@pytest.mark.parametrize(
    "protocol", ["native", pytest.param("nacos", marks=pytest.mark.needs("nacos"))]
)
async def test_providers_stay_registered_until_their_ports_close(protocol: str) -> None:
    ahead_ns = 0

    async with running_server(clock=lambda: time.monotonic_ns() + ahead_ns) as server:
        node = server.node
        tested = node.sessions.record_port_test = Mock(wraps=node.sessions.record_port_test)

        async def advance(seconds: int) -> None:
            nonlocal ahead_ns
            for _ in range(seconds):
                ahead_ns += 10**9
                node.tick()
                await asyncio.sleep(0)

        with ExitStack() as stack:
            listeners = [
                stack.enter_context(socket.create_server(("127.0.0.1", free_port())))
                for _ in range(3)
            ]
            for listener in listeners:
                await register_and_reset(server, protocol, listener.getsockname()[1])
            await wait_until(
                lambda: tested.call_count >= 3,
                "the ports have been tested",
            )

            await advance(20)
            await wait_until(lambda: len(node.catalog.services.suspects) == 3, "all are silent")
            assert len((await server.request("/api/v1/services/orders")).json()["instances"]) == 3

            listeners[0].close()
            await advance(5)
            await wait_until(
                lambda: len(node.catalog.rows("orders")) == 2, "the dead provider is removed"
            )
