"""Tests for the choice of names and ports when reading and writing EndpointSlices."""

from itertools import permutations

import pytest
from lightkube.models.discovery_v1 import Endpoint, EndpointPort
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.discovery_v1 import EndpointSlice

from waypost._compat.sync.backends.kubernetes import KubernetesBackend
from waypost._compat.sync.entries import BackendEntry, copy_of
from waypost._compat.sync.location import parse_location
from waypost.errors import Invalid
from waypost.model import NO_PORT, Instance

pytestmark = pytest.mark.slow


def backend_with(port_name: str = "") -> KubernetesBackend:
    return KubernetesBackend(parse_location(f"kubernetes://h?flat=true&port={port_name}"))


def slice_of(ports: list[EndpointPort], host: str = "192.0.2.1") -> EndpointSlice:
    return EndpointSlice(
        metadata=ObjectMeta(name=host, labels={"kubernetes.io/service-name": "web"}),
        addressType="IPv6" if ":" in host else "IPv4",
        endpoints=[Endpoint(addresses=[host], hostname="web-0")],
        ports=ports,
    )


def port_of(text: str) -> EndpointPort:
    """Parse ``NAME:NUMBER[:APP_PROTOCOL[:PROTOCOL]]``."""
    name, number, app_protocol, protocol, *_ = [*text.split(":"), "", ""]
    return EndpointPort(
        name=name, port=int(number), appProtocol=app_protocol or None, protocol=protocol or "TCP"
    )


@pytest.mark.parametrize(
    ("ports", "option", "expected"),
    [
        ("metrics:90", "", 90),
        ("http:80 metrics:90 grpc:50", "", 80),
        ("redis:63 http-metrics:90", "", 63),
        ("api:50:grpc metrics:90:http peers:70", "", 50),
        ("api:50:kubernetes.io/h2c peers:70", "", 50),
        ("dns:53::UDP dns-tcp:53 metrics:90", "", 53),
        ("http:80 grpc:50", "grpc", 50),
        ("http:80 api:50:grpc", "grpc", 50),
        (":80", "grpc", 80),
        ("http:80", "grpc", "None of the ports"),
        ("amqp:56 mqtt:18", "", "ambiguous"),
        ("amqp:56 http-stats:15", "", 56),
        ("https:44 grpc:50", "", "ambiguous"),
        ("", "", "has no port"),
    ],
)
def test_main_port_does_not_depend_on_order(ports: str, option: str, expected: int | str) -> None:
    for order in permutations(map(port_of, ports.split())):
        (entry,) = backend_with(option)._read("web", [slice_of(list(order))])
        if isinstance(expected, int):
            assert (entry.instance.port, entry.problem) == (expected, "")
        else:
            assert expected in entry.problem


def test_main_port_may_come_from_any_slice_of_a_pod() -> None:
    slices = [slice_of([port_of(text)]) for text in ("metrics:90", "http:80")]

    (entry,) = backend_with()._read("web", slices)

    assert (entry.instance.port, entry.problem) == (80, "")


def test_dual_stack_endpoint_has_its_ipv4_address() -> None:
    slices = [slice_of([port_of(":80")], host) for host in ("2001:db8::1", "192.0.2.1")]

    assert [each.instance.host for each in backend_with()._read("web", slices)] == ["192.0.2.1"]


def test_main_port_does_not_replace_a_named_port() -> None:
    instance = Instance("web", "1", "192.0.2.1", 80, ports={"grpc": 50})

    stored = backend_with("grpc").stored(copy_of(BackendEntry("1", instance), "source", ""))

    assert (stored.instance.port, stored.instance.ports) == (80, {"grpc": 50})


def test_port_names_are_converted_to_dns_labels() -> None:
    def stored(**ports: int) -> dict[str, int]:
        entry = BackendEntry("1", Instance("web", "1", "192.0.2.1", 80, ports=ports))
        return backend_with().stored(copy_of(entry, "source", "")).instance.ports

    assert stored(Admin_UI=90, grpc=50) == {"admin-ui": 90, "grpc": 50}
    with pytest.raises(Invalid, match="'GRPC' cannot be converted"):
        stored(GRPC=90, grpc=50)


def test_instance_without_a_port_is_not_written() -> None:
    entry = BackendEntry("1", Instance("web", "1", "192.0.2.1", NO_PORT))

    with pytest.raises(Invalid, match="requires a port"):
        backend_with().stored(copy_of(entry, "source", ""))


def test_service_name_includes_the_namespace() -> None:
    backend = KubernetesBackend(parse_location("kubernetes://h/shop"))

    (entry,) = backend._read("web", [slice_of([port_of(":80")])])
    copy = copy_of(entry, "source", "")

    assert (entry.instance.service, entry.written_service) == ("shop/web", "web.service.shop.ns")
    assert backend.stored(copy).instance.service == "shop/web"
    assert backend._slice_of(copy).metadata.labels["kubernetes.io/service-name"] == "web"


@pytest.mark.parametrize("service", ["web", "pay/web", "shopping/web"])
def test_service_of_another_namespace_is_not_written(service: str) -> None:
    entry = BackendEntry("1", Instance(service, "1", "192.0.2.1", 80))

    with pytest.raises(Invalid, match="outside the namespace shop"):
        KubernetesBackend(parse_location("kubernetes://h/shop")).stored(copy_of(entry, "old", ""))


def test_slice_cannot_name_another_namespace() -> None:
    backend = backend_with()

    assert backend._read("web.pay", [slice_of([port_of(":80")])]) == []
    assert "not a Service name" in backend.unreadable["192.0.2.1"]
