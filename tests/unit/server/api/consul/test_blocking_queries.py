"""Tests for the wake-ups, indexes and cleanup of Consul blocking queries."""

import asyncio
import time
from typing import Any

import httpx2

from tests.unit.server.api.mounted import Mounted, mounted
from waypost._protocol.health_checks import Check
from waypost._server.api.consul.app import ConsulApi
from waypost._server.api.consul.blocking_queries import Waits
from waypost._server.listeners import HttpListener

WEB = "/v1/health/service/web"


def waits_of(server: Mounted) -> Waits:
    api = server.server.listener(HttpListener).server.dispatcher._mounted["v1"]  # type: ignore[union-attr]
    assert isinstance(api, ConsulApi)
    return api.state.waits


async def index_of(server: Mounted, path: str) -> int:
    return int((await server.request(path)).headers["x-consul-index"])


async def begin(server: Mounted, path: str, wait: str = "60s") -> "asyncio.Task[httpx2.Response]":
    """A blocking query for what comes after now, once it waits."""
    index = await index_of(server, path)
    before = len(waits_of(server))
    mark = "&" if "?" in path else "?"
    task = asyncio.create_task(server.request(f"{path}{mark}index={index}&wait={wait}"))
    await until(lambda: len(waits_of(server)) > before or task.done())
    assert not task.done(), f"{path} did not wait: {task.result().text}"
    return task


async def until(condition: Any) -> None:
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.002)


async def woken(task: "asyncio.Task[httpx2.Response]") -> httpx2.Response:
    async with asyncio.timeout(5):
        return await task


async def test_a_change_of_the_service_answers_at_once_with_a_higher_index(
    server: Mounted,
) -> None:
    await server.register("web", "w-1")
    index = await index_of(server, WEB)
    task = await begin(server, WEB)

    await server.registry.set_health("web", "w-1", "critical")

    response = await woken(task)
    assert int(response.headers["x-consul-index"]) > index
    assert response.json()[0]["Checks"][-1]["Status"] == "critical"
    assert len(waits_of(server)) == 0


async def test_a_change_of_another_service_wakes_nobody(server: Mounted) -> None:
    await server.register("web", "w-1")
    task = await begin(server, WEB, "60s")

    for number in range(20):
        await server.register("other", f"o-{number}")
    await server.registry.deregister("other", "o-3")
    await asyncio.sleep(0.05)

    assert not task.done()
    await server.registry.deregister("web", "w-1")
    assert (await woken(task)).json() == []


async def test_query_for_a_missing_service_returns_when_it_is_registered(
    server: Mounted,
) -> None:
    await server.register("other", "o-1")
    task = await begin(server, WEB)

    await server.registry.deregister("other", "o-1")
    await asyncio.sleep(0.05)
    assert not task.done(), "another service's end is none of its business"
    await server.register("web", "w-1")

    assert len((await woken(task)).json()) == 1


async def test_query_for_a_missing_resource_wakes_on_creation_and_deletion(
    server: Mounted,
) -> None:
    """And once it is gone, to who comes with an index of before."""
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
        response = await woken(waiting)
        assert response.json() != empty, path

        index = await index_of(server, path)
        waiting = await begin(server, path)
        await server.request("/v1/catalog/deregister", method="PUT", json=node)
        assert (await woken(waiting)).json() == empty, path
        mark = "&" if "?" in path else "?"
        later = asyncio.create_task(server.request(f"{path}{mark}index={index}&wait=60s"))
        assert (await woken(later)).json() == empty, path


async def test_a_session_that_ends_is_told_to_who_waits_for_it_or_for_its_node(
    server: Mounted,
) -> None:
    for path in ("/v1/session/info/{}", "/v1/session/node/m1", "/v1/session/list"):
        await server.request(
            "/v1/catalog/register", method="PUT", json={"Node": "m1", "Address": "a"}
        )
        created = await server.request("/v1/session/create", method="PUT", json={"Node": "m1"})
        waiting = await begin(server, path.format(created.json()["ID"]))
        await server.request("/v1/catalog/deregister", method="PUT", json={"Node": "m1"})
        assert (await woken(waiting)).json() == [], path


async def test_a_service_that_goes_and_one_that_comes_back_are_both_told(server: Mounted) -> None:
    await server.register("web", "w-1")
    index = await index_of(server, WEB)

    task = await begin(server, WEB)
    await server.registry.deregister("web", "w-1")
    response = await woken(task)
    assert response.json() == []
    gone = int(response.headers["x-consul-index"])
    assert gone > index
    task = await begin(server, WEB)
    await server.register("web", "w-1")
    response = await woken(task)
    assert int(response.headers["x-consul-index"]) > gone


async def test_a_change_that_came_before_the_question_is_not_lost(server: Mounted) -> None:
    await server.register("web", "w-1")
    index = await index_of(server, WEB)
    await server.registry.deregister("web", "w-1")

    begun = time.monotonic()
    response = await server.request(f"{WEB}?index={index}&wait=60s")

    assert response.json() == []
    assert time.monotonic() - begun < 5


