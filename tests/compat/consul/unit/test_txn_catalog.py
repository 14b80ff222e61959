"""Check node, service and check operations in ``/v1/txn`` against Consul 1.16."""

import base64
from typing import Any

import pytest

from tests.support.nodes import LocalServer

pytestmark = pytest.mark.grants("operate")


def node(verb: str, name: str, **fields: object) -> dict[str, Any]:
    return {"Node": {"Verb": verb, "Node": {"Node": name, **fields}}}


def service(verb: str, on: str, service_id: str, **fields: object) -> dict[str, Any]:
    return {"Service": {"Verb": verb, "Node": on, "Service": {"ID": service_id, **fields}}}


def check(verb: str, on: str, check_id: str, **fields: object) -> dict[str, Any]:
    return {"Check": {"Verb": verb, "Check": {"Node": on, "CheckID": check_id, **fields}}}


def key(verb: str, name: str, value: str = "") -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": name, "Value": base64.b64encode(value.encode()).decode()}}


async def transact(server: LocalServer, *steps: dict[str, Any], status: int = 200) -> Any:
    response = await server.request("/v1/txn", status, method="PUT", json=list(steps))
    assert response.headers["content-type"] == "application/json"
    return response.json()


async def refused(server: LocalServer, *steps: dict[str, Any]) -> list[tuple[int, str]]:
    response = await transact(server, *steps, status=409)
    assert response["Results"] is None
    return [(each["OpIndex"], each["What"]) for each in response["Errors"]]


WEB = (
    node("set", "m1", Address="10.0.0.1", Meta={"rack": "7"}),
    service("set", "m1", "web-1", Service="web", Port=80, Tags=["v1"], Meta={"a": "b"}),
    check("set", "m1", "http", ServiceID="web-1", Status="passing", Name="HTTP", Notes="n"),
    check("set", "m1", "disk", Status="passing", Output="12% used"),
    key("set", "web/deployed", "web-1"),
)


async def everything(server: LocalServer) -> dict[str, Any]:
    """Return the catalog as the other endpoints show it."""
    return {
        path: (await server.request(path)).json()
        for path in ("/v1/catalog/nodes", "/v1/health/service/web", "/v1/health/state/any")
    }


async def test_node_service_checks_and_key_are_one_log_entry(server: LocalServer) -> None:
    before = server.registry.unfiltered.revision

    done = await transact(server, *WEB)

    index = server.registry.unfiltered.revision
    assert index == before + 1
    assert done["Errors"] is None
    made_node, made_service, made_check, disk, made_key = done["Results"]
    assert made_node["Node"] == {
        "ID": made_node["Node"]["ID"],
        "Node": "m1",
        "Address": "10.0.0.1",
        "Datacenter": "dc1",
        "TaggedAddresses": made_node["Node"]["TaggedAddresses"],
        "Meta": {"rack": "7"},
        "CreateIndex": index,
        "ModifyIndex": index,
    }
    reported = made_service["Service"]
    assert (
        reported["ID"],
        reported["Service"],
        reported["Port"],
        reported["Tags"],
        reported["Meta"],
    ) == (
        "web-1",
        "web",
        80,
        ["v1"],
        {"a": "b"},
    )
    assert (reported["Address"], reported["ModifyIndex"]) == ("", index)
    reported = made_check["Check"]
    assert (reported["Node"], reported["CheckID"], reported["Name"]) == ("m1", "http", "HTTP")
    assert (reported["ServiceID"], reported["ServiceName"], reported["ServiceTags"]) == (
        "web-1",
        "web",
        ["v1"],
    )
    assert (reported["Status"], reported["Notes"], reported["ModifyIndex"]) == (
        "passing",
        "n",
        index,
    )
    assert (disk["Check"]["ServiceID"], disk["Check"]["Output"]) == ("", "12% used")
    assert made_key["KV"]["Key"] == "web/deployed"
    (entry,) = (await server.request("/v1/health/service/web?passing")).json()
    assert (entry["Node"]["Address"], entry["Service"]["ID"]) == ("10.0.0.1", "web-1")
    assert {each["CheckID"] for each in entry["Checks"]} == {"http", "disk", "serfHealth"}


