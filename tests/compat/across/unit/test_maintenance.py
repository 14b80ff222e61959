"""Tests that an operator's maintenance is one state in all APIs, and that a provider's is not."""

import pytest

from tests.support.nodes import LocalServer
from tests.support.secured import bearer
from tests.unit.server.api.maintenance import REST, health, restart, send
from tests.unit.server.api.tokens import act_as, enforce, token_for
from waypost._base.protocol.access.identities import Grants

pytestmark = pytest.mark.needs("consul", "eureka")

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


@pytest.mark.slow
@pytest.mark.parametrize("begin", BEGIN)
@pytest.mark.grants("operate")
async def test_maintenance_ends_in_any_api(server: LocalServer, begin: str) -> None:
    await restart(server)
    for end in END.values():
        await send(server, BEGIN[begin])
        if not begin.startswith("eureka"):
            assert await restart(server) == "draining"
        assert health(server) == "draining"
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
    await restart(server, host)
    await send(server, BEGIN["consul"], sender)
    assert health(server) != "passing"
    assert await restart(server, host) == after_restart
    await send(server, END["consul"], "provider")
    assert health(server) == after_restart
    await send(server, END["consul"], "ops")
    assert health(server) == "passing"


async def register_with_eureka(server: LocalServer) -> str:
    instance = {"instanceId": "o-1", "app": "ORDERS", "hostName": "a", "ipAddr": "127.1.0.1"}
    await server.request(
        "/eureka/apps/ORDERS",
        204,
        method="POST",
        json={"instance": instance | {"status": "UP", "dataCenterInfo": {"name": "MyOwn"}}},
        headers=bearer(token_for("provider")),
    )
    return health(server)


@pytest.mark.parametrize("sender", GRANTS)
@pytest.mark.parametrize("begin", ["eureka", "eureka-down"])
async def test_deregistration_ends_a_eureka_override(
    server: LocalServer, begin: str, sender: str
) -> None:
    await enforce(server, GRANTS)
    await register_with_eureka(server)

    await send(server, BEGIN[begin], sender)
    assert await register_with_eureka(server) != "passing"
    await send(server, f"DELETE {EUREKA}", "provider")
    assert await register_with_eureka(server) == "passing"

    await send(server, BEGIN[begin], sender)
    assert await restart(server) == "passing"  # The removal may come from any API.


@pytest.mark.parametrize("order", [("rest", "eureka"), ("eureka", "rest"), ("consul", "eureka")])
async def test_eureka_deregistration_keeps_the_drain_of_another_api(
    server: LocalServer, order: tuple[str, str]
) -> None:
    await enforce(server, GRANTS)
    act_as(server, "provider")
    await restart(server)
    for api in order:
        await send(server, BEGIN[api], "ops")

    await send(server, END["eureka-up"], "provider")
    await send(server, f"DELETE {EUREKA}", "provider")

    assert await register_with_eureka(server) == "draining"
