"""Check the responses of ``/v1/kv`` against the behavior of Consul 1.16."""

import asyncio
import base64

import httpx2
import pytest
from msgspec.structs import replace

from tests.compat.consul.unit.blocking import begin, is_still_blocked
from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until


async def put(server: LocalServer, path: str, value: bytes = b"v", **params: str) -> bool:
    response = await server.request(f"/v1/kv/{path}", method="PUT", content=value, params=params)
    assert response.headers["content-type"] == "application/json"
    return bool(response.json())


async def session(server: LocalServer, **fields: object) -> str:
    response = await server.request("/v1/session/create", method="PUT", json=fields)
    return str(response.json()["ID"])


def index_of(response: httpx2.Response) -> int:
    return int(response.headers["x-consul-index"])


async def test_key_has_the_fields_of_consul(server: LocalServer) -> None:
    assert await put(server, "a/b", b"value", flags=str(2**64 - 1))

    response = await server.request("/v1/kv/a/b")

    (entry,) = response.json()
    assert entry == {
        "LockIndex": 0,
        "Key": "a/b",
        "Flags": 2**64 - 1,
        "Value": base64.b64encode(b"value").decode(),
        "CreateIndex": entry["CreateIndex"],
        "ModifyIndex": entry["ModifyIndex"],
    }
    assert index_of(response) == entry["ModifyIndex"] == entry["CreateIndex"] > 0
    assert response.headers["x-consul-knownleader"] == "true"
    assert int(response.headers["x-consul-lastcontact"]) == 0


async def test_empty_value_is_null(server: LocalServer) -> None:
    await put(server, "empty", b"")

    assert (await server.request("/v1/kv/empty")).json()[0]["Value"] is None
    assert (await server.request("/v1/kv/empty?raw")).content == b""


async def test_missing_key_gets_empty_404_with_an_index(server: LocalServer) -> None:
    for path in ("none", "none?raw", "none?recurse", "none?keys", "?recurse"):
        response = await server.request(f"/v1/kv/{path}", 404)
        assert response.content == b""
        assert index_of(response) == 1

    await put(server, "other")
    await put(server, "another")
    assert (
        index_of(await server.request("/v1/kv/none", 404))
        == server.registry.unfiltered.revision
        > 1
    )
    assert (await server.request("/v1/kv/", 400)).text == "Missing key name"


async def test_raw_returns_bytes_that_browsers_do_not_run(server: LocalServer) -> None:
    await put(server, "page", b"<script>\x00\xff")

    response = await server.request("/v1/kv/page?raw")

    assert response.content == b"<script>\x00\xff"
    assert response.headers["content-type"] == "text/plain"
    assert response.headers["x-content-type-options"] == "nosniff"
    assert response.headers["content-security-policy"] == "sandbox"
    assert index_of(response) > 0


async def test_keys_may_be_any_text(server: LocalServer) -> None:
    for path, key in (
        ("a%20b%23c%3Fd", "a b#c?d"),
        ("dir/", "dir/"),
        ("%C3%A9/x", "é/x"),
        ("a%2Fb", "a/b"),
        ("100%25", "100%"),
    ):
        assert await put(server, path)
        assert (await server.request(f"/v1/kv/{path}")).json()[0]["Key"] == key


async def test_recurse_lists_a_prefix_in_key_order(server: LocalServer) -> None:
    for key in ("app/b", "app/a", "apple", "app", "other", "app/a/x"):
        await put(server, key)

    listed = (await server.request("/v1/kv/app?recurse")).json()
    assert [entry["Key"] for entry in listed] == ["app", "app/a", "app/a/x", "app/b", "apple"]
    listed = (await server.request("/v1/kv/app/?recurse=")).json()
    assert [entry["Key"] for entry in listed] == ["app/a", "app/a/x", "app/b"]
    assert len((await server.request("/v1/kv/?recurse")).json()) == 6


async def test_keys_lists_names_up_to_the_separator(server: LocalServer) -> None:
    assert (await server.request("/v1/kv/?keys")).json() == []
    for key in ("web/a", "web/b/1", "web/b/2", "web/bc", "x"):
        await put(server, key)

    async def names(path: str) -> object:
        return (await server.request(f"/v1/kv/{path}")).json()

    assert await names("web/?keys") == ["web/a", "web/b/1", "web/b/2", "web/bc"]
    assert await names("web/?keys&separator=/") == ["web/a", "web/b/", "web/bc"]
    assert await names("?keys&seperator=/") == ["web/", "x"]
    assert await names("web/b?keys&separator=/") == ["web/b/", "web/bc"]


