"""Tests for how the Consul agent endpoints scope service ids to a node."""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from waypost._compat.consul.call import Call
from waypost._compat.consul.names import is_plain_id, qualified_id
from waypost.model import validate_instance_id

ON_WEB_1 = {"x-waypost-node": "web-1"}
REGISTER = "/v1/agent/service/register"
texts = st.text(min_size=1, max_size=40)


async def register(server: LocalServer, body: dict[str, Any], **options: Any) -> None:
    await server.request(REGISTER, method="PUT", json=body, **options)


async def services(server: LocalServer, **options: Any) -> set[str]:
    return set((await server.request("/v1/agent/services", **options)).json())


async def test_same_id_on_two_nodes_is_two_instances(server: LocalServer) -> None:
    await register(server, {"ID": "web", "Name": "web", "Address": "10.0.0.1", "Port": 1})
    await register(
        server, {"ID": "web", "Name": "web", "Address": "10.0.0.2", "Port": 1}, headers=ON_WEB_1
    )
    other = {"params": {"node": "web-2"}}
    await register(server, {"ID": "web", "Name": "web", "Address": "10.0.0.3", "Port": 1}, **other)

    entries = (await server.request("/v1/health/service/web")).json()
    assert [each["Service"]["ID"] for each in entries] == ["web", "web", "web"]
    assert {each["Service"]["Address"] for each in entries} == {"10.0.0.1", "10.0.0.2", "10.0.0.3"}
    assert [each["Node"]["Node"] for each in entries] == ["local", "web-1", "web-2"]
    assert set(server.registry.unfiltered.catalog.service("web") or ()) == {
        "web",
        "web@web-1",
        "web@web-2",
    }
    await server.request("/v1/agent/service/deregister/web", method="PUT", headers=ON_WEB_1)
    left = (await server.request("/v1/health/service/web")).json()
    assert [each["Node"]["Node"] for each in left] == ["local", "web-2"]


@pytest.mark.parametrize("path", [REGISTER, "/v1/catalog/register"])
async def test_concurrent_registrations_of_an_id_leave_one_service(
    server: LocalServer, path: str
) -> None:
    bodies: list[object] = [{"ID": "one", "Name": f"web{number}"} for number in range(8)]
    if path != REGISTER:
        bodies = [{"Node": "n", "Address": "127.0.0.1", "Service": body} for body in bodies]

    await asyncio.gather(*(server.request(path, method="PUT", json=body) for body in bodies))

    assert server.node.catalog.services.instance_count == 1


async def test_new_port_ends_a_drain_but_not_maintenance(server: LocalServer) -> None:
    for name in ("drained", "maintained"):
        await register(server, {"Name": name, "Port": 1})
    await server.registry.drain("drained", "drained", 1)
    await server.request("/v1/agent/service/maintenance/maintained?enable=true", method="PUT")

    for name in ("drained", "maintained"):
        await register(server, {"Name": name, "Port": 2})

    for name, count in (("drained", 1), ("maintained", 0)):
        assert len((await server.request(f"/v1/health/service/{name}?passing")).json()) == count


