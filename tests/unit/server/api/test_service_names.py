"""Every API matches service names case-insensitively, and preserves their registered case."""

import pytest

import waypost
from tests.unit.server.api.mounted import Mounted
from waypost._server.api.dns.names import Names, OfService
from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig
from waypost.model import Instance, validate_instance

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


async def test_every_api_shows_a_name_as_it_was_registered(server: Mounted) -> None:
    await server.request("/api/v1/services/OrderService/instances/o1", 201, method="PUT", json=BODY)

    listed = (await server.request("/api/v1/services")).json()["services"]
    assert [each["service"] for each in listed] == ["OrderService"]
    for written in ("OrderService", "orderservice", "ORDERSERVICE"):
        found = (await server.request(f"/api/v1/services/{written}")).json()
        assert found["service"] == found["instances"][0]["service"] == "OrderService"
        (entry,) = (await server.request(f"/v1/health/service/{written}")).json()
        assert entry["Service"]["Service"] == "OrderService"
        (flat,) = (await server.request(f"/v1/catalog/service/{written}")).json()
        assert flat["ServiceName"] == "OrderService"
        (target,) = (await server.request(f"/prometheus/sd?service={written}")).json()
        assert target["labels"]["__meta_waypost_service"] == "OrderService"
        await server.request(f"/eureka/apps/{written}")
    assert set((await server.request("/v1/catalog/services")).json()) == {"OrderService", "consul"}


async def test_names_that_differ_only_in_case_are_one_service(server: Mounted) -> None:
    for number, name in enumerate(("Orders", "orders", "ORDERS"), 1):
        service = {"Name": name, "ID": f"o{number}", "Port": number}
        await server.request("/v1/agent/service/register", method="PUT", json=service)

    assert set((await server.request("/v1/catalog/services")).json()) == {"Orders", "consul"}
    assert len((await server.request("/v1/health/service/oRDERS")).json()) == 3
    (listed,) = (await server.request("/api/v1/services")).json()["services"]
    assert (listed["service"], listed["instances"]) == ("Orders", 3)


@pytest.mark.parametrize("name", NAMES)
async def test_a_name_that_consul_takes_is_taken_and_found(server: Mounted, name: str) -> None:
    service = {"Name": name, "ID": "one", "Port": 80, "Address": "127.1.0.1"}
    await server.request("/v1/agent/service/register", method="PUT", json=service)

    (entry,) = (await server.request(f"/v1/health/service/{name}")).json()
    assert entry["Service"]["Service"] == name
    assert name in (await server.request("/v1/catalog/services")).json()
    assert (await server.request(f"/api/v1/services/{name}")).json()["service"] == name
    assert f"<name>{name.upper()}</name>" in (await server.request("/eureka/apps")).text
    await server.request("/v1/agent/service/deregister/one", method="PUT")
    assert set((await server.request("/v1/catalog/services")).json()) == {"consul"}


@pytest.mark.parametrize(
    "requested", ["my_service", "com.example.Orders", "team-a/orders", "Bücher"]
)
def test_dns_looks_for_every_name_that_can_be_asked(requested: str) -> None:
    name = "orders.team-a" if "/" in requested else requested
    labels = tuple(part.lower().encode() for part in name.split("."))

    meaning = Names().meaning_of((*labels, b"service", b"consul"))

    assert isinstance(meaning, OfService)
    assert meaning.candidates[0].service == requested.lower()
    assert meaning.candidates[0].tag == ""


def test_a_client_finds_a_service_in_any_case_and_sees_its_name() -> None:
    thread = ServerThread(ServerConfig(native_port=0, http_port=None)).start()
    with (
        waypost.connect(thread.server.native_address, cache_dir=None) as client,
        client.register("OrderService", port=80, host="127.1.0.1", id="o1"),
    ):
        view = client.service("orderSERVICE")
        view.ready()
        (record,) = client.resolve("ORDERSERVICE").records
        (listed,) = client.services().services

        assert view.pick().id == record.instance.id == "o1"
        assert record.instance.shown_service == listed.shown_service == "OrderService"
    thread.stop()


def test_an_instance_keeps_its_name_in_capitals_beside_the_key_of_its_service() -> None:
    given = validate_instance(Instance("Orders.Team-A", "o1", "127.1.0.1", 80))

    assert (given.service, given.name) == ("team-a/orders", "Team-A/Orders")
    assert validate_instance(given) == given
