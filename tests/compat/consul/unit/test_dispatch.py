"""Tests for the routing, methods, errors and headers that all Consul endpoints share."""

from urllib.parse import quote

import pytest

from tests.support.nodes import LocalServer, running_server


async def test_status_names_the_leader_as_a_json_string(server: LocalServer) -> None:
    response = await server.request("/v1/status/leader")

    assert response.json() == server.native_address
    assert response.headers["content-type"] == "application/json"
    assert "x-consul-index" not in response.headers
    assert (await server.request("/v1/status/peers")).json() == [server.native_address]


async def test_unknown_path_gets_404_in_plain_text(server: LocalServer) -> None:
    response = await server.request("/v1/nothing", 404)

    assert response.text == "Invalid URL path: /v1/nothing"
    assert response.headers["content-type"].startswith("text/plain")


@pytest.mark.grants("admin")
async def test_unsupported_endpoint_explains_why(server: LocalServer) -> None:
    assert (await server.request("/v1/acl/tokens", 401)).text == "ACL support disabled"
    assert (
        await server.request("/v1/agent/token/x", 401, method="PUT")
    ).text == "ACL support disabled"
    assert "no service mesh" in (await server.request("/v1/connect/ca/roots", 404)).text
    assert "prepared queries" in (await server.request("/v1/query", 404, method="POST")).text
    assert "SIGTERM" in (await server.request("/v1/agent/leave", 404, method="PUT")).text


async def test_unsupported_method_gets_405_with_allow_header(server: LocalServer) -> None:
    response = await server.request("/v1/status/leader", 405, method="DELETE")

    assert response.headers["allow"] == "OPTIONS,GET"
    options = await server.request("/v1/status/leader", 200, method="OPTIONS")
    assert options.headers["allow"] == "OPTIONS,GET"
    assert options.content == b""


async def test_empty_path_segments_are_redirected(server: LocalServer) -> None:
    """Clients often add a slash between an address and a path that already starts with one."""
    for path, location in (
        ("//v1/status/leader", "/v1/status/leader"),
        ("/v1/kv//a%20b//c/?recurse&x=1", "/v1/kv/a%20b//c/?recurse&x=1"),
        ("/v1/agent/service//register", "/v1/agent/service/register"),
        ("/v1/agent/service//deregister/a//b", "/v1/agent/service/deregister/a//b"),
    ):
        for method in ("GET", "PUT"):
            url = f"http://{server.http_address}{path}"
            response = await server.request(url, 301, method=method)
            assert response.headers["location"] == location
    assert (await server.request("/v1/kv/?keys")).json() == []


@pytest.mark.parametrize("name", ["a//b", "/a", "a/", "http://10.0.0.1:80/x", "a/../b", "a/.b"])
async def test_ids_and_keys_may_contain_slashes(server: LocalServer, name: str) -> None:
    encoded = quote(name, safe="")
    # The test client would remove ".." from a path by itself.
    for written in {encoded, encoded if ".." in name else name}:
        service = {"ID": name, "Name": "web", "Check": {"TTL": "1h"}}
        await server.request("/v1/agent/service/register", method="PUT", json=service)
        await server.request(f"/v1/agent/check/pass/service:{written}", method="PUT")
        await server.request(f"/v1/agent/service/deregister/{written}", method="PUT")
        assert (await server.request("/v1/agent/services")).json() == {}

        path = f"/v1/kv/{encoded if written.startswith('/') else written}"
        await server.request(path, method="PUT", content=b"v")
        assert (await server.request("/v1/kv/?keys")).json() == [name]
        await server.request(path, method="DELETE")
        await server.request(path, 404)


async def test_pretty_is_indented(server: LocalServer) -> None:
    assert (await server.request("/v1/status/peers?pretty")).text.startswith("[\n    ")


async def test_disabled_api_gets_501() -> None:
    async with running_server(apis=()) as server:
        response = await server.request("/v1/kv/state", 501)
        assert "--with consul" in response.text