async def test_registration_is_canceled_if_its_client_leaves_before_its_turn(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, writes, may_write = Call.write, list[Call](), asyncio.Event()

    async def slow_write(call: Call, *arguments: Any, **options: Any) -> int:
        writes.append(call)
        await may_write.wait()
        return await write(call, *arguments, **options)

    monkeypatch.setattr(Call, "write", slow_write)
    first = asyncio.create_task(register(server, {"Name": "web"}))
    await wait_until(lambda: len(writes) == 1)
    reader, writer = await asyncio.open_connection(*server.host_and_port("http"))
    head = f"PUT {REGISTER} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\n"
    writer.write(head.encode() + b'{"Name":"web"}')
    await services(server)  # The node has read the second registration by now.
    writer.transport.abort()
    await reader.read()
    await wait_until(lambda: len(server.registry.connection_tracker.present) == 2)

    may_write.set()
    await first
    await register(server, {"Name": "web"})

    assert len(writes) == 2


async def test_agent_endpoints_are_scoped_to_their_node(server: LocalServer) -> None:
    await register(server, {"Name": "web", "Check": {"TTL": "1h"}}, headers=ON_WEB_1)
    await register(server, {"Name": "db"})

    assert await services(server) == {"db"}
    assert await services(server, headers=ON_WEB_1) == {"web"}
    assert (await server.request("/v1/agent/checks")).json() == {}
    assert set((await server.request("/v1/agent/checks", headers=ON_WEB_1)).json()) == {
        "service:web"
    }
    await server.request("/v1/agent/service/deregister/web", 404, method="PUT")
    await server.request("/v1/agent/check/pass/service:web", 404, method="PUT")
    await server.request("/v1/agent/check/pass/service:web", method="PUT", headers=ON_WEB_1)
    self_ = (await server.request("/v1/agent/self", headers=ON_WEB_1)).json()
    assert self_["Config"]["NodeName"] == "web-1"


async def test_reusing_an_id_for_another_service_removes_the_old_one(server: LocalServer) -> None:
    await register(server, {"ID": "one", "Name": "old"})
    await register(server, {"ID": "one", "Name": "new"})

    assert await services(server) == {"one"}
    assert list(server.registry.unfiltered.catalog.service_names()) == ["new"]


async def test_node_is_listed_while_it_has_services(server: LocalServer) -> None:
    await register(server, {"Name": "web"}, headers=ON_WEB_1)
    nodes = (await server.request("/v1/catalog/nodes")).json()
    assert {each["Node"]: each["Address"] for each in nodes} == {
        "local": "127.0.0.1",
        "web-1": "127.0.0.1",
    }

    await server.request("/v1/agent/service/deregister/web", method="PUT", headers=ON_WEB_1)

    nodes = (await server.request("/v1/catalog/nodes")).json()
    assert [each["Node"] for each in nodes] == ["local"]


@pytest.mark.grants("operate")
async def test_node_with_only_a_check_is_listed(server: LocalServer) -> None:
    check = {"Name": "disk", "TTL": "1h", "Status": "passing"}
    await server.request("/v1/agent/check/register", method="PUT", json=check, headers=ON_WEB_1)

    nodes = (await server.request("/v1/catalog/nodes")).json()
    assert [each["Node"] for each in nodes] == ["local", "web-1"]
    checks = (await server.request("/v1/health/node/web-1")).json()
    assert [each["CheckID"] for each in checks] == ["disk", "serfHealth"]


async def test_ids_outside_the_waypost_alphabet_round_trip(server: LocalServer) -> None:
    for service_id in ("_nomad-task-1", "a/b c", "é", "x" * 200):
        await register(server, {"ID": service_id, "Name": "web", "Port": 1})
    assert await services(server) == {"_nomad-task-1", "a/b c", "é", "x" * 200}

    for path in ("_nomad-task-1", "a%2Fb%20c", "%C3%A9", "x" * 200):
        await server.request(f"/v1/agent/service/{path}")
        await server.request(f"/v1/agent/service/deregister/{path}", method="PUT")

    assert await services(server) == set()


async def test_address_is_shown_only_if_it_was_registered(server: LocalServer) -> None:
    await register(server, {"Name": "a", "Address": "127.0.0.1", "Port": 1})
    await register(server, {"Name": "b", "Port": 1})

    shown = (await server.request("/v1/agent/services")).json()
    assert (shown["a"]["Address"], shown["b"]["Address"]) == ("127.0.0.1", "")
    (flat,) = (await server.request("/v1/catalog/service/b")).json()
    assert (flat["Address"], flat["ServiceAddress"]) == ("127.0.0.1", "")


@pytest.mark.slow
@given(texts, texts)
def test_qualified_id_is_a_valid_instance_id(service_id: str, node: str) -> None:
    validate_instance_id(qualified_id(service_id, node))
    if is_plain_id(service_id):
        validate_instance_id(service_id)


@pytest.mark.slow
@given(st.lists(st.tuples(texts, texts), unique=True, max_size=8))
def test_qualified_ids_are_unique(pairs: list[tuple[str, str]]) -> None:
    assert len({qualified_id(*pair) for pair in pairs}) == len(pairs)


@given(st.text("a@", min_size=1, max_size=4), st.text("a@", min_size=1, max_size=4))
def test_qualified_id_never_equals_a_plain_id(service_id: str, node: str) -> None:
    for other in ("a", "a@a", "@a", "aa"):
        if is_plain_id(other):
            assert qualified_id(service_id, node) != other


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("agent/service/register", "Checks"),
        ("catalog/register", "Checks"),
        ("session/create", "ServiceChecks"),
    ],
)
async def test_long_list_of_objects_is_rejected(server: LocalServer, path: str, field: str) -> None:
    body = {"Name": "web", "Node": "m1", "Address": "127.0.0.1", field: [{}] * 257}

    response = await server.request(f"/v1/{path}", 400, method="PUT", json=body)

    assert f"{field.lower()} has 257 entries" in response.text
