"""Run in-process nodes on etcd, and inspect their state."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from msgspec.structs import replace

from tests.support.etcd import etcd_epoch
from tests.support.nodes import LocalServer, server_config
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.engine.etcd.epoch_connection import EtcdEpoch
from waypost._server.etcd_client.settings import EtcdSettings


class EtcdNode(LocalServer):
    """A node whose tests use numbered instances of the service "orders"."""

    @property
    def epoch(self) -> EtcdEpoch:
        return etcd_epoch(self.node)

    @property
    def members(self) -> tuple[str, ...]:
        return self.node.engine.status.members

    async def add(self, n: int, version: str = "1") -> int:
        """Register the instance "o-N", and return the node's revision."""
        await self.register("orders", f"o-{n}", host="127.1.0.1", port=8000 + n, version=version)
        return self.node.revision

    def local(self) -> dict[str, str]:
        """Return the version of each instance that this node has applied."""
        records = self.node.catalog.service("orders") or {}
        return {key: record.instance.version for key, record in records.items()}

    async def state(self) -> dict[str, str]:
        """Return the version of each instance, including all acknowledged writes."""
        await self.node.barrier()
        return self.local()


@contextlib.asynccontextmanager
async def running(config: NodeConfig) -> AsyncIterator[EtcdNode]:
    """Run a node on a free port. The test must check ``fatal_errors`` itself."""
    server = EtcdNode(server_config(config, http_port=None))
    await server.start()
    try:
        yield server
    finally:
        if server.is_running:
            await server.stop()


def credentials_of(settings: EtcdSettings) -> EtcdSettings:
    """Return the settings of a node with a disk, which learns the rest from a switch to etcd."""
    return replace(settings, endpoints=())


def diskless(
    settings: EtcdSettings, name: str = "a", **options: Any
) -> contextlib.AbstractAsyncContextManager[EtcdNode]:
    """Run a diskless node. The options are fields of ``NodeConfig``."""
    return running(NodeConfig(name=name, etcd=settings, **options))
