"""Tests for the weights that Consul clients see for a service with a split."""

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.consul.blocking import WEB, begin
from tests.unit.server.api.tokens import enforce, token_for
from waypost._protocol.identities import Grants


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


async def test_only_passing_omits_a_version_without_a_share(server: LocalServer) -> None:
    await split(server)
    catalog = (await server.request("/v1/catalog/service/web?passing")).json()

    assert await weights(server, "?passing") == {"a": 255, "b": 16, "c": 48}
    assert await weights(server) == {"a": 255, "b": 16, "c": 48, "d": 0}
    assert await weights(server, kind="Warning") == await weights(server)
    assert [each["ServiceWeights"]["Passing"] for each in catalog] == [255, 16, 48, 0]


async def failing(server: LocalServer, path: str) -> list[str]:
    """Return the service ids of the critical checks in a list of checks or of health entries."""
    listed = (await server.request(path)).json()
    checks = [check for each in listed for check in each.get("Checks", [each])]
    return [each["ServiceID"] for each in checks if each["Status"] == "critical"]


@pytest.mark.parametrize(
    "path", ["service/web", "checks/web", "node/n", "state/any", "state/critical"]
)
async def test_health_endpoints_wake_and_show_a_spare_as_critical(
    server: LocalServer, path: str
) -> None:
    await split(server)
    path = f"/v1/health/{path}"
    assert await failing(server, path) == ["d"]

    task = await begin(server, path)
    await server.features.routing.set_split("web", {"1": 50, "3": 50})
    await task
    assert await failing(server, path) == ["b", "c"]

    task = await begin(server, path)
    await server.features.routing.clear("web")
    await task
    assert await failing(server, path) == []


async def test_filter_sees_the_check_of_a_spare(server: LocalServer) -> None:
    await split(server)
    assert list(await weights(server, '?filter=not Checks.Status=="critical"')) == ["a", "b", "c"]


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

    assert await failing(server, WEB) == ["2"]
    assert [(await server.request(path)).json() for path in paths] == before


async def test_copying_a_spare_does_not_store_its_check(server: LocalServer) -> None:
    await split(server)
    entry = (await server.request(WEB)).json()[3]
    body = {
        "Node": "n",
        "Address": "127.0.0.1",
        "Service": entry["Service"],
        "Checks": entry["Checks"][1:],
    }
    await server.request("/v1/catalog/register", method="PUT", json=body)

    await server.features.routing.clear("web")
    assert await failing(server, WEB) == []


async def test_split_applies_to_the_entries_that_a_query_selects(server: LocalServer) -> None:
    await split(server)
    assert await weights(server, "?passing&tag=v3") == {"d": 5}
    assert await weights(server, '?passing&filter=Service.ID=="d"') == {"d": 5}
    assert await weights(server, "?passing&tag=v2") == {"b": 85, "c": 255}


async def test_share_of_a_failed_version_goes_to_the_others(server: LocalServer) -> None:
    await split(server)
    await server.registry.set_health("web", "a@n", "critical")

    assert await weights(server) == {"a": 0, "b": 85, "c": 255, "d": 0}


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
    assert "waypost-split-weight" not in (await server.request(WEB)).text


async def test_failing_checks_omit_the_spares_of_a_hidden_service(server: LocalServer) -> None:
    await split(server)
    await enforce(server, {"bob": Grants(resolve=("other",))})

    headers = {"x-consul-token": token_for("bob")}
    assert (await server.request("/v1/health/state/critical", headers=headers)).json() == []