async def test_when_the_time_is_up_the_same_is_told_with_an_index_not_lower(
    server: Mounted,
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
    assert int(later.headers["x-consul-index"]) >= index + 1, "what it came with, it keeps"


async def test_an_index_of_another_life_is_told_the_lower_one_soon(server: Mounted) -> None:
    await server.register("web", "w-1")

    response = await server.request(f"{WEB}?index=1000000&wait=60s")

    assert int(response.headers["x-consul-index"]) < 1000000


async def test_the_very_first_change_of_a_registry_is_told(server: Mounted) -> None:
    for path in (WEB, "/v1/catalog/services", "/v1/health/state/any"):
        assert await index_of(server, path) >= 1
    request = [await begin(server, path) for path in (WEB, "/v1/catalog/services")]

    await server.register("web", "w-1")

    for each in request:
        response = await woken(each)
        assert "web" in response.text
        assert int(response.headers["x-consul-index"]) > 1


async def test_the_output_of_a_check_wakes_who_waits_for_its_service(server: Mounted) -> None:
    body = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
    await server.request("/v1/agent/service/register", method="PUT", json=body)
    paths = [WEB, "/v1/health/checks/web", "/v1/health/state/any", "/v1/health/node/local"]
    request = [await begin(server, path) for path in paths]
    tags = await begin(server, "/v1/catalog/services")

    await server.request("/v1/agent/check/pass/service:web?note=words", method="PUT")

    for each in request:
        assert "words" in (await woken(each)).text
    assert not tags.done(), "no service and no tag changed"
    tags.cancel()


async def test_the_same_report_again_wakes_nobody(server: Mounted) -> None:
    body = {"Name": "web", "Check": {"TTL": "1h"}}
    await server.request("/v1/agent/service/register", method="PUT", json=body)
    await server.request("/v1/agent/check/pass/service:web?note=ok", method="PUT")
    index = await index_of(server, WEB)

    await server.request("/v1/agent/check/pass/service:web?note=ok", method="PUT")
    await server.request("/v1/agent/service/register", method="PUT", json=body)

    assert await index_of(server, WEB) == index


async def test_a_check_of_the_node_wakes_who_waits_for_a_service_on_it(server: Mounted) -> None:
    await server.request("/v1/agent/service/register", method="PUT", json={"Name": "web"})
    task = await begin(server, WEB)

    check = Check("disk", "disk", "manual")
    node = server.registry.unfiltered.name
    await server.features.checks.put("", "", check, node=node, status="critical")

    (entry,) = (await woken(task)).json()
    assert [each["CheckID"] for each in entry["Checks"]] == ["disk", "serfHealth"]


async def test_the_services_table_hears_of_services_and_tags_only(server: Mounted) -> None:
    await server.register("web", "w-1", tags=("a",))
    path = "/v1/catalog/services"
    task = await begin(server, path)

    await server.registry.set_health("web", "w-1", "critical")
    await server.register("web", "w-2", tags=("a",))
    await asyncio.sleep(0.1)
    assert not task.done()
    await server.register("web", "w-2", tags=("b",))
    assert (await woken(task)).json()["web"] == ["a", "b"]
    task = await begin(server, path)
    await server.register("new", "n-1")
    assert "new" in (await woken(task)).json()
    task = await begin(server, path)
    await server.registry.deregister("new", "n-1")
    assert "new" not in (await woken(task)).json()


async def test_the_nodes_table_hears_of_nodes_only(server: Mounted) -> None:
    await server.register("web", "w-1", host="10.0.0.1")
    path = "/v1/catalog/nodes"
    task = await begin(server, path)

    await server.registry.set_health("web", "w-1", "critical")
    await asyncio.sleep(0.1)
    assert not task.done()
    await server.register("web", "w-2", host="10.0.0.2")
    assert [each["Node"] for each in (await woken(task)).json()][:2] == ["10.0.0.1", "10.0.0.2"]
    task = await begin(server, path)
    body = {"Node": "m1", "Address": "10.0.0.9"}
    await server.request("/v1/catalog/register", method="PUT", json=body)
    assert "m1" in (await woken(task)).text


async def test_a_service_with_its_hash_waits_until_it_is_another_one(server: Mounted) -> None:
    body = {"Name": "web", "Check": {"TTL": "1h"}}
    await server.request("/v1/agent/service/register", method="PUT", json=body)
    shown = await server.request("/v1/agent/service/web")
    known = shown.json()["ContentHash"]
    assert shown.headers["x-consul-contenthash"] == known
    path = f"/v1/agent/service/web?hash={known}&wait=60s"
    task = asyncio.create_task(server.request(path))
    await until(lambda: len(waits_of(server)) == 1)

    await server.request("/v1/agent/check/pass/service:web", method="PUT")
    await asyncio.sleep(0.05)
    assert not task.done(), "how it is is not what it is"
    await server.request("/v1/agent/service/register", method="PUT", json={**body, "Tags": ["new"]})

    response = await woken(task)
    assert response.json()["Tags"] == ["new"]
    assert response.json()["ContentHash"] != known
    assert (await server.request(path)).json() == response.json()
    known = response.json()["ContentHash"]
    later = await server.request(f"/v1/agent/service/web?hash={known}&wait=20ms")
    assert later.json() == response.json()


async def test_a_client_that_hangs_up_frees_its_waiter_at_once(server: Mounted) -> None:
    await server.register("web", "w-1")
    task = await begin(server, WEB)
    watchers = server.registry.status().watchers
    assert watchers == 1

    task.cancel()

    await until(lambda: len(waits_of(server)) == 0)
    assert server.registry.status().watchers == 0


async def test_a_api_that_closes_answers_all_who_wait() -> None:
    async with mounted() as server:
        await server.register("web", "w-1")
        request = [await begin(server, WEB) for _ in range(5)]
        request.append(await begin(server, "/v1/catalog/services"))

        begun = time.monotonic()
        await server.server.listener(HttpListener).stop()  # type: ignore[union-attr]

        for each in request:
            assert (await woken(each)).status_code == 200
        assert time.monotonic() - begun < 3


async def test_a_drain_waits_for_who_waits_here(server: Mounted) -> None:
    await server.register("web", "w-1")
    task = await begin(server, WEB)

    drained = await server.registry.drain("web", "w-1", 5000)

    assert (drained.watchers, drained.unseen) == (1, 0)
    await woken(task)
