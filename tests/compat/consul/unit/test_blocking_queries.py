"""Tests for the wake-ups, indexes and cleanup of Consul blocking queries."""

import asyncio
import time

import pytest

from tests.compat.consul.unit.blocking import WEB, begin, index_of, is_still_blocked, waits_of
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._server.listeners import HttpListener


async def test_service_change_wakes_query_with_a_higher_index(
    server: LocalServer,
) -> None:
    await server.register("web", "w-1")
    index = await index_of(server, WEB)
    task = await begin(server, WEB)

    await server.registry.set_health("web", "w-1", "critical")

    response = await task
    assert int(response.headers["x-consul-index"]) > index
    assert response.json()[0]["Checks"][-1]["Status"] == "critical"
    assert len(waits_of(server)) == 0


async def test_change_of_another_service_does_not_wake_query(server: LocalServer) -> None:
    await server.register("web", "w-1")
    task = await begin(server, WEB)

    for number in range(20):
        await server.register("other", f"o-{number}")
    await server.registry.deregister("other", "o-3")

    assert await is_still_blocked(server, task)
    await server.registry.deregister("web", "w-1")
    assert (await task).json() == []


async def test_missing_service_query_wakes_on_registration(
    server: LocalServer,
) -> None:
    await server.register("other", "o-1")
    task = await begin(server, WEB)

    await server.registry.deregister("other", "o-1")
    assert await is_still_blocked(server, task)
    await server.register("web", "w-1")

    assert len((await task).json()) == 1


