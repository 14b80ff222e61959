"""Tests for the port at which an instance gets HTTP calls."""

import pytest

from waypost._base.protocol.calls.destinations import GrpcPort, WantedPort, destination_of
from waypost._client.provider.check import Check, complete_checks
from waypost._server.api.prometheus.app import address_of
from waypost.model import Instance
from waypost.simple._urls import url_of

BOTH = {"http": 81, "https": 82}


@pytest.mark.parametrize(
    ("meta", "ports", "url"),
    [
        ({}, BOTH, "http://h:81"),
        ({}, {"https": 82}, "http://h:90"),
        ({}, {"http": 81, "secure": 90}, "https://h:90"),
        ({}, {"http": 81, "grpcs": 90}, "https://h:90"),
        ({"secure": "true"}, BOTH, "https://h:90"),
        ({"scheme": "http"}, BOTH, "http://h:90"),
        ({"scheme": "grpc"}, BOTH, "http://h:81"),
        ({"kind": "grpc"}, {"https": 82}, "https://h:82"),
        ({"scheme": "grpcs"}, BOTH, "https://h:82"),
    ],
)
def test_urls_and_checks_agree(meta: dict[str, str], ports: dict[str, int], url: str) -> None:
    instance = Instance("orders", "a", "h", 90, meta=meta, ports=ports)

    http, tcp = complete_checks([Check(http="/"), Check(tcp=True)], instance)

    assert url_of(instance) == url
    assert url.endswith(address_of(instance))
    assert (http.target, tcp.target) == (f"{url}/", "h:90")


@pytest.mark.parametrize(
    ("wanted", "needs_tls", "port"),
    [(None, True, 82), (80, False, 81), (7, False, 81), (90, False, 90), (GrpcPort(), False, 90)],
)
def test_call_selects_the_port(wanted: WantedPort, needs_tls: bool, port: int) -> None:
    instance = Instance("orders", "a", "h", 90, ports=BOTH)

    assert destination_of(instance, "orders", wanted, needs_tls).port == port


@pytest.mark.parametrize(("number", "port"), [(None, 91), (7, 91), (90, 90), (92, 92)])
def test_grpc_call_uses_the_named_port_unless_it_names_one(number: int | None, port: int) -> None:
    instance = Instance("orders", "a", "h", 90, ports={"grpc": 91, "admin": 92})

    assert destination_of(instance, "orders", GrpcPort(number)).port == port