async def test_read_only_transaction_returns_values_without_a_write(
    server: LocalServer,
) -> None:
    written = (await transact(server, *WEB))["Results"]
    revision = server.registry.unfiltered.revision
    reads = (
        node("get", "m1"),
        service("get", "m1", "web-1"),
        check("get", "m1", "http"),
        check("get", "m1", "disk"),
    )

    response = await server.request("/v1/txn?consistent", method="PUT", json=list(reads))

    assert response.json()["Results"] == written[:4]
    assert response.headers["x-consul-knownleader"] == "true"
    assert server.registry.unfiltered.revision == revision
    both = await transact(server, key("get", "web/deployed"), reads[0], key("get-tree", "web/"))
    assert [list(each) for each in both["Results"]] == [["KV"], ["Node"], ["KV"]]


async def test_failed_transaction_lists_errors_and_changes_nothing(server: LocalServer) -> None:
    await transact(server, *WEB)
    index, before = server.registry.unfiltered.revision, await everything(server)
    other = index + 9

    failed = await refused(
        server,
        node("set", "m2", Address="10.0.0.2"),
        node("cas", "m1", Address="10.9.9.9", ModifyIndex=other),
        node("get", "m3"),
        node("delete-cas", "m1", ModifyIndex=other),
        service("cas", "m1", "web-1", Service="web", Port=81, ModifyIndex=other),
        service("get", "m1", "none"),
        service("delete-cas", "m1", "web-1", ModifyIndex=other),
        service("set", "m3", "web-1", Service="web"),
        check("cas", "m1", "disk", Status="critical", ModifyIndex=other),
        check("get", "m1", "none"),
        check("delete-cas", "m1", "http", ModifyIndex=other),
        check("set", "m1", "http", ServiceID="none"),
        check("set", "m3", "disk"),
        key("set", "other", "x"),
    )

    assert failed == [
        (1, 'failed to set node "m1", index is stale'),
        (2, 'node "m3" doesn\'t exist'),
        (3, 'failed to delete node "m1", index is stale'),
        (4, 'failed to set service "web-1" on node "m1", index is stale'),
        (5, 'service "none" on node "m1" doesn\'t exist'),
        (6, 'failed to delete service "web-1" on node "m1", index is stale'),
        (7, "Missing node registration"),
        (8, 'failed to set check "disk" on node "m1", index is stale'),
        (9, 'check "none" on node "m1" doesn\'t exist'),
        (10, 'failed to delete check "http" on node "m1", index is stale'),
        (11, "Missing service registration"),
        (12, "Missing node registration"),
    ]
    assert await everything(server) == before
    assert (await server.request("/v1/kv/?keys")).json() == ["web/deployed"]


async def test_cas_succeeds_once_per_index(server: LocalServer) -> None:
    await transact(
        server,
        node("cas", "m1", Address="10.0.0.1", ModifyIndex=0),
        service("cas", "m1", "web-1", Service="web", Port=80, ModifyIndex=0),
        check("cas", "m1", "disk", Status="passing", ModifyIndex=0),
    )
    index = server.registry.unfiltered.revision
    steps = (
        node("cas", "m1", Address="10.0.0.9", ModifyIndex=index),
        service("cas", "m1", "web-1", Service="web", Port=81, ModifyIndex=index),
        check("cas", "m1", "disk", Status="warning", ModifyIndex=index),
    )

    done = await transact(server, *steps)

    assert done["Results"][0]["Node"]["Address"] == "10.0.0.9"
    assert done["Results"][1]["Service"]["Port"] == 81
    assert done["Results"][2]["Check"]["Status"] == "warning"
    assert [number for number, _ in await refused(server, *steps)] == [0, 1, 2]
    index = server.registry.unfiltered.revision - 1  # The refused transaction is an entry too.
    await transact(
        server,
        service("delete-cas", "m1", "web-1", ModifyIndex=index),
        check("delete-cas", "m1", "disk", ModifyIndex=index),
    )
    assert (await server.request("/v1/catalog/service/web")).json() == []


