"""A single node and bare providers on virtual time, which a test can kill or pause separately."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import waypost
from tests.virtual.programs import Node, Program
from waypost._server.cluster.node_config import NodeConfig


async def start_node(data_dir: Path | None = None) -> Node:
    """Start a node that requires no token. Without a directory, it keeps its data in memory."""
    node = Node("node")
    node.config = NodeConfig(address=node.address, data_dir=str(data_dir or ""))
    await node.start()
    return node


async def start_provider(node: Node, instance_id: str, **lease: float) -> Program:
    """Start a process that keeps an instance of "orders" registered, but does not listen."""

    class BareProvider(Program):
        @asynccontextmanager
        async def _running(self) -> AsyncIterator[None]:
            async with waypost.connect(node.address, cache_dir=None) as registry:
                await registry.register("orders", port=9000, id=instance_id, **lease)
                yield

    provider = BareProvider(instance_id)
    await provider.start()
    return provider
