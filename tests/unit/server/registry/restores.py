"""Imitate a restore on a running node, and find the instances that are unconfirmed."""

from tests.support.nodes import LocalServer
from tests.support.sites import ids
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import Instance, Record

CONSUL, DNS = "/v1/health/service/orders?passing", "orders.service.waypost"


async def lease(server: LocalServer, number: int, version: str = "", ttl_ms: int = 60_000) -> None:
    instance = Instance("orders", str(number), f"127.0.0.{number}", 80, version=version)
    await server.registry.register(instance, ttl_ms=ttl_ms)


async def mark(server: LocalServer) -> None:
    """Do what a node does when it starts after a restore."""
    server.node.restore.begin("restored")
    await server.node.restore.recorded()


def records(server: LocalServer) -> list[Record]:
    return list(server.node.catalog.records("orders"))


def unconfirmed(server: LocalServer) -> list[str]:
    return ids(filter(is_unconfirmed, records(server)))