async def test_node_deletion_cascades_and_is_idempotent(
    server: LocalServer,
) -> None:
    await transact(server, *WEB)

    gone = (
        check("delete", "m1", "http"),
        service("delete", "m1", "web-2"),
        node("delete", "m1"),
    )
    assert await transact(server, *gone) == {"Results": [], "Errors": None}

    assert await transact(server, *gone) == {"Results": [], "Errors": None}
    assert (await server.request("/v1/health/service/web")).json() == []
    assert "m1" not in {each["Node"] for each in (await server.request("/v1/catalog/nodes")).json()}


async def test_operation_sees_the_effects_of_earlier_ones(server: LocalServer) -> None:
    await transact(server, *WEB)

    done = await transact(
        server,
        node("delete", "m1"),
        node("set", "m1", Address="10.0.0.2"),
        service("set", "m1", "web-1", Service="web", Port=82),
        service("get", "m1", "web-1"),
        check("set", "m1", "http", ServiceID="web-1", Status="warning"),
    )

    read = done["Results"][2]["Service"]
    assert (read["Port"], read["Tags"]) == (82, [])
    (entry,) = (await server.request("/v1/health/service/web")).json()
    assert entry["Node"]["Address"] == "10.0.0.2"
    assert {each["CheckID"]: each["Status"] for each in entry["Checks"]} == {
        "serfHealth": "passing",
        "http": "warning",
    }
    failed = await refused(server, service("delete", "m1", "web-1"), service("get", "m1", "web-1"))
    assert failed == [(1, 'service "web-1" on node "m1" doesn\'t exist')]
    assert (await server.request("/v1/catalog/service/web")).json() != []


async def test_transaction_updates_agent_services_and_keeps_ttls(
    server: LocalServer,
) -> None:
    await server.request(
        "/v1/agent/service/register?node=m1",
        method="PUT",
        json={"Name": "web", "ID": "web-1", "Port": 80, "Check": {"TTL": "30s", "CheckID": "up"}},
    )

    done = await transact(
        server,
        service("set", "m1", "web-1", Service="shop", Port=80),
        service("get", "m1", "web-1"),
    )
    assert done["Results"][1]["Service"]["Service"] == "shop"
    assert (await server.request("/v1/catalog/service/web")).json() == []

    await server.request(
        "/v1/agent/check/register?node=m1",
        method="PUT",
        json={"Name": "up", "ServiceID": "web-1", "TTL": "30s"},
    )
    reported = check("set", "m1", "up", ServiceID="web-1", Status="passing", Output="by hand")
    assert (await transact(server, reported))["Results"][0]["Check"]["Definition"] == {"TTL": "30s"}
    await server.request("/v1/agent/check/fail/up?node=m1", method="PUT")


async def test_transaction_wakes_blocking_health_queries(server: LocalServer) -> None:
    await transact(server, *WEB)
    index = server.registry.unfiltered.revision

    await transact(server, check("set", "m1", "disk", Status="critical"))

    for path in ("/v1/health/service/web", "/v1/health/node/m1", "/v1/health/state/critical"):
        response = await server.request(f"{path}?index={index}&wait=10m")
        assert int(response.headers["x-consul-index"]) > index, path


