"""Tests for the round trips and log entries that a secured client needs to connect."""

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.support.nodes import LocalServer
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.access.identities import Grants
from waypost._client.core import ClientCore
from waypost._client.provider import session
from waypost._client.registry import Registry
from waypost._client.settings.options import connect_options
from waypost._server.features.checks import reachability
from waypost.errors import Denied

pytestmark = pytest.mark.slow


def client_of(connection_string: str, **options: Any) -> Registry:
    """Start a client on the test's event loop, so that it connects only when the test waits."""
    return Registry(ClientCore(connect_options(connection_string, cache_dir=None, **options)))


@contextlib.asynccontextmanager
async def relayed(server: LocalServer, packets: int) -> AsyncIterator[str]:
    """Yield the address of a relay that drops all but the first packets of each connection."""
    host, port = server.native_address.split(":")

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, count: int) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                if (count := count - 1) >= 0:
                    writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_node, to_node = await asyncio.open_connection(host, int(port))
        await asyncio.gather(copy(reader, to_node, packets), copy(from_node, writer, 1 << 30))

    def start(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.create_task(relay(reader, writer))

    async with (
        asyncio.TaskGroup() as tasks,
        await asyncio.start_server(start, "127.0.0.1", 0) as listener,
    ):
        yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"


@pytest.mark.virtual_time
async def test_client_connects_and_reconnects_with_three_packets_and_one_entry(
    server: LocalServer,
) -> None:
    line, node = connection_string_for(server, await allow(server, "orders")), server.node
    async with (
        relayed(server, packets=3) as address,
        client_of(line.replace(server.native_address, address), timeout=60) as registry,
    ):
        before = node.revision
        watch = registry.watch("orders")
        await registry.register("orders", port=9, ttl=60, grace=60)
        await watch.ready()
        assert node.revision == before + 1

        first = await registry._channel.connected()
        first.abort("closed by the test")

        def is_attached_again() -> bool:
            is_new = registry._channel.connection not in (None, first)
            return is_new and registry._session._attachment.is_attached

        await wait_until(is_attached_again, "the session is attached again")
        await wait_until(lambda: len(node.observers.watches) == 1, "the watch has resumed")
        assert node.revision <= before + 3  # The node may have noticed the broken connection.


async def test_denied_session_leaves_nothing_to_deregister(server: LocalServer) -> None:
    await administer(server, "allow", ANYONE, Grants(resolve=("*",)))
    async with client_of(server.native_address, timeout=0.2) as registry:
        registration = await registry.register("orders", port=9)
        session = registry._session
        (desired,) = session.desired_state
        await wait_until(lambda: isinstance(session.refusal(desired), Denied), "it is denied")

        session.leave(desired)

        await wait_until(lambda: registration.state == "left", "the registration has ended")


async def test_client_skips_its_address_test_if_the_node_has_no_room(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reachability, "TESTS_PER_S_MAX", 0)
    monkeypatch.setattr(session, "VERIFY_PAUSE_S", 3_600)
    monkeypatch.setattr(session, "VERIFY_AFTER_S", (3_600,))  # An attempt would never end.
    async with client_of(connection_string_for(server, await allow(server, "orders"))) as registry:
        await registry.register("orders", port=80)

        await asyncio.gather(*registry._session._tasks)


async def test_closed_connection_does_not_keep_its_tls_state(server: LocalServer) -> None:
    line = connection_string_for(server, await allow(server, "orders"))
    async with client_of(line) as registry:
        await registry.register("orders", host="127.0.0.1", port=9)
        present = server.registry.connection_tracker.present
        (client,) = (each for each in present if each.principal and each.transport)
        assert client.transport is not None
        tls = weakref.ref(client.transport.get_extra_info("ssl_object"))

    await wait_until(lambda: tls() is None, "the TLS state is freed")
    assert client not in present