async def test_cas_writes_only_with_the_current_index(server: LocalServer) -> None:
    assert not await put(server, "k", cas="7")
    assert await put(server, "k", b"1", cas="0")
    assert not await put(server, "k", b"2", cas="0")
    modified = (await server.request("/v1/kv/k")).json()[0]["ModifyIndex"]
    assert not await put(server, "k", b"2", cas=str(modified + 1))
    assert await put(server, "k", b"2", cas=str(modified))

    stale = await server.request(f"/v1/kv/k?cas={modified}", method="DELETE")
    assert stale.json() is False
    modified = (await server.request("/v1/kv/k")).json()[0]["ModifyIndex"]
    assert (await server.request(f"/v1/kv/k?cas={modified}", method="DELETE")).json() is True
    assert (
        await server.request("/v1/kv/k?cas=3", method="DELETE")
    ).json() is True  # Already deleted.
    await server.request("/v1/kv/k", 404)


async def test_delete_returns_true_and_recurse_removes_a_tree(server: LocalServer) -> None:
    for key in ("a/1", "a/2", "ab", "b"):
        await put(server, key)

    assert (await server.request("/v1/kv/none", method="DELETE")).json() is True
    assert (await server.request("/v1/kv/a/1", method="DELETE")).json() is True
    assert (await server.request("/v1/kv/a?recurse", method="DELETE")).json() is True
    assert (await server.request("/v1/kv/?keys")).json() == ["b"]
    assert (await server.request("/v1/kv/", 400, method="DELETE")).text == "Missing key name"
    assert (await server.request("/v1/kv/?recurse", method="DELETE")).json() is True
    assert (await server.request("/v1/kv/?keys")).json() == []


async def test_conflicting_or_malformed_parameters_get_400(server: LocalServer) -> None:
    for path in ("k?cas=0&acquire=x", "k?acquire=x&release=x", "k?cas=1&release=x"):
        response = await server.request(f"/v1/kv/{path}", 400, method="PUT")
        assert response.text.startswith("Conflicting flags: ")
    await server.request("/v1/kv/k?recurse&cas=1", 400, method="DELETE")
    for path in ("k?flags=-1", "k?flags=x", f"k?flags={2**64}", "k?cas="):
        assert "ParseUint" in (await server.request(f"/v1/kv/{path}", 400, method="PUT")).text
    assert (await server.request("/v1/kv/", 400, method="PUT")).text == "Missing key name"
    await server.request("/v1/kv/k", 404)


async def test_value_over_512_kib_gets_413(server: LocalServer) -> None:
    assert await put(server, "k", bytes(512 * 1024))

    too_large = await server.request("/v1/kv/k", 413, method="PUT", content=bytes(512 * 1024 + 1))
    assert "max size: 524288 bytes" in too_large.text
    await server.request("/v1/kv/k", 413, method="PUT", content=bytes(3 << 20))


@pytest.mark.grants("admin")
async def test_total_size_of_keys_is_limited(server: LocalServer) -> None:
    node = server.node
    await put(server, "old", bytes(2_000))
    node.settings = replace(node.settings, keys_bytes_max=node.catalog.keys.size + 1_000)

    refused = await server.request("/v1/kv/k", 400, method="PUT", content=bytes(2_000))

    assert "--keys-max" in refused.text
    assert await put(server, "old", bytes(1_999))  # A smaller value is always accepted.
    body = [{"KV": {"Verb": "set", "Key": f"k{number}", "Value": ""}} for number in range(4)]
    assert "--keys-max" in (await server.request("/v1/txn", 400, method="PUT", json=body)).text
    await server.request("/v1/kv/old", method="DELETE")
    assert await put(server, "k", bytes(2_000))


async def test_lock_is_held_by_one_session(server: LocalServer) -> None:
    one, two = await session(server, LockDelay=0), await session(server, LockDelay="0s")

    assert await put(server, "lock", b"one", acquire=one)
    assert not await put(server, "lock", b"two", acquire=two)
    (entry,) = (await server.request("/v1/kv/lock")).json()
    assert (entry["Session"], entry["LockIndex"]) == (one, 1)
    assert not await put(server, "lock", b"", release=two)
    assert await put(server, "lock", b"", release=one)
    (entry,) = (await server.request("/v1/kv/lock")).json()
    assert "Session" not in entry
    assert await put(server, "lock", b"two", acquire=two)
    assert (await server.request("/v1/kv/lock")).json()[0]["LockIndex"] == 2

    response = await server.request("/v1/kv/lock?acquire=missing", 500, method="PUT")
    assert response.text == 'invalid session "missing"'
    await server.request("/v1/kv/lock?acquire=", 400, method="PUT")


