"""Host header validation prevents DNS rebinding attacks from web pages."""

import pytest

from tests.support.extensions import marks_for
from tests.support.nodes import LocalServer, running_server
from waypost._server.api.http_server.errors import UnknownHost
from waypost._server.api.http_server.hosts import Hosts, names_of_this_machine

KNOWN = [
    "localhost",
    "LOCALHOST:8500",
    "registry:8500",
    "registry.",
    "127.0.0.1:8500",
    "127.1",
    "0x7f.1",
    "[::1]:8500",
    "::1",
    "[::ffff:127.0.0.1]:8500",
    "app.localhost:8500",
    "printer.local",
    "ip-10-0-0-5.ec2.internal:8500",
    "waypost.default.svc",
    "waypost-0.waypost.default.svc.cluster.local:8500",
    "router.home.arpa.",
    "ci.test",
    "registry.shop_default:8500",
    "consul.service.consul:8500",
    "Waypost.Service.Waypost",
    "Registry.Example.com:8500",
    "",
]
UNKNOWN = [
    "evil.example",
    "evil.example:8500",
    "EVIL.example.",
    "evil.example..:8500",
    "127.0.0.1.evil.example",
    "a.registry.example.com",
    "example.com",
    "local.com",
    "notlocal.notinternal",
    "consul.com",
    "evil.xn--p1ai",
    "evil.com:",
    "evil.ex ample",
]
REQUESTS = [
    "GET /",
    "GET /healthz",
    "GET /metrics",
    "GET /openapi.json",
    "GET /nowhere",
    "GET /api/v1/services/web",
    "GET /api/v1/services/web?consistency=linearizable",
    "GET /api/v1/watch",
    "PUT /api/v1/services/web/instances/evil",
    "GET /v1/health/service/web?passing",
    "GET /v1/kv/?recurse",
    "PUT /v1/agent/service/register",
    "GET /eureka/apps",
    "POST /eureka/apps/WEB",
    "GET /prometheus/sd",
]


def is_served(host: str) -> bool:
    hosts = Hosts(["registry.example.com:8300"], ["consul", "waypost"])
    try:
        hosts.check({"host": host})
    except UnknownHost:
        return False
    return True


@pytest.mark.parametrize("host", KNOWN)
def test_host_outside_public_dns_or_configured_is_accepted(host: str) -> None:
    assert is_served(host)


@pytest.mark.parametrize("host", UNKNOWN)
def test_unknown_public_host_is_rejected(host: str) -> None:
    assert not is_served(host)


def test_request_without_host_header_is_accepted() -> None:
    Hosts().check({"x-forwarded-host": "evil.example"})


def test_every_host_in_a_list_must_be_known() -> None:
    with pytest.raises(UnknownHost):
        Hosts().check({"host": "localhost:8500, evil.example"})


@pytest.mark.parametrize("line", [pytest.param(each, marks=marks_for(each)) for each in REQUESTS])
@pytest.mark.open_registry("A request with a token skips the check of its host.")
async def test_every_api_rejects_a_rebound_host_name(server: LocalServer, line: str) -> None:
    await server.register("web", "web-1")
    port = server.http_address.rpartition(":")[2]
    own = {"host": f"evil.example:{port}", "origin": f"http://evil.example:{port}"}

    method, path = line.split()
    response = await server.request(path, 403, method=method, headers=own)

    assert "evil.example" in response.text
    assert "--public-name" in response.text
    assert "10.0.0.1" not in response.text


@pytest.mark.open_registry("A request with a token skips the check of its host.")
async def test_public_name_is_accepted_and_forwarded_host_is_ignored() -> None:
    async with running_server(public_names=["registry.example.com"]) as server:
        named = {"host": "registry.example.com"}
        await server.request("/api/v1/services", headers=named)
        await server.request("/prometheus/sd", headers=named)
        forwarded = {"host": "evil.example", "x-forwarded-host": "registry.example.com"}
        await server.request("/api/v1/services", 403, headers=forwarded)


async def test_own_machine_names_are_accepted() -> None:
    async with running_server() as server:
        for name in names_of_this_machine():
            await server.request("/api/v1/services", headers={"host": name})


@pytest.mark.parametrize(
    "headers",
    [
        {"origin": "https://evil.example"},
        {"origin": "null"},
        {"sec-fetch-site": "cross-site"},
        {"sec-fetch-site": "same-site", "origin": "http://127.0.0.1:3000"},
    ],
    ids=str,
)
@pytest.mark.parametrize(
    "line", [pytest.param(each, marks=marks_for(each)) for each in REQUESTS if "GET" not in each]
)
async def test_every_api_rejects_cross_origin_writes(
    server: LocalServer, line: str, headers: dict[str, str]
) -> None:
    method, path = line.split()

    response = await server.request(path, 403, method=method, headers=headers, content=b"{}")
    assert "cross-origin writes are not allowed" in response.text


async def test_same_origin_write_is_accepted_behind_a_proxy(
    server: LocalServer,
) -> None:
    own = {"origin": "https://registry.example.com", "sec-fetch-site": "same-origin"}

    await server.request(
        "/api/v1/services/web/instances/a",
        201,
        method="PUT",
        headers=own,
        json={"host": "127.0.0.1", "port": 80},
    )
