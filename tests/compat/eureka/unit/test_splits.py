"""Tests for the statuses that Eureka clients see for a service with a split."""

from typing import Any

import pytest

from tests.support.nodes import LocalServer
from waypost._compat.eureka import application_view, catalog_view


async def get(server: LocalServer, path: str) -> Any:
    return (await server.request(f"/eureka/{path}", headers={"accept": "application/json"})).json()


async def statuses(server: LocalServer, path: str) -> dict[str, str]:
    apps = (await get(server, path))["applications"]["application"]
    return {each["instanceId"]: each["status"] for app in apps for each in app["instance"]}


async def deploy(server: LocalServer) -> None:
    for port, version in enumerate(("blue", "green"), 1):
        await server.register("web", version, port=port, version=version)
    await server.features.routing.set_split("web", {"blue": 100})


async def test_spare_is_unknown_in_lists_but_up_by_itself(server: LocalServer) -> None:
    await deploy(server)

    for path in ("apps", "vips/web"):
        assert await statuses(server, path) == {"blue": "UP", "green": "UNKNOWN"}
    for path in ("apps/WEB/green", "instances/green"):
        assert (await get(server, path))["instance"]["status"] == "UP"


async def test_delta_reports_a_split_without_instance_changes(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The switch leaves the hash code unchanged, so a client would not fetch the full registry."""
    await deploy(server)
    await statuses(server, "apps")
    monkeypatch.setattr(type(server.node.catalog.history), "at_or_after", lambda *_: iter(()))

    await server.features.routing.set_split("web", {"green": 100})
    assert await statuses(server, "apps/delta") == {"blue": "UNKNOWN", "green": "UP"}

    await server.features.routing.clear("web")
    assert await statuses(server, "apps/delta") == {"blue": "UP", "green": "UP"}

    monkeypatch.setattr(application_view, "WINDOW_MS", 0)
    monkeypatch.setattr(catalog_view, "WINDOW_MS", 0)
    await server.features.routing.set_split("web", {"blue": 50, "green": 50})
    assert await statuses(server, "apps/delta") == {}


async def test_copying_a_listed_spare_keeps_it_healthy(server: LocalServer) -> None:
    await deploy(server)
    spare = (await get(server, "apps/WEB"))["application"]["instance"][1]

    await server.request("/eureka/apps/WEB", method="POST", json={"instance": spare}, status=204)

    record = server.node.catalog.services.by_name["web"]["green"]
    assert record.health == "passing"
    assert not [key for key in record.instance.meta if "spare" in key]
