"""Clients with the same grants share nothing across namespaces, including the unnamed one."""

import asyncio
from itertools import permutations

import dns.asyncquery
import dns.message
import pytest

import waypost
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.unit.security.environments import NAMESPACES, Node
from tests.unit.security.environments import node as node  # noqa: PLC0414
from waypost._server.registry.auth.principals import origin_of, principal_of
from waypost._server.transport.allowed_addresses import ANYWHERE

pytestmark = pytest.mark.slow


@pytest.mark.needs("consul")
async def test_no_key_or_prefix_leaves_its_environment(node: Node) -> None:
    keys = ["/k", "a/k", "b/k", "k"]
    for flags, name in enumerate(NAMESPACES):
        puts = [{"KV": {"Verb": "set", "Key": key, "Flags": flags}} for key in keys]
        await node.send(name, "PUT /v1/txn", json=puts)

    for flags, name in enumerate(NAMESPACES):
        pairs = await node.send(name, "GET /v1/kv/?recurse")
        assert [(each["Key"], each["Flags"]) for each in pairs] == [(key, flags) for key in keys]
        tree = await node.send(name, "PUT /v1/txn", json=[{"KV": {"Verb": "get-tree"}}])
        assert [each["KV"] for each in tree["Results"]] == pairs
        assert await node.send(name, "GET /v1/kv/?keys&separator=/") == ["/", "a/", "b/", "k"]
        listed = await node.send(name, "GET /api/v1/keys")
        assert [each["key"] for each in listed["keys"]] == keys
        await node.send(name, "DELETE /v1/kv/?recurse")
        await node.send(name, "PUT /v1/txn", json=[{"KV": {"Verb": "delete-tree"}}])
        await node.send(name, "GET /v1/kv/k", 404)


@pytest.mark.needs("consul")
async def test_selecting_the_keys_of_a_namespace_needs_a_grant(node: Node) -> None:
    body = {"key": "k", "value": "v", "revision": 0}
    for name, other in ("", "a"), ("a", ""):
        path = f"/api/v1/keys?namespace={other or '/'}"
        await node.send(name, f"POST {path}", 403, json=body)
        await node.send("admin", f"POST {path}", json=body)
        assert await node.send(other, "GET /v1/kv/k?raw") == "v"
        assert (await node.send(name, f"GET {path}"))["keys"] == []


@pytest.mark.needs("consul")
@pytest.mark.parametrize(("name", "other"), [("", "a"), ("a", "ab")])
async def test_other_environment_wakes_no_query(node: Node, name: str, other: str) -> None:
    path = f"GET /v1/kv/?keys&index={node.server.node.revision}"
    query = asyncio.create_task(node.send(name, path))
    await wait_until(lambda: node.server.node.observers.key_waits._by_prefix, "the query waits")

    await node.send(other, "PUT /v1/kv/other")
    await node.send(name, "PUT /v1/kv/own")

    assert await query == ["own"]


@pytest.mark.needs("consul")
async def test_each_environment_has_its_own_locks(node: Node) -> None:
    ids: dict[str, str] = {}
    for name in NAMESPACES:
        ids[name] = (await node.send(name, "PUT /v1/session/create", json={"TTL": "1h"}))["ID"]
        assert await node.send(name, f"PUT /v1/kv/leader?acquire={ids[name]}") is True

    for name, other in permutations(NAMESPACES, 2):
        for session in ids[other], f"{other}%2F{ids[other]}":
            assert await node.send(name, f"GET /v1/session/info/{session}") == []
            await node.send(name, f"PUT /v1/session/renew/{session}", 404)
            await node.send(name, f"PUT /v1/kv/k?acquire={session}", 500)
            await node.send(name, f"PUT /v1/session/destroy/{session}")

    for name, own in (ids | {"admin": ids[""]}).items():
        assert [each["ID"] for each in await node.send(name, "GET /v1/session/list")] == [own]
        assert (await node.send(name, "GET /v1/kv/leader"))[0]["Session"] == own
        await node.send(name, f"PUT /v1/session/renew/{own}")


@pytest.mark.needs("consul")
async def test_event_stays_in_its_environment(node: Node) -> None:
    ids = {name: (await node.send(name, "PUT /v1/event/fire/go"))["ID"] for name in NAMESPACES}

    for name, own in (ids | {"admin": ids[""]}).items():
        for query in "", "?name=go":
            events = await node.send(name, f"GET /v1/event/list{query}")
            assert [(each["Name"], each["ID"]) for each in events] == [("go", own)]


@pytest.mark.parametrize(("name", "other", "own"), [("", "a", "web"), ("a", "", "a/web")])
async def test_watch_of_all_services_has_one_environment(
    node: Node, name: str, other: str, own: str
) -> None:
    address = connection_string_for(node.server, node.tokens[name])
    body = {"host": "127.1.0.1", "port": 1, "ttl": 600}

    async with waypost.connect(address, cache_dir=None) as registry:
        watch = registry.watch()
        await watch.ready()
        for who in other, name:
            await node.send(who, "PUT /api/v1/services/web/instances/i", 201, json=body)

        assert (await anext(aiter(watch))).record.instance.service == own


@pytest.mark.needs("consul")
async def test_staging_cannot_hide_a_registered_machine(node: Node) -> None:
    body = {"Node": "db", "Address": "127.1.0.1"}
    await node.send("admin", "PUT /v1/catalog/register", json=body)
    service = {"Service": {"Service": "web", "Port": 1}}
    await node.send("a", "PUT /v1/catalog/register", json=body | service)

    host, port = node.server.host_and_port("dns")
    query = dns.message.make_query("db.node.consul", "A")
    reply = await dns.asyncquery.udp(query, host, port=port, timeout=TIMEOUT_S)
    assert [str(each[0]) for each in reply.answer] == ["127.1.0.1"]
    assert (await node.send("", "GET /v1/catalog/node/db"))["Services"] == {}


@pytest.mark.needs("consul")
async def test_denied_change_of_a_machine_names_the_grant(node: Node) -> None:
    body = {"Node": "db", "Address": "127.1.0.1"}
    step = {"Node": {"Verb": "set", "Node": body}}

    assert "--add --agent db'" in await node.send("", "PUT /v1/catalog/register", 403, json=body)
    assert "--operate '*/*'" in await node.send("", "PUT /v1/txn", 403, json=[step])


async def test_operator_without_a_namespace_may_use_any_address(node: Node) -> None:
    principals = [principal_of(node.server.node, node.tokens[name]) for name in ("", "a")]

    assert [origin_of("127.1.0.1", each) for each in principals] == [ANYWHERE, "127.1.0.1"]


@pytest.mark.parametrize(("resolve", "by"), [("*", True), ("a/*", False)])
async def test_watch_has_authors_if_it_may_operate_all(node: Node, resolve: str, by: bool) -> None:
    token = await allow(node.server, "ops", operate=("*",), resolve=(resolve,))
    address = connection_string_for(node.server, token)
    body = {"host": "127.1.0.1", "port": 1, "ttl": 600}

    async with waypost.connect(address, cache_dir=None) as registry:
        watch = registry.watch()
        await watch.ready()
        await node.send("", "PUT /api/v1/services/web/instances/i", 201, json=body)

        assert bool((await anext(aiter(watch))).by) is by
