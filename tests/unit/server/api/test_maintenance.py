"""Tests that an operator's maintenance is one state in all APIs, and that a provider's is not."""

import pytest
from msgspec.structs import replace

from tests.support.nodes import LocalServer
from tests.support.secured import bearer
from tests.unit.server.api.tokens import act_as, enforce, token_for
from waypost._protocol.access.identities import Grants
from waypost._server.catalog.overrides import DRAIN_RETAINED_MS, RETAINED_MS
from waypost.model import Instance

REST = "/api/v1/services/orders/instances/o-1"
CONSUL = "/v1/agent/service/maintenance/o-1?node=machine&enable="
EUREKA = "/eureka/apps/ORDERS/o-1"
BEGIN = {
    "rest": f"PUT {REST}/drain",
    "consul": f"PUT {CONSUL}true",
    "eureka": f"PUT {EUREKA}/status?value=OUT_OF_SERVICE",
    "eureka-down": f"PUT {EUREKA}/status?value=DOWN",
}
END = {
    "rest": f"DELETE {REST}/drain",
    "consul": f"PUT {CONSUL}false",
    "eureka": f"DELETE {EUREKA}/status",
    "eureka-up": f"PUT {EUREKA}/status?value=UP",
}
GRANTS = {
    "provider": Grants(register=("orders",)),
    "shared": Grants(register=("orders",), operate=("orders",)),
    "ops": Grants(operate=("orders",)),
}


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


@pytest.mark.slow
@pytest.mark.parametrize("begin", BEGIN)
async def test_maintenance_outlives_restart_and_ends_in_any_api(
    server: LocalServer, begin: str
) -> None:
    await restart(server)
    for end in END.values():
        await send(server, BEGIN[begin])
        assert await restart(server) == "draining"
        await server.request("/v1/agent/health/service/id/o-1?node=machine", 503)
        shown = (await server.request(EUREKA, headers={"accept": "application/json"})).json()
        status = "DOWN" if begin == "eureka-down" else "OUT_OF_SERVICE"
        assert shown["instance"]["status"] == shown["instance"]["overriddenstatus"] == status
        await send(server, end)
        assert health(server) == await restart(server) == "passing"


async def test_consul_shows_the_reason_and_keeps_the_providers_health(server: LocalServer) -> None:
    await restart(server)
    await server.registry.set_health("orders", "o-1", "critical", "ill")
    await send(server, f"PUT {CONSUL}true&reason=disk")
    checks = (await server.request("/v1/agent/checks?node=machine")).json()
    assert checks["_service_maintenance:o-1"]["Notes"] == "disk"
    await send(server, END["consul"])
    assert health(server) == "critical"


@pytest.mark.parametrize(
    ("line", "host"),
    [
        (f"{BEGIN['eureka']}&lastDirtyTimestamp=1", "127.1.0.1"),
        (BEGIN["eureka"], "127.0.0.1"),
        (BEGIN["consul"], "127.0.0.1"),
        ("PUT /v1/agent/service/maintenance/o-1?enable=true", "127.1.0.1"),
        (f"POST {REST}/drain", "127.1.0.1"),
    ],
)
async def test_providers_own_request_ends_with_its_registration(
    server: LocalServer, line: str, host: str
) -> None:
    node = "machine" if "node=" in line else server.node.name
    await restart(server, host, node)
    await send(server, line)
    assert health(server) != "passing"
    assert await restart(server, host, node) == "passing"


@pytest.mark.parametrize(
    ("registrant", "sender", "host", "after_restart"),
    [
        ("provider", "provider", "127.1.0.1", "passing"),
        ("provider", "ops", "127.0.0.1", "draining"),
        ("shared", "shared", "127.0.0.1", "passing"),
        ("shared", "shared", "127.1.0.1", "draining"),
    ],
)
async def test_token_identifies_the_sender(
    server: LocalServer, registrant: str, sender: str, host: str, after_restart: str
) -> None:
    await enforce(server, GRANTS)
    act_as(server, registrant)
    for api in ("consul", "eureka"):
        await restart(server, host)
        await send(server, BEGIN[api], sender)
        assert health(server) != "passing"
        assert await restart(server, host) == after_restart
        await send(server, END[api], "provider")
        assert health(server) == after_restart
        await send(server, END[api], "ops")
        assert health(server) == "passing"


async def test_health_report_does_not_end_maintenance(server: LocalServer) -> None:
    await restart(server)
    await send(server, BEGIN["rest"])
    await server.request(f"{REST}/health", method="POST", json={"health": "passing"})
    assert health(server) == "draining"


async def test_override_without_instance_is_listed_until_it_expires(server: LocalServer) -> None:
    await restart(server)
    await send(server, BEGIN["rest"])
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
    for line in BEGIN["rest"], f"POST {REST}/drain", END["rest"]:
        await send(server, line)
    assert health(server) == "draining"
