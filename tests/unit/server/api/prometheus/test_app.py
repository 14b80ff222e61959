"""Tests for Prometheus HTTP service discovery."""

import asyncio
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server
from tests.unit.server.api.direct import count_iterations


async def groups(server: LocalServer, query: str = "") -> list[dict[str, Any]]:
    response = await server.request(f"/prometheus/sd{query}")
    assert response.headers["content-type"] == "application/json"
    return response.json()  # type: ignore[no-any-return]


async def ids(server: LocalServer, query: str = "") -> list[str]:
    return [group["labels"]["__meta_waypost_id"] for group in await groups(server, query)]


async def test_empty_registry_is_an_empty_list(server: LocalServer) -> None:
    assert (await server.request("/prometheus/sd")).content == b"[]"
    assert await groups(server, "?service=orders") == []


async def test_instance_is_a_target_with_all_labels(server: LocalServer) -> None:
    await server.register(
        "team-a/orders",
        "o-1",
        zone="a",
        version="1.2",
        tags=("canary", "eu-west"),
        meta={"app.kubernetes.io/name": "orders"},
        ports={"admin-http": 9000},
    )

    assert await groups(server) == [
        {
            "targets": ["10.0.0.1:8000"],
            "labels": {
                "__meta_waypost_service": "team-a/orders",
                "__meta_waypost_id": "o-1",
                "__meta_waypost_host": "10.0.0.1",
                "__meta_waypost_port": "8000",
                "__meta_waypost_node": "10.0.0.1",
                "__meta_waypost_zone": "a",
                "__meta_waypost_version": "1.2",
                "__meta_waypost_health": "passing",
                "__meta_waypost_suspect": "false",
                "__meta_waypost_tags": ",canary,eu-west,",
                "__meta_waypost_tag_canary": "true",
                "__meta_waypost_tag_eu_west": "true",
                "__meta_waypost_port_admin_http": "9000",
                "__meta_waypost_meta_app_kubernetes_io_name": "orders",
            },
        }
    ]


async def test_port_named_metrics_is_scraped(server: LocalServer) -> None:
    await server.register("orders", "o-1", ports={"metrics": 9100})
    await server.register("orders", "o-2", host="::1", ports={"metrics": 9100})

    assert [group["targets"] for group in await groups(server)] == [
        ["10.0.0.1:9100"],
        ["[::1]:9100"],
    ]


async def test_unhealthy_instances_are_listed_unless_filtered(server: LocalServer) -> None:
    await server.register("orders", "a")
    await server.register("orders", "b", health="critical")
    await server.register("orders", "c", health="draining")

    assert await ids(server) == ["a", "b", "c"]
    assert await ids(server, "?health=resolvable") == ["a"]
    assert await ids(server, "?health=critical") == ["b"]


async def test_all_filters_apply_and_services_may_repeat(server: LocalServer) -> None:
    await server.register("orders", "a", zone="z1", tags=("x", "y"), meta={"k": "v"}, version="1")
    await server.register("orders", "b", zone="z2", tags=("x",))
    await server.register("billing", "c", zone="z1")

    assert await ids(server) == ["c", "a", "b"]
    assert await ids(server, "?service=orders") == ["a", "b"]
    assert await ids(server, "?service=orders&service=billing") == ["a", "b", "c"]
    assert await ids(server, "?zone=z1") == ["c", "a"]
    assert await ids(server, "?tag=x&tag=y") == ["a"]
    assert await ids(server, "?meta.k=v&version=1") == ["a"]
    assert await ids(server, "?service=orders&zone=z3") == []


@pytest.mark.parametrize(
    ("method", "path", "status", "message"),
    [
        ("GET", "/prometheus/sd?srevice=orders", 400, "srevice"),
        ("GET", "/prometheus/sd?service=or%0Aders", 400, "service name"),
        ("GET", "/prometheus/sd?health=well", 400, "well"),
        ("GET", "/prometheus/sd?zone=a&zone=b", 400, "zone"),
        ("GET", "/prometheus/sd?zone=%zz", 400, "hexadecimal"),
        ("GET", "/prometheus/sd/", 404, "/prometheus/sd"),
        ("GET", "/prometheus", 404, "/prometheus/sd"),
        ("POST", "/prometheus/sd", 405, "GET, HEAD"),
    ],
)
async def test_invalid_request_is_rejected_with_a_reason(
    server: LocalServer, method: str, path: str, status: int, message: str
) -> None:
    response = await server.request(path, status, method=method)

    assert message in response.text
    assert response.headers["content-type"].startswith("text/plain")


async def test_head_returns_headers_without_a_body(server: LocalServer) -> None:
    response = await server.request("/prometheus/sd", method="HEAD")

    assert response.headers["content-type"] == "application/json"
    assert response.content == b""


@pytest.mark.slow
async def test_long_list_yields_to_the_event_loop(server: LocalServer) -> None:
    await asyncio.gather(*(server.register("orders", f"o-{n}") for n in range(1_000)))

    targets, iterations = await count_iterations(server, "/prometheus/sd")

    assert len(targets) == 1_000
    assert iterations >= 500


async def test_disabled_api_gets_501() -> None:
    async with running_server(without=("prometheus",)) as server:
        response = await server.request("/prometheus/sd", 501)
        assert "--without prometheus" in response.text
