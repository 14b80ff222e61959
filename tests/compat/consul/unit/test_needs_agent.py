"""Tests for the direct requests that only an agent can serve correctly."""

from typing import Any

import pytest

from tests.support.nodes import LocalServer

REMOTE = {"x-forwarded-for": "10.0.0.7"}
NAMED = REMOTE | {"x-waypost-node": "m1"}


@pytest.fixture
def server_options() -> dict[str, Any]:
    return {"proxy_from": ["127.0.0.1"]}


@pytest.mark.parametrize(
    ("path", "refused", "accepted"),
    [
        ("agent/service/register", {"Name": "web"}, {"Name": "web", "Address": "127.0.0.7"}),
        ("agent/service/register", {"Name": "web"}, {"Name": "web", "Check": {"TTL": "1m"}}),
        ("session/create", {}, {"TTL": "10s"}),
        ("session/create", {"Checks": ["serfHealth"]}, {"Checks": []}),
    ],
)
async def test_remote_client_is_advised_to_use_an_agent(
    server: LocalServer, path: str, refused: object, accepted: object
) -> None:
    path = f"/v1/{path}"
    response = await server.request(path, 400, method="PUT", json=refused, headers=REMOTE)

    assert "waypost agent" in response.text
    await server.request(path, method="PUT", json=accepted, headers=REMOTE)
    await server.request(path, method="PUT", json=refused)


@pytest.mark.parametrize("server_options", [{}])
@pytest.mark.parametrize("path", ["/v1/agent/services", "/v1/agent/checks"])
async def test_unknown_proxy_cannot_list_a_shared_node(server: LocalServer, path: str) -> None:
    assert "waypost agent" in (await server.request(path, 400, headers=REMOTE)).text
    await server.request(path, headers=NAMED)
