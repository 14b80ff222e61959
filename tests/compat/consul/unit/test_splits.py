"""Tests for the weights that Consul clients see for a service with a split."""

import pytest

from tests.compat.consul.unit.blocking import WEB, begin
from tests.support.nodes import LocalServer


async def split(server: LocalServer) -> None:
    """Register the versions 1, 2 and 3 through the Consul API. Version 3 has no share."""
    for name, version, weight in (("a", "1", 7), ("b", "2", 1), ("c", "2", 3), ("d", "3", 5)):
        weights = {"Passing": weight, "Warning": 2}
        service = {"ID": name, "Service": "web", "Meta": {"version": version}, "Weights": weights}
        await register(server, service | {"Tags": [f"v{version}"]})
    await server.features.routing.set_split("web", {"1": 80, "2": 20})


async def register(server: LocalServer, service: dict[str, object]) -> None:
    body = {"Node": "n", "Address": "127.0.0.1", "Service": service}
    await server.request("/v1/catalog/register", method="PUT", json=body)


async def weights(server: LocalServer, query: str = "", kind: str = "Passing") -> dict[str, int]:
    entries = (await server.request(WEB + query)).json()
    return {each["Service"]["ID"]: each["Service"]["Weights"][kind] for each in entries}


async def test_lookups_have_equivalent_weights_and_omit_a_spare(server: LocalServer) -> None:
    await split(server)
    catalog = (await server.request("/v1/catalog/service/web")).json()

    assert await weights(server) == {"a": 255, "b": 16, "c": 48}
    assert await weights(server, kind="Warning") == await weights(server)
    assert [each["ServiceWeights"]["Passing"] for each in catalog] == [255, 16, 48]
    assert [each["ServiceMeta"]["weight"] for each in catalog] == ["255", "16", "48"]


async def test_split_wakes_a_query_for_all_checks(server: LocalServer) -> None:
    """Fabio reads the catalog again only when this query returns, and Traefik if it differs."""
    await split(server)
    before = (await server.request("/v1/health/state/any")).json()
    task = await begin(server, "/v1/health/state/any")

    await server.features.routing.clear("web")

    assert (await task).raise_for_status().json() != before


@pytest.mark.parametrize("query", ["?passing", '?filter=not Checks.Status=="warning"'])
async def test_health_filter_does_not_revive_a_spare(server: LocalServer, query: str) -> None:
    await split(server)
    await server.features.routing.set_split("web", {"1": 100})
    await server.registry.set_health("web", "a@n", "warning")

    assert await weights(server, query) == {}


async def test_draining_instance_is_omitted_but_keeps_its_checks(server: LocalServer) -> None:
    await split(server)
    await server.registry.set_health("web", "b@n", "draining")

    assert list(await weights(server)) == ["a", "c"]
    assert "_service_maintenance:b" in (await server.request("/v1/health/checks/web")).text


async def test_agent_endpoints_show_a_spare_as_passing(server: LocalServer) -> None:
    for version in "12":
        body = {"ID": version, "Name": "web", "Meta": {"version": version}}
        check = {"Check": {"TTL": "1h", "Status": "passing"}}
        await server.request("/v1/agent/service/register", method="PUT", json=body | check)
    paths = [
        f"/v1/agent/{each}"
        for each in (
            "checks",
            "services",
            "service/2",
            "health/service/id/2",
            "health/service/name/web",
        )
    ]
    before = [(await server.request(path)).json() for path in paths]

    await server.features.routing.set_split("web", {"1": 100})

    assert list(await weights(server)) == ["1"]
    assert [(await server.request(path)).json() for path in paths] == before


async def test_split_applies_to_the_entries_that_a_query_selects(server: LocalServer) -> None:
    await split(server)
    assert await weights(server, "?passing&tag=v3") == {"d": 5}
    assert await weights(server, '?passing&filter=Service.ID=="d"') == {"d": 5}
    assert await weights(server, "?passing&tag=v2") == {"b": 1, "c": 3}


async def test_share_of_a_failed_version_goes_to_the_others(server: LocalServer) -> None:
    await split(server)
    await server.registry.set_health("web", "a@n", "critical")

    assert await weights(server, "?passing") == {"b": 1, "c": 3}


async def test_blocking_query_returns_when_the_split_changes(server: LocalServer) -> None:
    await split(server)
    task = await begin(server, f"{WEB}?passing")
    await server.features.routing.set_split("web", {"3": 100})
    assert [each["Service"]["ID"] for each in (await task).json()] == ["d"]

    task = await begin(server, WEB)
    await server.features.routing.clear("web")
    await task
    assert await weights(server) == {"a": 7, "b": 1, "c": 3, "d": 5}


async def test_copying_a_listed_service_keeps_its_own_weights(server: LocalServer) -> None:
    await split(server)
    services = [each["Service"] for each in (await server.request(WEB)).json()]
    services[1]["Weights"]["Passing"] = 9

    for service in services:
        await register(server, service)

    await server.features.routing.clear("web")
    assert await weights(server) == {"a": 7, "b": 9, "c": 3, "d": 5}
    assert (await weights(server, kind="Warning"))["a"] == 2
    assert "weights:" not in (await server.request(WEB)).text
