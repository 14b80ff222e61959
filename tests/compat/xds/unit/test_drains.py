"""A drain waits for the xDS clients that have a stream."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc.aio
import pytest
from envoy.service.discovery.v3 import discovery_pb2
from google.rpc import status_pb2

from tests.compat.xds.unit.drains import LONG_MS, begin_drain, drain
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.unit.server.api.tokens import act_as, token_for
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._compat.xds import server as xds_server
from waypost._compat.xds import stream_handler
from waypost._compat.xds.resources import EDS
from waypost.errors import Rejected

pytestmark = pytest.mark.slow


class Client:
    """A stream that has requested the endpoints of some services."""

    def __init__(self, call: Any, names: tuple[str, ...]) -> None:
        self.call, self.names = call, names

    async def send(self, **fields: Any) -> None:
        request = discovery_pb2.DiscoveryRequest(
            type_url=EDS, resource_names=self.names, node={"id": "frontend"}, **fields
        )
        await self.call.write(request.SerializeToString())

    async def receive(self) -> str:
        return str(discovery_pb2.DiscoveryResponse.FromString(await self.call.read()).nonce)

    async def accept(self) -> None:
        await self.send(response_nonce=await self.receive())


@contextlib.asynccontextmanager
async def connect(server: LocalServer, *names: str, identity: str = "") -> AsyncIterator[Client]:
    metadata = [("x-consul-token", token_for(identity))] if identity else []
    async with grpc.aio.insecure_channel(server.addresses["xds"]) as channel:
        method = channel.stream_stream(f"/{xds_server.SERVICE}/StreamAggregatedResources")
        client = Client(method(metadata=metadata), names)
        await client.send()
        await client.accept()
        yield client


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        await server.register("web", "a")
        yield server


def consumers(server: LocalServer) -> list[tuple[str, str]]:
    return [(e.consumer, e.service) for e in server.node.observers.consumers.dependencies()]


async def allow(server: LocalServer, name: str, grants: Grants) -> None:
    token_hash = sha256_of(token_for(name))
    request = AccessRequest("allow", name, grants, token_hash, replaces=True, anyway=True)
    await server.features.identities.handle(request)


async def secure(server: LocalServer) -> None:
    await allow(server, "ann", Grants(admin=True))
    act_as(server, "ann")
    await allow(server, "shop", Grants(resolve=("web",)))
    await server.features.identities.handle(AccessRequest("enforce", anyway=True))


async def test_drain_waits_for_the_ack(server: LocalServer) -> None:
    async with connect(server, "web") as client, connect(server, "other"):
        assert await drain(server) == (1, 1)

        task = asyncio.create_task(drain(server, LONG_MS))
        await client.accept()
        assert await task == (1, 0)


async def test_rejected_update_is_not_a_confirmation(server: LocalServer) -> None:
    async with connect(server, "web") as client:
        task = asyncio.create_task(drain(server, 300))
        error = status_pb2.Status(code=3, message="no")
        await client.send(response_nonce=await client.receive(), error_detail=error)
        assert await task == (1, 1)
        assert await drain(server) == (1, 1)

        await server.register("web", "b", port=2)
        await client.accept()
        assert await drain(server, LONG_MS) == (1, 0)


async def test_later_changes_do_not_delay_a_confirmation(server: LocalServer) -> None:
    async with connect(server, "web") as client:
        task = asyncio.create_task(drain(server, LONG_MS))
        for port in range(1, 100):
            nonce = await client.receive()
            await server.register("web", f"i{port}", port=port)
            await asyncio.sleep(0.02)  # Let the change reach the stream before the ACK does.
            await client.send(response_nonce=nonce)
            if task.done():
                break
        assert task.result() == (1, 0)


@pytest.mark.open_registry("A secured node names a caller by its identity.")
async def test_client_is_a_consumer_until_it_leaves(server: LocalServer) -> None:
    async with connect(server, "web"):
        assert consumers(server) == [("frontend", "web")]
    await wait_until(lambda: not consumers(server), "the stream ends")

    assert await drain(server) == (0, 0)


@pytest.mark.parametrize("is_silent", [False, True])
async def test_stream_that_ends_during_a_drain_fails_it_only_after_silence(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, is_silent: bool
) -> None:
    monkeypatch.setattr(stream_handler, "_UNANSWERED_S", 0 if is_silent else TIMEOUT_S)
    async with connect(server, "web"):
        task = await begin_drain(server, 1_000 if is_silent else LONG_MS)

    assert await task == (1, int(is_silent))


@pytest.mark.open_registry("It secures the registry by itself.")
async def test_denied_client_is_logged_and_delays_no_drain(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    notes: list[tuple[str, ...]] = []
    monkeypatch.setattr(xds_server.ClientInfo, "note", lambda _, *note: notes.append(note))
    await server.register("pay", "a")
    await secure(server)

    async with connect(server, "web", "pay", identity="shop"):
        assert ("denied", "resolve pay") in notes
        assert consumers(server) == [("shop", "web")]
        assert await drain(server, service="pay") == (0, 0)


@pytest.mark.open_registry("It secures the registry by itself.")
async def test_grant_of_a_subscription_is_in_use(server: LocalServer) -> None:
    await secure(server)
    async with connect(server, "web", identity="shop"):
        with pytest.raises(Rejected, match="resolve 'web'"):
            await server.features.identities.handle(AccessRequest("allow", "shop", replaces=True))


@pytest.mark.open_registry("It secures the registry by itself.")
async def test_disconnected_client_fails_only_the_running_drain(server: LocalServer) -> None:
    await secure(server)
    async with connect(server, "web", identity="shop"):
        task = await begin_drain(server, 1_000)
        await allow(server, "shop", Grants(namespace="other"))
        await wait_until(lambda: not consumers(server), "the node has ended the stream")

    assert await task == (1, 1)
    assert await drain(server) == (0, 0)