@pytest.mark.slow
@pytest.mark.grants("operate")
async def test_missing_resource_query_wakes_on_creation_and_deletion(
    server: LocalServer,
) -> None:
    """After the deletion, a query with an earlier index does not block."""
    node = {"Node": "m1", "Address": "10.0.0.1"}
    everything = node | {
        "Service": {"ID": "late-1", "Service": "late", "Port": 1},
        "Check": {"CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "late-1"},
    }
    await server.request("/v1/catalog/register", method="PUT", json={**node, "Node": "other"})
    for path in (
        "/v1/health/service/late",
        "/v1/health/service/late?passing",
        "/v1/catalog/service/late",
        "/v1/health/checks/late",
        "/v1/health/node/m1",
        "/v1/catalog/node/m1",
        "/v1/catalog/node-services/m1",
    ):
        empty = (await server.request(path)).json()
        waiting = await begin(server, path)
        await server.request("/v1/catalog/register", method="PUT", json=everything)
        response = await waiting
        assert response.json() != empty, path

        index = await index_of(server, path)
        waiting = await begin(server, path)
        await server.request("/v1/catalog/deregister", method="PUT", json=node)
        assert (await waiting).json() == empty, path
        mark = "&" if "?" in path else "?"
        later = asyncio.create_task(server.request(f"{path}{mark}index={index}&wait=10m"))
        assert (await later).json() == empty, path


@pytest.mark.slow
@pytest.mark.grants("operate")
async def test_ended_session_wakes_session_queries(
    server: LocalServer,
) -> None:
    for path in ("/v1/session/info/{}", "/v1/session/node/m1", "/v1/session/list"):
        await server.request(
            "/v1/catalog/register", method="PUT", json={"Node": "m1", "Address": "a"}
        )
        created = await server.request("/v1/session/create", method="PUT", json={"Node": "m1"})
        waiting = await begin(server, path.format(created.json()["ID"]))
        await server.request("/v1/catalog/deregister", method="PUT", json={"Node": "m1"})
        assert (await waiting).json() == [], path


async def test_removal_and_return_of_a_service_each_wake_query(server: LocalServer) -> None:
    await server.register("web", "w-1")
    index = await index_of(server, WEB)

    task = await begin(server, WEB)
    await server.registry.deregister("web", "w-1")
    response = await task
    assert response.json() == []
    gone = int(response.headers["x-consul-index"])
    assert gone > index
    task = await begin(server, WEB)
    await server.register("web", "w-1")
    response = await task
    assert int(response.headers["x-consul-index"]) > gone


async def test_change_before_the_query_is_not_lost(server: LocalServer) -> None:
    await server.register("web", "w-1")
    index = await index_of(server, WEB)
    await server.registry.deregister("web", "w-1")

    response = await server.request(f"{WEB}?index={index}&wait=10m")

    assert response.json() == []


async def test_timeout_returns_same_data_without_lowering_the_index(
    server: LocalServer,
) -> None:
    await server.register("web", "w-1")
    await server.register("other", "o-1")
    index = await index_of(server, WEB)

    begun = time.monotonic()
    response = await server.request(f"{WEB}?index={index}&wait=200ms")

    assert time.monotonic() - begun >= 0.2
    assert int(response.headers["x-consul-index"]) >= index
    assert len(response.json()) == 1
    later = await server.request(f"{WEB}?index={index + 1}&wait=50ms")
    assert int(later.headers["x-consul-index"]) >= index + 1, "the index must not decrease"


@pytest.mark.virtual_time
async def test_index_from_the_future_gets_the_current_index(server: LocalServer) -> None:
    await server.register("web", "w-1")

    response = await server.request(f"{WEB}?index=1000000&wait=10m")

    assert int(response.headers["x-consul-index"]) < 1000000


async def test_first_change_of_a_registry_wakes_queries(server: LocalServer) -> None:
    for path in (WEB, "/v1/catalog/services", "/v1/health/state/any"):
        assert await index_of(server, path) >= 1
    tasks = [await begin(server, path) for path in (WEB, "/v1/catalog/services")]

    await server.register("web", "w-1")

    for each in tasks:
        response = await each
        assert "web" in response.text
        assert int(response.headers["x-consul-index"]) > 1


@pytest.mark.slow
async def test_check_output_wakes_health_queries(server: LocalServer) -> None:
    body = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
    await server.request("/v1/agent/service/register", method="PUT", json=body)
    paths = [WEB, "/v1/health/checks/web", "/v1/health/state/any", "/v1/health/node/local"]
    tasks = [await begin(server, path) for path in paths]
    tags = await begin(server, "/v1/catalog/services")

    await server.request("/v1/agent/check/pass/service:web?note=words", method="PUT")

    for each in tasks:
        assert "words" in (await each).text
    assert not tags.done(), "the list of services has not changed"
    tags.cancel()


async def test_identical_report_does_not_change_the_index(server: LocalServer) -> None:
    body = {"Name": "web", "Check": {"TTL": "1h"}}
    await server.request("/v1/agent/service/register", method="PUT", json=body)
    await server.request("/v1/agent/check/pass/service:web?note=ok", method="PUT")
    index = await index_of(server, WEB)

    await server.request("/v1/agent/check/pass/service:web?note=ok", method="PUT")
    await server.request("/v1/agent/service/register", method="PUT", json=body)

    assert await index_of(server, WEB) == index


async def test_node_check_wakes_queries_for_its_services(server: LocalServer) -> None:
    await server.request("/v1/agent/service/register", method="PUT", json={"Name": "web"})
    task = await begin(server, WEB)

    check = Check("disk", "disk", "manual")
    node = server.registry.unfiltered.name
    await server.features.checks.put("", "", check, node=node, status="critical")

    (entry,) = (await task).json()
    assert [each["CheckID"] for each in entry["Checks"]] == ["disk", "serfHealth"]


async def test_service_list_wakes_only_for_services_and_tags(server: LocalServer) -> None:
    await server.register("web", "w-1", tags=("a",))
    path = "/v1/catalog/services"
    index = await index_of(server, path)
    task = await begin(server, path)

    await server.registry.set_health("web", "w-1", "critical")
    await server.register("web", "w-2", tags=("a",))
    assert await index_of(server, path) == index
    assert await is_still_blocked(server, task)
    await server.register("web", "w-2", tags=("b",))
    assert (await task).json()["web"] == ["a", "b"]
    task = await begin(server, path)
    await server.register("new", "n-1")
    assert "new" in (await task).json()
    task = await begin(server, path)
    await server.registry.deregister("new", "n-1")
    assert "new" not in (await task).json()


@pytest.mark.grants("operate")
async def test_node_list_wakes_only_for_nodes(server: LocalServer) -> None:
    await server.register("web", "w-1", host="10.0.0.1")
    path = "/v1/catalog/nodes"
    index = await index_of(server, path)
    task = await begin(server, path)

    await server.registry.set_health("web", "w-1", "critical")
    assert await index_of(server, path) == index
    assert await is_still_blocked(server, task)
    await server.register("web", "w-2", host="10.0.0.2")
    assert [each["Node"] for each in (await task).json()][:2] == ["10.0.0.1", "10.0.0.2"]
    task = await begin(server, path)
    body = {"Node": "m1", "Address": "10.0.0.9"}
    await server.request("/v1/catalog/register", method="PUT", json=body)
    assert "m1" in (await task).text


async def test_hash_query_wakes_only_when_the_service_changes(server: LocalServer) -> None:
    body = {"Name": "web", "Check": {"TTL": "1h"}}
    await server.request("/v1/agent/service/register", method="PUT", json=body)
    shown = await server.request("/v1/agent/service/web")
    known = shown.json()["ContentHash"]
    assert shown.headers["x-consul-contenthash"] == known
    path = f"/v1/agent/service/web?hash={known}&wait=10m"
    task = asyncio.create_task(server.request(path))
    await wait_until(lambda: len(waits_of(server)) == 1, "the query is blocked")

    await server.request("/v1/agent/check/pass/service:web", method="PUT")
    assert await is_still_blocked(server, task), "the hash does not cover the health"
    await server.request("/v1/agent/service/register", method="PUT", json={**body, "Tags": ["new"]})

    response = await task
    assert response.json()["Tags"] == ["new"]
    assert response.json()["ContentHash"] != known
    assert (await server.request(path)).json() == response.json()
    known = response.json()["ContentHash"]
    later = await server.request(f"/v1/agent/service/web?hash={known}&wait=20ms")
    assert later.json() == response.json()


async def test_disconnect_removes_the_waiter(server: LocalServer) -> None:
    await server.register("web", "w-1")
    task = await begin(server, WEB)
    watchers = server.registry.status().watchers
    assert watchers == 1

    task.cancel()

    await wait_until(lambda: len(waits_of(server)) == 0, "the waiter is removed")
    assert server.registry.status().watchers == 0


async def test_stop_responds_to_all_blocked_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("waypost._server.api.http_server.server.STOP_S", 3_600)
    async with running_server() as server:
        await server.register("web", "w-1")
        tasks = [await begin(server, WEB) for _ in range(5)]
        tasks.append(await begin(server, "/v1/catalog/services"))

        await server.listener(HttpListener).stop()  # type: ignore[union-attr]

        for each in tasks:
            assert (await each).status_code == 200


@pytest.mark.virtual_time  # On a busy machine, the query can end before the drain counts it.
async def test_drain_waits_for_blocked_queries(server: LocalServer) -> None:
    await server.register("web", "w-1")
    task = await begin(server, WEB)

    drained = await server.registry.drain("web", "w-1", 300_000)

    assert (drained.watchers, drained.unseen) == (1, 0)
    await task
