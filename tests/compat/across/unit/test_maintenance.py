"""Tests that an operator's maintenance is one state in all APIs, and that a provider's is not."""

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.test_maintenance import REST, health, restart, send
from tests.unit.server.api.tokens import act_as, enforce
from waypost._protocol.access.identities import Grants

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