# Blocking queries


async def test_blocking_query_wakes_only_for_its_key(server: LocalServer) -> None:
    await put(server, "a", b"1")
    index = index_of(await server.request("/v1/kv/a"))
    waiting = await begin(server, "/v1/kv/a", index)

    await put(server, "b", b"1")
    await put(server, "a", b"1")  # The value is unchanged.
    await put(server, "ab", b"1")
    assert await is_still_blocked(server, waiting)
    await put(server, "a", b"2")

    response = await waiting
    assert response.json()[0]["Value"] == base64.b64encode(b"2").decode()
    assert index_of(response) > index


async def test_missing_key_query_wakes_on_creation(server: LocalServer) -> None:
    await put(server, "other")
    index = index_of(await server.request("/v1/kv/new", 404))
    waiting = await begin(server, "/v1/kv/new", index)

    await put(server, "another")
    assert await is_still_blocked(server, waiting)
    await put(server, "new", b"1")

    assert (await waiting).json()[0]["Key"] == "new"


async def test_deletion_ends_current_and_later_queries(server: LocalServer) -> None:
    await put(server, "dir/a")
    index = index_of(await server.request("/v1/kv/dir/a"))
    listed = index_of(await server.request("/v1/kv/dir/?recurse"))
    single = await begin(server, "/v1/kv/dir/a", index)
    tree = await begin(server, "/v1/kv/dir/?recurse", listed)

    await server.request("/v1/kv/dir?recurse", method="DELETE")

    for waiting, path, before in (
        (single, "kv/dir/a?", index),
        (tree, "kv/dir/?recurse&", listed),
    ):
        response = await waiting
        assert response.status_code == 404
        assert index_of(response) > before
        later = await server.client.get(f"/v1/{path}index={before}&wait=10m")
        assert later.status_code == 404
        assert index_of(later) >= index_of(response)


async def test_prefix_query_wakes_only_for_its_prefix(server: LocalServer) -> None:
    await put(server, "p/a")
    index = index_of(await server.request("/v1/kv/p/?keys"))
    waiting = await begin(server, "/v1/kv/p/?keys", index)

    await put(server, "p")
    await put(server, "q/a")
    assert await is_still_blocked(server, waiting)
    await put(server, "p/b")

    assert (await waiting).json() == ["p/a", "p/b"]


@pytest.mark.slow
async def test_empty_prefix_query_wakes_for_other_prefixes(
    server: LocalServer,
) -> None:
    """Spring Cloud Consul polls the shared configuration first, and then the application's."""
    await put(server, "config/shop/color", b"red")
    await put(server, "config/gone/color")
    await server.request("/v1/kv/config/gone/color", method="DELETE")
    for empty in ("config/application/", "config/gone/", "config/shop/color/", "zebra/"):
        index = index_of(await server.request(f"/v1/kv/{empty}?recurse", 404))
        waiting = await begin(server, f"/v1/kv/{empty}?recurse", index)
        if empty == "zebra/":
            await put(server, "elsewhere", b"1")
        else:
            await put(server, "config/shop/color", f"before {empty}".encode())

        assert index_of(await waiting) > index

        later = await server.client.get(f"/v1/kv/{empty}?recurse&index={index}&wait=10m")
        assert later.status_code == 404
        assert index_of(later) > index


async def test_missing_key_query_returns_if_any_key_has_changed(
    server: LocalServer,
) -> None:
    await put(server, "a")
    index = index_of(await server.request("/v1/kv/none", 404))
    await put(server, "a", b"other")

    response = await server.client.get(f"/v1/kv/none?index={index}&wait=10m")

    assert (response.status_code, index_of(response) > index) == (404, True)


async def test_canceled_blocking_query_leaves_no_waiter(server: LocalServer) -> None:
    waits = server.node.observers.key_waits
    tasks = [
        await begin(server, f"/v1/{path}", 1) for path in ("kv/a", "kv/b?recurse", "session/list")
    ]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)

    tables = (waits._by_key, waits._by_prefix, waits._by_topic, waits._lengths)
    await wait_until(lambda: not any(tables), "all waiters are removed")
