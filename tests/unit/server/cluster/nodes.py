"""Helpers that run in-process nodes with the settings that an operator would use."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.ports import free_ports
from waypost._protocol.wire import ClusterRequest, ClusterState
from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost.errors import Unavailable
from waypost.model import Instance


class World:
    """Nodes with addresses of their own, each started as its operator would start it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        ports = free_ports(5)
        self.line = {n: f"127.0.0.1:{p}" for n, p in zip("abcde", ports, strict=True)}
        self.up: dict[str, Server] = {}

    async def start(self, *names: str, engine: str = "raft", **options: object) -> None:
        """Start these nodes; without options they are the initial cluster."""
        nodes: dict[str, Server] = {}
        given = options or {"initial_cluster": {name: self.line[name] for name in "abc"}}
        for name in names:
            config = NodeConfig(
                name=name,
                data_dir=str(self.directory / name),
                address=self.line[name],
                engine=engine,
                **given,  # type: ignore[arg-type]
            )
            port = int(self.line[name].rpartition(":")[2])
            nodes[name] = Server(ServerConfig(node=config, native_port=port, http_port=None))
        await asyncio.gather(*(node.start() for node in nodes.values()))
        self.up |= nodes

    async def stop(self) -> None:
        """Stop all of them."""
        up, self.up = self.up, {}
        await asyncio.gather(*(node.stop() for node in up.values()))

    async def request(self, *request: str) -> ClusterState:
        """Ask any node about the members."""
        return await next(iter(self.up.values())).registry.cluster(ClusterRequest(*request))  # type: ignore[arg-type]

    async def until(self, what: Callable[[ClusterState], bool]) -> None:
        """Wait until these are the members."""
        async with asyncio.timeout(20):
            while not what(await self.request("status")):
                await asyncio.sleep(0.02)

    async def until_they_vote(self, names: str) -> None:
        """Wait until these are the members."""
        await self.until(
            lambda state: sorted(m.name for m in state.members if m.votes) == sorted(names)
        )

    async def register(self, name: str, instance_id: str) -> None:
        """Register an instance at a node, even if a leader is being elected."""
        instance = Instance("orders", instance_id, "127.1.0.1", 8000)
        async with asyncio.timeout(20):
            while True:
                with contextlib.suppress(Unavailable):
                    await self.up[name].registry.register(instance, ttl_ms=0)
                    return
                await asyncio.sleep(0.02)

    async def holds_all(self, name: str) -> None:
        """Whether a node has what was registered before the disaster, and can add to it."""
        await self.register(name, f"by-{name}")
        assert {"before", f"by-{name}"} <= set(self.up[name].node.catalog.service("orders") or ())


@asynccontextmanager
async def scenario(directory: Path) -> AsyncIterator[World]:
    world = World(directory)
    try:
        yield world
    finally:
        await world.stop()
