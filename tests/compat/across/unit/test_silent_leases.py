"""HTTP, Eureka and Nacos providers that stop renewing their leases."""

import asyncio
from typing import Any

import pytest

from tests.support.nodes import LocalServer
from waypost._compat.xds.endpoints import localities_of
from waypost._server.runtime.chunking import at_once

pytestmark = [pytest.mark.virtual_time, pytest.mark.needs("consul", "eureka", "nacos")]


JSON = {"accept": "application/json"}
SHORT_LEASE = '{"preserved.heart.beat.timeout": "1000", "preserved.ip.delete.timeout": "2000"}'


async def register_with_each_api(server: LocalServer, host: str, **options: Any) -> None:
    eureka = {
        "instanceId": "eureka",
        "hostName": host,
        "ipAddr": host,
        "app": "ORDERS",
        "status": "UP",
        "port": {"$": 1, "@enabled": "true"},
        "dataCenterInfo": {"name": "MyOwn"},
        "leaseInfo": {"durationInSecs": 1},
    }
    nacos = {"serviceName": "orders", "ip": host, "port": 2, "metadata": SHORT_LEASE}
    rest = {"host": host, "port": 3, "ttl": 1}
    await server.request("/nacos/v1/ns/instance", method="POST", params=nacos, **options)
    await server.request(
        "/eureka/apps/ORDERS", 204, method="POST", json={"instance": eureka}, **options
    )
    await server.request(
        "/api/v1/services/orders/instances/rest", 201, method="PUT", json=rest, **options
    )


@pytest.mark.parametrize(("headers", "origin"), [({}, "127.0.0.1"), ({"via": "1.1 proxy"}, "")])
async def test_closed_port_ends_a_lease(
    server: LocalServer, headers: dict[str, str], origin: str
) -> None:
    await register_with_each_api(server, "127.0.0.1", headers=headers)
    # A node on loopback tests every address, but other nodes test only the origin.
    assert [held.origin for held in server.node.sessions] == [origin] * 3

    await asyncio.sleep(3)

    assert not server.node.catalog.service("orders")


@pytest.mark.slow
async def test_every_api_returns_the_instances_that_are_kept(server: LocalServer) -> None:
    node = server.node
    node.sessions.test_port = None
    await register_with_each_api(server, "127.1.0.1")

    await asyncio.sleep(10)

    assert len(node.catalog.services.suspects) == 3
    assert len((await server.request("/api/v1/services/orders")).json()["instances"]) == 3
    assert len((await server.request("/v1/health/service/orders?passing")).json()) == 3
    assert len((await server.request("/prometheus/sd?service=orders")).json()) == 3
    application = (await server.request("/eureka/apps/ORDERS", headers=JSON)).json()["application"]
    assert [each["status"] for each in application["instance"]] == ["UP"] * 3
    listed = await server.request("/nacos/v1/ns/instance/list?serviceName=orders&healthyOnly=true")
    assert len(listed.json()["hosts"]) == 3
    localities = at_once(localities_of(node.catalog.records("orders"), None))
    assert sum(len(each.endpoints) for each in localities) == 3

    await server.request("/eureka/apps/ORDERS/eureka", method="PUT")
    assert len(node.catalog.services.suspects) == 2
