"""DNS and the client match service names in any case, and preserve their registered case."""

import pytest

import waypost
from tests.support.nodes import server_in_thread
from waypost._server.api.dns.names import Names, OfService
from waypost.model import Instance, validate_instance


@pytest.mark.parametrize(
    "requested", ["my_service", "com.example.Orders", "team-a/orders", "Bücher"]
)
def test_dns_name_maps_to_its_service(requested: str) -> None:
    name = "orders.service.team-a.ns" if "/" in requested else requested
    labels = tuple(part.lower().encode() for part in name.split("."))

    meaning = Names().meaning_of((*labels, b"service", b"consul"))

    assert isinstance(meaning, OfService)
    assert meaning.candidates[0].service == requested.lower()
    assert meaning.candidates[0].tag == ""


def test_client_matches_any_case_and_shows_the_spelling() -> None:
    with (
        server_in_thread(http_port=None) as thread,
        waypost.connect(thread.server.native_address, cache_dir=None) as client,
        client.register("OrderService", port=80, host="127.1.0.1", id="o1"),
    ):
        view = client.service("orderSERVICE")
        view.ready()
        (record,) = client.resolve("ORDERSERVICE").records
        (listed,) = client.services().services

        assert view.pick().id == record.instance.id == "o1"
        assert record.instance.shown_service == listed.shown_service == "OrderService"


def test_instance_keeps_its_spelling_beside_the_service_key() -> None:
    instance = validate_instance(Instance("Orders.service.Team-A.ns", "o1", "127.1.0.1", 80))

    assert (instance.service, instance.name) == ("team-a/orders", "Team-A/Orders")
    assert validate_instance(instance) == instance
