"""An operator's maintenance is independent of the provider's own requests."""

from msgspec.structs import replace

from tests.support.nodes import LocalServer
from tests.unit.server.api.maintenance import REST, health, restart, send
from waypost._server.catalog.instances.overrides import DRAIN_RETAINED_MS, RETAINED_MS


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
