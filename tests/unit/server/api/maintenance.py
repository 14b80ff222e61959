"""Restart an instance of ``orders``, and send the requests that begin or end its maintenance."""

from tests.support.nodes import LocalServer
from tests.support.secured import bearer
from tests.unit.server.api.tokens import token_for
from waypost.model import Instance

REST = "/api/v1/services/orders/instances/o-1"


async def send(server: LocalServer, line: str, identity: str = "") -> None:
    method, path = line.split()
    headers = bearer(token_for(identity)) if identity else {}
    await server.request(path, method=method, headers=headers)


async def restart(server: LocalServer, host: str = "127.1.0.1", node: str = "machine") -> str:
    """Remove the instance if it exists, register it again, and return its health."""
    if server.node.catalog.service("orders"):
        await server.registry.deregister("orders", "o-1")
    await server.registry.register(Instance("orders", "o-1", host, 80, node=node), ttl_ms=0)
    return health(server)


def health(server: LocalServer) -> str:
    return server.node.catalog.services.record(("orders", "o-1")).health
