"""An in-memory node that serves the HTTP API on its own port, for a single test."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import httpx2

from waypost._server.api.http_server.dispatcher import ApiDispatcher
from waypost._server.api.http_server.hosts import Hosts
from waypost._server.api.http_server.server import HttpServer
from waypost._server.api.rest.app import RestApi
from waypost._server.app import build_features
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.features.container import Features
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.views.unfiltered import LocalView
from waypost._server.transport.dialer import Dialer

INSTANCE = {"host": "127.0.0.1", "port": 9, "ttl": 0}


class World:
    def __init__(
        self, node: Node, features: Features, server: HttpServer, address: tuple[str, int]
    ) -> None:
        self.node = node
        self.features = features
        self.registry = features.registry
        self.server = server
        self.host, self.port = address
        self.client = httpx2.AsyncClient(
            base_url=f"http://{self.host}:{self.port}", timeout=10, verify=False
        )

    async def get(self, path: str, status: int = 200, **options: Any) -> Any:
        return (await self.request("GET", path, status, **options)).json()

    async def put(self, path: str, body: object, status: int | None = None) -> Any:
        return (await self.request("PUT", path, status, json=body)).json()

    async def post(self, path: str, body: object = None, status: int | None = None) -> Any:
        return (await self.request("POST", path, status, json=body)).json()

    async def delete(self, path: str, status: int | None = None) -> Any:
        return (await self.request("DELETE", path, status)).json()

    async def request(
        self, method: str, path: str, status: int | None = None, **options: Any
    ) -> httpx2.Response:
        response = await self.client.request(method, path, **options)
        assert status is None or response.status_code == status, response.text
        if response.is_error and method != "HEAD":
            check_problem(response)
        return response

    async def register(self, service: str, instance_id: str, **fields: object) -> Any:
        return await self.put(f"{of(service)}/instances/{instance_id}", {**INSTANCE, **fields})

    async def raw(self, request: bytes) -> bytes:
        """What comes back for these bytes until the server closes."""
        reader, writer = await asyncio.open_connection(self.host, self.port)
        try:
            writer.write(request)
            async with asyncio.timeout(10):
                return await reader.read()
        finally:
            writer.close()
            await writer.wait_closed()


def of(service: str) -> str:
    return f"/api/v1/services/{service}"


def check_problem(response: httpx2.Response) -> None:
    """Every error is told in the same form."""
    assert response.headers["content-type"] == "application/problem+json"
    problem = response.json()
    assert problem["status"] == response.status_code
    assert problem["type"] == f"urn:waypost:error:{problem['code']}"
    assert problem["title"]
    assert problem["detail"]
    assert problem["retryable"] in (True, False)


def reading_through(view: type[LocalView]) -> Callable[[Node], NodeRegistry]:
    """Return a factory of registries that read through a subclass of the local view."""

    def make(node: Node) -> NodeRegistry:
        registry = NodeRegistry(node)
        registry.unfiltered = view(node, None, registry.rollback)
        return registry

    return make


def server_of(features: Features, host: str = "127.0.0.1", port: int = 0) -> HttpServer:
    registry = features.registry
    return HttpServer(
        ApiDispatcher(registry, RestApi(features, registry.unfiltered), {}, Hosts()),
        registry.files,
        host,
        port,
    )


@asynccontextmanager
async def opened(
    make: Callable[[Node], NodeRegistry] = NodeRegistry, dialer: Dialer | None = None
) -> AsyncIterator[World]:
    failures: list[BaseException] = []
    node = await open_node(NodeConfig(), on_fatal=failures.append)
    features = build_features(make(node), dialer)
    server = server_of(features)
    there = World(node, features, server, await server.start())
    try:
        yield there
    finally:
        await there.client.aclose()
        await server.stop()
        await node.stop()
    assert not failures


async def until(condition: Callable[[], bool]) -> None:
    """Wait for what nobody announces."""
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.005)
