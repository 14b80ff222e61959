"""Tests of the rules that decide which URLs name a service."""

import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import replicas
from waypost._client.calls import router

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", CALLERS)
async def test_urls_with_ports_reach_the_service(name: str) -> None:
    async with replicas() as servers, caller(name, servers.balancer()) as call:
        for written, sent in {
            "orders:80": "orders",
            "user:secret@ORDERS": "orders",
            "orders.waypost:6333": "orders.waypost:6333",
            "Orders.Waypost.:6333": "orders.waypost",
        }.items():
            assert f"host: {sent}" in (await call("GET", f"http://{written}/")).text


@pytest.mark.parametrize("name", CALLERS)
async def test_redirect_with_the_port_of_an_instance_is_followed(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(router, "resolves_in_dns", lambda _: False)
    async with replicas() as servers, caller(name, servers.balancer()) as call:
        servers.faults.append(f"http://orders:{servers.ports[0]}/next/")

        assert (await call("GET", "http://orders/next")).text.startswith("get /next/")


@pytest.mark.parametrize(
    ("url", "services", "is_service"),
    [
        (("search", 443, "https"), None, True),
        (("search", 443, "wss"), None, True),
        (("search", 443, "http"), None, False),
        (("search", 9200, "http"), None, True),
        (("search", 9300, "http"), None, False),
        (("search", 9300, "http"), ["search"], True),
        (("search", 9200, "http"), [], False),
        (("db", 8080, "http"), None, False),
        (("db.waypost", 1, "http"), [], True),
        (("localhost", 80, "http"), None, False),
    ],
)
def test_ports_do_not_hijack_real_hosts(
    url: tuple[str, int, str],
    services: list[str] | None,
    is_service: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(router, "resolves_in_dns", lambda host: host == "db")
    balancer = waypost.Balancer("static:search=127.0.0.1:9200,db=127.0.0.1:8080", services=services)

    for _ in range(2):  # The second result is cached.
        assert (balancer._router.find(*url) is not None) == is_service
