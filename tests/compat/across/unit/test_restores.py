"""How the other registries' APIs treat the unconfirmed instances after a restore."""

from unittest.mock import Mock

import dns.rcode
import pytest

from tests.support.dig import dig, hosts
from tests.support.nodes import LocalServer
from tests.support.sites import SiteNetwork, picks, split, watched
from tests.unit.server.registry.restores import CONSUL, DNS, lease, mark, records, unconfirmed
from waypost._compat.xds.streams import XdsStreams
from waypost._server.registry import restores
from waypost.errors import Unavailable

pytestmark = [
    pytest.mark.slow,
    pytest.mark.virtual_time,
    pytest.mark.needs("consul", "eureka", "nacos"),
]


@pytest.fixture
def server_options() -> dict[str, int]:
    return {"dns_port": 0}


async def test_eureka_and_nacos_heartbeats_confirm_instances(server: LocalServer) -> None:
    instance: dict[str, object] = {
        "instanceId": "e",
        "app": "ORDERS",
        "hostName": "127.0.0.1",
        "ipAddr": "127.0.0.1",
    }
    instance["dataCenterInfo"] = {"name": "MyOwn"}
    body = {"instance": instance | {"status": "UP", "port": {"$": 80, "@enabled": "true"}}}
    await server.request("/eureka/apps/ORDERS", 204, method="POST", json=body)
    nacos = "?serviceName=orders&ip=127.0.0.2&port=80"
    await server.request(f"/nacos/v1/ns/instance{nacos}", method="POST")
    await mark(server)
    assert len(unconfirmed(server)) == 2

    await server.request("/eureka/apps/ORDERS/e", method="PUT")
    await server.request(f"/nacos/v1/ns/instance/beat{nacos}", method="PUT")

    assert [each.suspect for each in records(server)] == [False, False]


async def test_lookups_fail_briefly_without_a_confirmed_instance(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await lease(server, 1)
    await server.request(CONSUL)
    monkeypatch.setattr(restores, "RETURN_MS", 3_600_000)
    await mark(server)

    for service in ("orders", "newer-than-the-backup"):
        await server.request(f"/v1/health/service/{service}?passing", 500)
        assert (await dig(server, f"{service}.service.waypost")).rcode() == dns.rcode.SERVFAIL
        await server.request(f"/nacos/v1/ns/instance/list?serviceName={service}", 503)
        await server.request(f"/eureka/apps/{service}", 503)
    for path in ("apps", "apps/delta", "vips/orders"):
        await server.request(f"/eureka/{path}", 503)
    with pytest.raises(Unavailable, match="restored"):
        XdsStreams(server.registry.unfiltered).begin(Mock())

    monkeypatch.setattr(restores, "RETURN_MS", 0)
    assert [await hosts(server, name) for name in (CONSUL, DNS)] == ["1", "1"]
    assert await usable_hosts(server, "/eureka/apps/ORDERS") == "1"
    await server.request("/eureka/apps")


@pytest.mark.parametrize("shares", [{"old": 100}, {"old": 100, "new": 0}, {"old": 90, "new": 10}])
async def test_confirmed_instance_of_any_version_precedes_unconfirmed_ones(
    server: LocalServer,
    network: SiteNetwork,
    shares: dict[str, float],
) -> None:
    await lease(server, 1, "old")
    await split(server, **shares)
    await mark(server)

    await lease(server, 2, "new")

    for name in (CONSUL, DNS, "/api/v1/services/orders", "/eureka/apps/ORDERS"):
        assert await usable_hosts(server, name) == "2", name
    nacos = await server.request("/nacos/v1/ns/instance/list?serviceName=orders&healthyOnly=true")
    assert [each["ip"] for each in nacos.json()["hosts"]] == ["127.0.0.2"]
    assert set(picks(await watched(await network.client(server), "orders"))) == {"2"}


async def usable_hosts(server: LocalServer, name: str) -> str:
    if not name.startswith("/eureka"):
        return await hosts(server, name)
    response = await server.request(name, headers={"accept": "application/json"})
    listed = response.json()["application"]["instance"]
    return "".join(each["ipAddr"][-1] for each in listed if each["status"] == "UP")
