"""Every API keeps returning the instances whose eviction is paused."""

import pytest

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from waypost._server.api.xds.endpoints import localities_of
from waypost._server.runtime.chunking import at_once

pytestmark = pytest.mark.virtual_time

JSON = {"accept": "application/json"}
SHORT_LEASE = '{"preserved.heart.beat.timeout": "1000", "preserved.ip.delete.timeout": "2000"}'


async def test_every_api_returns_instances_whose_eviction_is_paused(server: LocalServer) -> None:
    node = server.node
    eureka = {
        "instanceId": "eureka",
        "hostName": "127.1.0.1",
        "ipAddr": "127.1.0.1",
        "app": "ORDERS",
        "status": "UP",
        "port": {"$": 80, "@enabled": "true"},
        "dataCenterInfo": {"name": "MyOwn"},
        "leaseInfo": {"durationInSecs": 1},
    }
    nacos = {"serviceName": "orders", "ip": "127.1.0.2", "port": 80, "metadata": SHORT_LEASE}
    rest = {"host": "127.1.0.3", "port": 80, "ttl": 2}
    await server.request("/nacos/v1/ns/instance", method="POST", params=nacos)
    await server.request("/eureka/apps/ORDERS", 204, method="POST", json={"instance": eureka})
    await server.request("/api/v1/services/orders/instances/rest", 201, method="PUT", json=rest)

    await wait_until(
        lambda: node.eviction_pause.instances_kept == 3, "the eviction of all instances is paused"
    )

    assert len((await server.request("/api/v1/services/orders")).json()["instances"]) == 3
    assert len((await server.request("/v1/health/service/orders?passing")).json()) == 3
    assert len((await server.request("/prometheus/sd?service=orders")).json()) == 3
    application = (await server.request("/eureka/apps/ORDERS", headers=JSON)).json()["application"]
    assert [each["status"] for each in application["instance"]] == ["UP"] * 3
    listed = await server.request("/nacos/v1/ns/instance/list?serviceName=orders&healthyOnly=true")
    assert len(listed.json()["hosts"]) == 3
    localities = at_once(localities_of(node.catalog.records("orders"), None))
    assert sum(len(each.endpoints) for each in localities) == 3
    assert "waypost_eviction_paused 3" in (await server.request("/metrics")).text

    await server.request("/eureka/apps/ORDERS/eureka", method="PUT")
    await wait_until(
        lambda: node.eviction_pause.instances_kept == 2, "the renewed instance is no longer paused"
    )
