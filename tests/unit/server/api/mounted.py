"""An in-memory registry and a client for the APIs that share its HTTP port."""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import httpx2

from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.registry.operations.services import NodeRegistry
from waypost.model import Health, Instance


class Mounted:
    """It, and a client of it."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.registry: NodeRegistry = server.registry
        self.features = server.features
        self.client = httpx2.AsyncClient(
            base_url=f"http://{server.http_address}", timeout=10, verify=False
        )

    async def request(
        self, path: str, status: int = 200, *, method: str = "GET", **options: Any
    ) -> httpx2.Response:
        response = await self.client.request(method, path, **options)
        assert response.status_code == status, response.text
        return response

    async def register(
        self, service: str, instance_id: str, *, health: Health = "passing", **fields: Any
    ) -> None:
        instance = Instance(service, instance_id, **{"host": "10.0.0.1", "port": 8000, **fields})
        await self.registry.register(instance, ttl_ms=0, health=health)


@asynccontextmanager
async def mounted(
    config: NodeConfig | None = None, clock: Callable[[], int] = time.monotonic_ns, **options: Any
) -> AsyncIterator[Mounted]:
    failures: list[BaseException] = []
    server = Server(
        ServerConfig(node=config or NodeConfig(), native_port=0, http_port=0, **options),
        clock=clock,
        on_fatal=failures.append,
    )
    await server.start()
    there = Mounted(server)
    try:
        yield there
    finally:
        await there.client.aclose()
        await server.stop()
    assert not failures
