"""Helpers that run in-process nodes on etcd and inspect their state."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from waypost._protocol.wire import Resolve
from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.engine.etcd.external_log import EtcdEpoch
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost.model import Instance


class Member:
    """A node and its verbs."""

    def __init__(self, node: Node, failures: list[BaseException]) -> None:
        self.node = node
        self.failures = failures
        self.registry = NodeRegistry(node)

    @property
    def part(self) -> EtcdEpoch:
        assert isinstance(self.node.engine, MemberEngine)
        part = self.node.engine._external
        assert isinstance(part, EtcdEpoch)
        return part

    async def register(self, n: int, version: str = "1") -> int:
        instance = Instance("orders", f"o-{n}", "127.1.0.1", 8000 + n, version=version)
        await self.registry.register(instance, ttl_ms=0)
        return self.node.revision

    async def state(self) -> dict[str, str]:
        """What a linearizable read sees."""
        await self.node.barrier()
        result = await self.registry.unfiltered.resolve(Resolve("orders"))
        return {r.instance.id: r.instance.version for r in result.records}

    def local(self) -> dict[str, str]:
        """What this node knows now."""
        records = self.node.catalog.service("orders") or {}
        return {key: record.instance.version for key, record in records.items()}


@contextlib.asynccontextmanager
async def member(settings: EtcdSettings, name: str = "a") -> AsyncIterator[Member]:
    failures: list[BaseException] = []
    config = ServerConfig(node=NodeConfig(name=name, etcd=settings), native_port=0, http_port=None)
    server = Server(config, on_fatal=failures.append)
    await server.start()
    try:
        yield Member(server.node, failures)
    finally:
        await server.stop()


async def until(condition: Callable[[], bool], seconds: float = 20.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.01)
