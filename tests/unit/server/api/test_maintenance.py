"""An operator's maintenance is independent of the provider's own requests."""

from msgspec.structs import replace

from tests.support.nodes import LocalServer
from tests.support.secured import bearer
from tests.unit.server.api.tokens import token_for
from waypost._server.catalog.instances.overrides import DRAIN_RETAINED_MS, RETAINED_MS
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


async def test_health_report_does_not_end_maintenance(server: LocalServer) -> None:
    await restart(server)
    await send(server, f"PUT {REST}/drain")
    await server.request(f"{REST}/health", method="POST", json={"health": "passing"})
    assert health(server) == "draining"


async def test_override_without_instance_is_listed_until_it_expires(server: LocalServer) -> None:
    await restart(server)
    await send(server, f"PUT {REST}/drain")
    await server.registry.deregister("orders", "o-1")
    (listed,) = (await server.request("/api/v1/overrides")).json()["overrides"]
    assert (listed["id"], listed["enabled"]) == ("o-1", False)
    assert RETAINED_MS < listed["expires_in_ms"] <= DRAIN_RETAINED_MS
    table, key = server.node.catalog.overrides, ("orders", "o-1")
    table.gone[key] -= DRAIN_RETAINED_MS
    table.layers[key] = replace(table.layers[key], removed_ms=table.gone[key])
    assert (await server.request("/api/v1/overrides")).json()["overrides"] == []


async def test_undo_leaves_the_providers_own_drain(server: LocalServer) -> None:
    await restart(server)
    for line in f"PUT {REST}/drain", f"POST {REST}/drain", f"DELETE {REST}/drain":
        await send(server, line)
    assert health(server) == "draining"