async def test_serf_health_check_marks_a_node_down_and_up_again(server: LocalServer) -> None:
    async def is_used(since: int) -> bool:
        found = await server.request(f"/v1/health/service/web?passing&index={since}&wait=10m")
        return found.json() != []

    await transact(server, *WEB)
    lost = check("set", "m1", "serfHealth", Status="critical", Output="unreachable")

    revision = server.registry.unfiltered.revision
    done = await transact(server, check("get", "m1", "disk"), lost)
    assert not await is_used(revision)
    shown = (await server.request("/v1/health/node/m1")).json()
    assert {each["CheckID"]: each["Status"] for each in shown}["serfHealth"] == "critical"

    revision = server.registry.unfiltered.revision
    index = done["Results"][1]["Check"]["ModifyIndex"]
    await transact(server, check("delete-cas", "m1", "serfHealth", ModifyIndex=index))
    assert await is_used(revision)


async def test_session_ends_when_a_transaction_fails_its_check(server: LocalServer) -> None:
    await transact(server, *WEB)
    session = (
        await server.request(
            "/v1/session/create",
            method="PUT",
            json={"Node": "m1", "NodeChecks": ["disk"], "LockDelay": "0s"},
        )
    ).json()["ID"]
    await server.request(f"/v1/kv/lock?acquire={session}", method="PUT", content=b"")

    await transact(server, check("set", "m1", "disk", Status="critical"), key("set", "k", "v"))

    assert (await server.request(f"/v1/session/info/{session}")).json() == []
    assert "Session" not in (await server.request("/v1/kv/lock")).json()[0]


async def test_own_node_of_the_registry_is_addressable(server: LocalServer) -> None:
    name = server.registry.unfiltered.name

    done = await transact(
        server,
        node("get", name),
        service("set", name, "web-1", Service="web", Port=80),
    )

    assert done["Results"][0]["Node"]["Node"] == name
    assert done["Results"][0]["Node"]["Address"] == "127.0.0.1"
    assert (await server.request("/v1/agent/services")).json()["web-1"]["Port"] == 80


@pytest.mark.slow
async def test_invalid_operation_is_reported_with_its_index(server: LocalServer) -> None:
    fine = node("set", "m1", Address="10.0.0.1")
    for wrong, message in (
        ({}, "No operation was specified"),
        (node("steal", "m1"), 'unknown Node verb "steal"'),
        (service("lock", "m1", "web"), 'unknown Service verb "lock"'),
        (check("lock", "m1", "up"), 'unknown Check verb "lock"'),
        (node("set", ""), "Must provide node"),
        (node("set", "m1", ID="x"), "Bad node ID"),
        (node("cas", "m1", ModifyIndex=-1), "ModifyIndex must be an unsigned 64-bit integer"),
        (node("set", "m" * 300), "1 to 253"),
        (service("set", "", "web"), "Must provide node"),
        (service("set", "m1", "web"), "Must provide service name"),
        (service("get", "m1", ""), "Must provide service ID"),
        (service("set", "m1", "w", Service="my\tweb"), "is not a valid service name"),
        (service("set", "m1", "w", Service="w", Kind="connect-proxy"), "no service mesh"),
        (service("set", "m1", "w", Service="w", Port=70_000), "Port 70000"),
        (check("set", "m1", ""), "needs a CheckID"),
        (check("set", "", "up"), "Must provide node"),
        (check("set", "m1", "up", Status="great"), "Bad check status"),
    ):
        ((number, reported),) = await refused(server, fine, wrong)
        assert number == 1
        assert message in reported, reported
    assert server.registry.unfiltered.catalog.nodes.entries == {}


async def test_zero_weights_default_to_one(server: LocalServer) -> None:
    none = {"Passing": 0, "Warning": 0}  # Consul's Go client sends these for unset weights.
    body = {"Node": "m1", "Address": "10.0.0.1"}
    db = {"Service": "db", "Port": 1, "Weights": none}
    await server.request("/v1/catalog/register", method="PUT", json={**body, "Service": db})
    await transact(server, service("set", "m1", "web", Service="web", Port=80, Weights=none))

    for name in ("db", "web"):
        (found,) = (await server.request(f"/v1/catalog/service/{name}")).json()
        assert found["ServiceWeights"] == {"Passing": 1, "Warning": 1}
