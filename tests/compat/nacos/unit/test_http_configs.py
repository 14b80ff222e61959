"""Tests for Nacos configurations over HTTP."""

import asyncio
from hashlib import md5

import pytest

import waypost
from tests.compat.nacos.unit.harness import NacosHarness
from tests.support.secured import allow
from tests.support.waiting import wait_until
from tests.unit.server.api.direct import mounted_api

pytestmark = pytest.mark.slow

CONFIG = {"dataId": "shop.yaml", "group": "G"}
V1 = "/v1/cs/configs"


async def listen(nacos: NacosHarness, entries: str, status: int = 200, **params: str) -> str:
    response = await nacos.server.request(
        f"/nacos{V1}/listener",
        status,
        method="POST",
        params=params,
        data={"Listening-Configs": entries},
        headers={"Long-Pulling-Timeout": "100000"},
    )
    return response.text


async def test_all_versions_share_the_configurations(nacos: NacosHarness):
    await nacos.http(f"GET {V1}", 404, **CONFIG)
    content = "\u00e9 +&=%41\n" * 20_000
    form = CONFIG | {"content": content, "type": "yaml"}
    assert (await nacos.server.request(f"/nacos{V1}", method="POST", data=form)).text == "true"

    response = await nacos.server.request(f"/nacos{V1}", params=CONFIG)
    assert (response.text, response.headers["config-type"]) == (content, "yaml")
    assert (await nacos.http("GET /v2/cs/config", **CONFIG))["data"] == content
    found = await nacos.http("GET /v3/client/cs/config", dataId="shop.yaml", groupName="G")
    assert found["data"]["content"] == content
    assert (await (await nacos.connect()).request("ConfigQueryRequest", **CONFIG))["content"]
    assert (await nacos.http("DELETE /v2/cs/config", **CONFIG))["data"] is True
    await nacos.http(f"GET {V1}", 404, **CONFIG)
    assert (await nacos.http("GET /v3/client/cs/config", **CONFIG))["code"] == 20004


async def test_compare_and_set_creates_a_missing_configuration(nacos: NacosHarness):
    await nacos.http(f"POST {V1}", **CONFIG, content="a", casMd5="any")
    await nacos.http(f"POST {V1}", 409, **CONFIG, content="b", casMd5="any")


async def test_configuration_is_a_key_that_ignores_its_lock(nacos: NacosHarness):
    name = "nacos/public/G/shop.yaml"
    async with waypost.connect(nacos.server.native_address) as client, client.lock(name):
        lock = nacos.server.node.catalog.keys.find(f"/{name}")
        await nacos.http(f"GET {V1}", 404, **CONFIG)
        assert (await nacos.http(f"GET {V1}", search="blur"))["totalCount"] == 0
        form = {"Listening-Configs": "shop.yaml\2G\2\1"}
        listener = await nacos.server.request(f"/nacos{V1}/listener", method="POST", data=form)
        assert listener.text == ""

        await nacos.http(f"POST {V1}", **CONFIG, content="a", casMd5="any")
        assert [(key.name, key.text) for key in await client.keys()] == [(name, "a")]
        await client.put_key(name, "b")
        assert await nacos.http(f"GET {V1}", **CONFIG) == "b"

        await nacos.http(f"DELETE {V1}", **CONFIG)
        await nacos.http(f"GET {V1}", 404, **CONFIG)
        after = nacos.server.node.catalog.keys.find(f"/{name}")
        assert lock is not None
        assert after is not None
        assert after.holder == lock.holder


async def test_configurations_are_searched_and_counted_by_namespace(nacos: NacosHarness):
    for tenant, name in (("", "a/1"), ("", "a2"), ("", "b"), ("dev", "a3")):
        await nacos.http(f"POST {V1}", tenant=tenant, group="G", dataId=name, content="x")
    page = await nacos.http(f"GET {V1}", search="blur", dataId="a*")
    assert [each["dataId"] for each in page["pageItems"]] == ["a/1", "a2"]
    page = (await nacos.http("GET /v3/admin/cs/config/list", namespaceId="dev"))["data"]
    assert [each["dataId"] for each in page["pageItems"]] == ["a3"]
    await nacos.http(f"GET {V1}", 501, search="blur", config_tags="a")
    namespaces = (await nacos.http("GET /v1/console/namespaces"))["data"]
    assert [(each["namespace"], each["configCount"]) for each in namespaces] == [
        ("", 3),
        ("dev", 1),
    ]


async def test_unsupported_request_gets_501_and_changes_nothing(nacos: NacosHarness):
    await nacos.http(f"POST {V1}", **CONFIG, content="a")
    await nacos.http("GET /v1/cs/history", 501, **CONFIG)
    await nacos.http(f"DELETE {V1}", 501, **CONFIG, beta=True)
    await nacos.http(f"POST {V1}", 501, **CONFIG, content="b", tag="gray")
    assert await nacos.http(f"GET {V1}", **CONFIG) == "a"


async def test_listener_waits_for_a_change_or_for_shutdown(nacos: NacosHarness):
    api = mounted_api(nacos.server, "nacos")
    await nacos.http(f"POST {V1}", **CONFIG, content="a")
    assert await listen(nacos, "shop.yaml\2G\2\1") == "shop.yaml%02G%01"
    current = f"shop.yaml\2G\2{md5(b'a', usedforsecurity=False).hexdigest()}\1"

    waiting = asyncio.create_task(listen(nacos, current + "new\2G\2\2dev\1"))
    await wait_until(lambda: api._config_listeners._listeners, "the listener is waiting")
    await nacos.http(f"POST {V1}", tenant="dev", group="G", dataId="new", content="b")
    assert await waiting == "new%02G%02dev%01"

    waiting = asyncio.create_task(listen(nacos, current))
    await wait_until(lambda: api._config_listeners._listeners, "the listener is waiting")
    api.close()
    assert await waiting == ""
    await listen(nacos, "shop.yaml", 400)


@pytest.mark.parametrize("is_secured", [True])
async def test_grants_limit_configurations(nacos: NacosHarness):
    tokens = {}
    for group in ("G", "H"):
        name = group.lower()
        password = await allow(nacos.server, name, keys=(f"nacos/public/{group}/*",))
        login = await nacos.http("GET /v1/auth/login", username=name, password=password)
        tokens[group] = {"accessToken": login["accessToken"]}
    form = CONFIG | {"content": "x" * 100_000}
    await nacos.server.request(f"/nacos{V1}", method="POST", params=tokens["G"], data=form)

    for method in ("GET", "POST", "DELETE"):
        await nacos.http(f"{method} {V1}", 403, **CONFIG, content="y", **tokens["H"])
    await listen(nacos, "shop.yaml\2G\2\1", 403, **tokens["H"])
    assert (await nacos.http(f"GET {V1}", search="accurate", **tokens["H"]))["totalCount"] == 0
