"""A gRPC client for the xDS streams that an agent relays."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
from envoy.service.discovery.v3 import discovery_pb2

from tests.compat.agent.running import RunningAgent
from tests.compat.xds.unit.grpc_client import ports
from tests.support.waiting import TIMEOUT_S
from waypost._compat.xds.resources import EDS, LDS
from waypost._compat.xds.server import SERVICE

ADS = f"/{SERVICE}/StreamAggregatedResources"


class Client:
    """A gRPC client with one stream."""

    def __init__(self, call: Any) -> None:
        self.call = call

    async def request(self, kind: str, name: str, **fields: str) -> None:
        request = discovery_pb2.DiscoveryRequest(type_url=kind, resource_names=[name], **fields)
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
            await self.call.write(request.SerializeToString())

    async def receive(self) -> Any:
        return discovery_pb2.DiscoveryResponse.FromString(await self.call.read())

    async def resolve(self, service: str) -> set[int]:
        """Request a listener and then the endpoints, as gRPC does, and return the ports."""
        for kind in (LDS, EDS):
            await self.request(kind, service)
            response = await self.receive()
            await self.request(kind, service, response_nonce=response.nonce)
        return ports(response)

    async def status(self) -> str:
        with contextlib.suppress(grpc.RpcError):
            while await self.call.read():
                pass
        return f"{(await self.call.code()).name}: {await self.call.details()}"


@contextlib.asynccontextmanager
async def client_of(
    agent: RunningAgent, token: str = "", *metadata: tuple[str, str], method: str = ADS
) -> AsyncIterator[Client]:
    own_connection = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(agent.agent.addresses["xds"], own_connection) as channel:
        sent = [("x-consul-token", token), *metadata]
        yield Client(channel.stream_stream(method)(metadata=sent, timeout=TIMEOUT_S))


async def resolve(agent: RunningAgent, service: str, token: str = "") -> set[int]:
    async with client_of(agent, token) as client:
        return await client.resolve(service)


async def refusal(agent: RunningAgent, token: str = "", *metadata: tuple[str, str]) -> str:
    async with client_of(agent, token, *metadata) as client:
        await client.request(LDS, "web")
        return await client.status()
