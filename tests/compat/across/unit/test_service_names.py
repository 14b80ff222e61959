"""Every API matches service names case-insensitively, and preserves their registered case."""

import pytest

from tests.support.nodes import LocalServer

pytestmark = pytest.mark.needs("consul", "eureka")


BODY = {"host": "127.1.0.1", "port": 80, "ttl": 0}
NAMES = (
    "OrderService",
    "my_service",
    "com.example.Orders",
    "agent_agent-01_1",
    "node exporter",
    "-x-",
    "a:80",
    "Bücher",
    "n" * 300,
)


@pytest.mark.slow
async def test_every_api_shows_the_registered_spelling(server: LocalServer) -> None:
    await server.request("/api/v1/services/OrderService/instances/o1", 201, method="PUT", json=BODY)

    listed = (await server.request("/api/v1/services")).json()["services"]
    assert [each["service"] for each in listed] == ["OrderService"]
    for written in ("OrderService", "orderservice", "ORDERSERVICE"):
        resolved = (await server.request(f"/api/v1/services/{written}")).json()
        assert resolved["service"] == resolved["instances"][0]["service"] == "OrderService"
        (entry,) = (await server.request(f"/v1/health/service/{written}")).json()
        assert entry["Service"]["Service"] == "OrderService"
        (flat,) = (await server.request(f"/v1/catalog/service/{written}")).json()
        assert flat["ServiceName"] == "OrderService"
        (target,) = (await server.request(f"/prometheus/sd?service={written}")).json()
        assert target["labels"]["__meta_waypost_service"] == "OrderService"
        await server.request(f"/eureka/apps/{written}")
    assert set((await server.request("/v1/catalog/services")).json()) == {"OrderService", "consul"}


async def test_names_that_differ_only_in_case_are_one_service(server: LocalServer) -> None:
    for number, name in enumerate(("Orders", "orders", "ORDERS"), 1):
        service = {"Name": name, "ID": f"o{number}", "Port": number}
        await server.request("/v1/agent/service/register", method="PUT", json=service)

    assert set((await server.request("/v1/catalog/services")).json()) == {"Orders", "consul"}
    assert len((await server.request("/v1/health/service/oRDERS")).json()) == 3
    (listed,) = (await server.request("/api/v1/services")).json()["services"]
    assert (listed["service"], listed["instances"]) == ("Orders", 3)


@pytest.mark.parametrize("name", NAMES)
async def test_name_that_consul_accepts_works_in_every_api(server: LocalServer, name: str) -> None:
    service = {"Name": name, "ID": "one", "Port": 80, "Address": "127.1.0.1"}
    await server.request("/v1/agent/service/register", method="PUT", json=service)

    (entry,) = (await server.request(f"/v1/health/service/{name}")).json()
    assert entry["Service"]["Service"] == name
    assert name in (await server.request("/v1/catalog/services")).json()
    assert (await server.request(f"/api/v1/services/{name}")).json()["service"] == name
    assert f"<name>{name.upper()}</name>" in (await server.request("/eureka/apps")).text
    await server.request("/v1/agent/service/deregister/one", method="PUT")
    assert set((await server.request("/v1/catalog/services")).json()) == {"consul"}
