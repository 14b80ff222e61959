"""An in-process cluster of three durable nodes that can be stopped and restarted."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig

NAMES = ("a", "b", "c")


class Three:
    """The nodes by name; those that are stopped are not in ``up``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.addresses = dict(zip(NAMES, _free_addresses(len(NAMES)), strict=True))
        self.up: dict[str, Server] = {}

    @property
    def address(self) -> str:
        """All addresses, as a client is given them."""
        return ",".join(self.addresses.values())

    async def start(self, *names: str) -> None:
        """Start these, or all; returns when they take writes."""
        nodes = {name: self._node(name) for name in names or NAMES}
        await asyncio.gather(*(node.start() for node in nodes.values()))
        self.up.update(nodes)
        await self.led()

    async def led(self) -> str:
        """Wait until somebody leads whom all know, and return its name."""
        async with asyncio.timeout(20):
            while True:
                leaders = {node.node.leader for node in self.up.values()}
                if len(leaders) == 1 and (leader := leaders.pop()) in self.up:
                    return leader
                await asyncio.sleep(0.01)

    async def kill(self, *names: str) -> None:
        """Stop these without a word to anybody: no client is told, no other node takes over."""
        for name in names:
            server = self.up.pop(name)
            server.native.shut()
            for connection in server.native.connections:
                connection.abort()
            await server.stop_listeners()
            await server.node.stop()

    async def stop(self, *names: str) -> None:
        """Stop these as a restart does."""
        for name in names or list(self.up):
            await self.up.pop(name).stop()

    def name_of(self, address: object) -> str:
        """Which node is there."""
        return next(name for name, each in self.addresses.items() if each == str(address))

    def _node(self, name: str) -> Server:
        address = self.addresses[name]
        config = NodeConfig(
            name=name,
            data_dir=str(self._directory / name),
            address=address,
            initial_cluster=self.addresses,
        )
        return Server(
            ServerConfig(node=config, native_port=int(address.rpartition(":")[2]), http_port=None)
        )


@asynccontextmanager
async def three_nodes(directory: Path) -> AsyncIterator[Three]:
    """Start a cluster of three nodes, and kill them on exit."""

    three = Three(directory)
    await three.start()
    try:
        async with asyncio.timeout(60):
            yield three
    finally:
        await three.kill(*three.up)


def _free_addresses(count: int) -> list[str]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    for each in sockets:
        each.close()
    return addresses
