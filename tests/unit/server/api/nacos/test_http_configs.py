"""Tests for Nacos configurations over HTTP."""

import asyncio
from hashlib import md5

import pytest

from tests.support.secured import allow
from tests.unit.server.api.nacos.world import World, until
from waypost._server.listeners import HttpListener

CONFIG = {"dataId": "shop.yaml", "group": "G"}
V1 = "/v1/cs/configs"


async def listen(world: World, entries: str, status: int = 200, **params: str) -> str:
    response = await world.server.request(
        f"/nacos{V1}/listener",
        status,
        method="POST",
        params=params,
        data={"Listening-Configs": entries},
        headers={"Long-Pulling-Timeout": "100000"},
    )
    return response.text


async def test_all_versions_share_the_configurations(world: World):
    await world.http(f"GET {V1}", 404, **CONFIG)
    content = "\u00e9 +&=%41\n" * 20_000
    form = CONFIG | {"content": content, "type": "yaml"}
    assert (await world.server.request(f"/nacos{V1}", method="POST", data=form)).text == "true"

    response = await world.server.request(f"/nacos{V1}", params=CONFIG)
    assert (response.text, response.headers["config-type"]) == (content, "yaml")
    assert (await world.http("GET /v2/cs/config", **CONFIG))["data"] == content
    found = await world.http("GET /v3/client/cs/config", dataId="shop.yaml", groupName="G")
    assert found["data"]["content"] == content
    assert (await (await world.connect()).request("ConfigQueryRequest", **CONFIG))["content"]
    assert (await world.http("DELETE /v2/cs/config", **CONFIG))["data"] is True
    await world.http(f"GET {V1}", 404, **CONFIG)
    assert (await world.http("GET /v3/client/cs/config", **CONFIG))["code"] == 20004


async def test_compare_and_set_creates_a_missing_configuration(world: World):
    await world.http(f"POST {V1}", **CONFIG, content="a", casMd5="any")
    await world.http(f"POST {V1}", 409, **CONFIG, content="b", casMd5="any")


async def test_search_and_namespace_list(world: World):
    for tenant, name in (("", "a/1"), ("", "a2"), ("", "b"), ("dev", "a3")):
        await world.http(f"POST {V1}", tenant=tenant, group="G", dataId=name, content="x")
    page = await world.http(f"GET {V1}", search="blur", dataId="a*")
    assert [each["dataId"] for each in page["pageItems"]] == ["a/1", "a2"]
    page = (await world.http("GET /v3/admin/cs/config/list", namespaceId="dev"))["data"]
    assert [each["dataId"] for each in page["pageItems"]] == ["a3"]
    await world.http(f"GET {V1}", 501, search="blur", config_tags="a")
    namespaces = (await world.http("GET /v1/console/namespaces"))["data"]
    assert [(each["namespace"], each["configCount"]) for each in namespaces] == [
        ("", 3),
        ("dev", 1),
    ]


async def test_unsupported_request_is_not_a_404_and_changes_nothing(world: World):
    await world.http(f"POST {V1}", **CONFIG, content="a")
    await world.http("GET /v1/cs/history", 501, **CONFIG)
    await world.http(f"DELETE {V1}", 501, **CONFIG, beta=True)
    await world.http(f"POST {V1}", 501, **CONFIG, content="b", tag="gray")
    assert await world.http(f"GET {V1}", **CONFIG) == "a"


async def test_listener_waits_for_a_change_or_for_shutdown(world: World):
    api = world.server.server.listener(HttpListener).server.dispatcher._mounted["nacos"]
    await world.http(f"POST {V1}", **CONFIG, content="a")
    assert await listen(world, "shop.yaml\2G\2\1") == "shop.yaml%02G%01"
    current = f"shop.yaml\2G\2{md5(b'a', usedforsecurity=False).hexdigest()}\1"

    waiting = asyncio.create_task(listen(world, current + "new\2G\2\2dev\1"))
    await until(lambda: api._configs._listeners)
    await world.http(f"POST {V1}", tenant="dev", group="G", dataId="new", content="b")
    assert await waiting == "new%02G%02dev%01"

    waiting = asyncio.create_task(listen(world, current))
    await until(lambda: api._configs._listeners)
    api.close()
    assert await waiting == ""
    await listen(world, "shop.yaml", 400)


@pytest.mark.parametrize("is_secured", [True])
async def test_grants_limit_configurations(world: World):
    tokens = {}
    for group in ("G", "H"):
        name = group.lower()
        password = await allow(world.server.server, name, keys=(f"nacos/public/{group}/*",))
        login = await world.http("GET /v1/auth/login", username=name, password=password)
        tokens[group] = {"accessToken": login["accessToken"]}
    form = CONFIG | {"content": "x" * 100_000}
    await world.server.request(f"/nacos{V1}", method="POST", params=tokens["G"], data=form)

    for method in ("GET", "POST", "DELETE"):
        await world.http(f"{method} {V1}", 403, **CONFIG, content="y", **tokens["H"])
    await listen(world, "shop.yaml\2G\2\1", 403, **tokens["H"])
    assert (await world.http(f"GET {V1}", search="accurate", **tokens["H"]))["totalCount"] == 0
