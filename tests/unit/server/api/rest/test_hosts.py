"""Host header validation prevents DNS rebinding attacks from web pages."""

import pytest

from tests.unit.server.api.mounted import Mounted, mounted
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
STRANGE = [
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
PATHS = [
    ("GET", "/"),
    ("GET", "/healthz"),
    ("GET", "/metrics"),
    ("GET", "/openapi.json"),
    ("GET", "/nowhere"),
    ("GET", "/api/v1/services/web"),
    ("GET", "/api/v1/services/web?consistency=linearizable"),
    ("GET", "/api/v1/watch"),
    ("PUT", "/api/v1/services/web/instances/evil"),
    ("GET", "/v1/health/service/web?passing"),
    ("GET", "/v1/kv/?recurse"),
    ("PUT", "/v1/agent/service/register"),
    ("GET", "/eureka/apps"),
    ("POST", "/eureka/apps/WEB"),
    ("GET", "/prometheus/sd"),
]


def is_served(host: str) -> bool:
    hosts = Hosts(["registry.example.com:8300"], ["consul", "waypost"])
    try:
        hosts.check({"host": host})
    except UnknownHost:
        return False
    return True


@pytest.mark.parametrize("host", KNOWN)
def test_a_name_that_nobody_else_can_own_is_one_of_the_registry(host: str) -> None:
    assert is_served(host)


@pytest.mark.parametrize("host", STRANGE)
def test_a_name_that_somebody_may_own_in_public_dns_is_not(host: str) -> None:
    assert not is_served(host)


def test_a_request_without_a_host_comes_from_no_browser() -> None:
    Hosts().check({"x-forwarded-host": "evil.example"})


def test_of_two_hosts_each_has_to_be_known() -> None:
    with pytest.raises(UnknownHost):
        Hosts().check({"host": "localhost:8500, evil.example"})


async def test_no_api_answers_a_page_whose_name_was_made_to_point_here(server: Mounted) -> None:
    await server.register("web", "web-1")
    port = server.server.http_address.rpartition(":")[2]
    own = {"host": f"evil.example:{port}", "origin": f"http://evil.example:{port}"}

    for method, path in PATHS:
        response = await server.request(path, 403, method=method, headers=own)

        assert "evil.example" in response.text
        assert "--public-name" in response.text
        assert "10.0.0.1" not in response.text


async def test_a_configured_name_is_answered_and_what_a_proxy_forwards_is_not_believed() -> None:
    async with mounted(public_names=["registry.example.com"]) as server:
        named = {"host": "registry.example.com"}
        await server.request("/api/v1/services", headers=named)
        await server.request("/v1/catalog/services", headers=named)
        forwarded = {"host": "evil.example", "x-forwarded-host": "registry.example.com"}
        await server.request("/api/v1/services", 403, headers=forwarded)


async def test_the_machine_answers_to_its_own_name() -> None:
    async with mounted() as server:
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
async def test_no_api_lets_a_page_of_another_site_write(
    server: Mounted, headers: dict[str, str]
) -> None:
    for method, path in PATHS:
        if method != "GET":
            response = await server.request(
                path, 403, method=method, headers=headers, content=b"{}"
            )
            assert "cross-origin writes are not allowed" in response.text


async def test_the_own_page_may_write_also_behind_a_proxy_that_changes_the_host(
    server: Mounted,
) -> None:
    own = {"origin": "https://registry.example.com", "sec-fetch-site": "same-origin"}

    await server.request(
        "/v1/agent/service/register", method="PUT", headers=own, json={"Name": "web", "Port": 80}
    )
