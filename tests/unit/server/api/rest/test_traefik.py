"""The configuration for Traefik's HTTP provider. Real Traefik runs in tests/interop/gateways."""

import pytest

from tests.support.nodes import LocalServer
from waypost._server.registry.restores import Restore

PATH = "/api/v1/traefik?service=orders"


async def percentages(server: LocalServer, path: str = PATH) -> dict[str, float]:
    services = (await server.request(path)).json()["http"]["services"]
    servers = services["orders"]["loadBalancer"]["servers"]
    total = sum(each["weight"] for each in servers)
    return {each["url"]: round(100 * each["weight"] / total, 3) for each in servers}


async def test_weights_follow_the_split_and_a_rollback(server: LocalServer) -> None:
    await server.register("orders", "a", version="1", host="127.1.0.1", weight=3)
    await server.register("orders", "b", version="1", host="127.1.0.2", weight=1)
    await server.register("orders", "c", version="2", host="127.1.0.3")
    await server.register("orders", "d", version="2", host="127.1.0.4", health="critical")
    await server.register("orders", "e", version="2", host="127.1.0.5", weight=0)
    a, b, c = (f"http://127.1.0.{number}:8000" for number in (1, 2, 3))
    assert await percentages(server) == {a: 60, b: 20, c: 20}

    await server.features.routing.set_split("orders", {"1": 99.9, "2": 0.1})
    assert await percentages(server) == {a: 74.925, b: 24.975, c: 0.1}
    await server.features.routing.set_split("orders", {"1": 100, "2": 0})
    assert await percentages(server) == {a: 75, b: 25}
    for instance_id in "ab":
        await server.registry.deregister("orders", instance_id)
    assert await percentages(server) == {c: 100}


async def test_urls_have_the_declared_scheme_and_are_unique(server: LocalServer) -> None:
    await server.register("orders", "a", host="::1", meta={"scheme": "https"})
    await server.register("orders", "b", host="orders.invalid", meta={"scheme": "grpc"})
    await server.register("orders", "c", host="127.1.0.1")
    await server.register("orders", "d", host="127.1.0.1")

    assert await percentages(server) == {
        "https://[::1]:8000": 25,
        "h2c://orders.invalid:8000": 25,
        "http://127.1.0.1:8000": 50,
    }


async def test_url_has_the_port_named_http(server: LocalServer) -> None:
    await server.register("orders", "a", host="127.1.0.1", ports={"grpc": 8000, "http": 81})

    assert await percentages(server) == {"http://127.1.0.1:81": 100}


async def test_service_without_instances_is_defined(server: LocalServer) -> None:
    assert await percentages(server, "/api/v1/traefik?service=team/a&service=ORDERS") == {}


@pytest.mark.parametrize("query", ["", "service=a@file", "service=%22"])
async def test_unusable_name_is_an_error(server: LocalServer, query: str) -> None:
    assert (await server.request(f"/api/v1/traefik?{query}", 400)).json()["field"] == "service"


async def test_restored_registry_waits_for_the_providers(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Restore, "is_recent", True)
    await server.register("orders", "a", host="127.1.0.1")

    await server.request(PATH)
    await server.request(f"{PATH}&service=missing", 503)
