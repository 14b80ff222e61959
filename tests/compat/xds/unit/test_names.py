"""Tests for converting between service names and xDS resource names."""

import pytest

from waypost._compat.xds.names import name_of, service_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("requested", "service"),
    [
        ("orders", "orders"),
        ("orders:8080", "orders"),
        ("orders:h2", "orders"),
        ("orders:grpc", "orders"),
        ("Orders", "orders"),
        ("orders.service.team-a.ns", "team-a/orders"),
        ("team-a/orders", "team-a/orders"),
        ("orders.service.team-a.ns:443", "team-a/orders"),
    ],
)
def test_resource_name_maps_to_its_service(requested: str, service: str) -> None:
    assert service_of(requested) == service


@pytest.mark.parametrize(
    "requested",
    ["", "*", "orders:http", "xdstp://a/b/c", "or\nders"],
)
def test_invalid_resource_name_maps_to_no_service(requested: str) -> None:
    assert service_of(requested) == ""


@pytest.mark.parametrize("service", ["orders", "team-a/orders", "my_app.v2", "a:80", "*", "50%"])
def test_service_name_round_trips(service: str) -> None:
    assert "/" not in name_of(service)
    assert service_of(name_of(service)) == service
