"""Check the responses of ``/v1/session`` against the behavior of Consul 1.16."""

import uuid
from typing import Any

import pytest

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from waypost._server.catalog.keys.lock_sessions import session_of
from waypost._server.registry.sessions.leases import mark_suspect


async def create(server: LocalServer, **fields: object) -> str:
    response = await server.request("/v1/session/create", method="PUT", json=fields)
    assert list(response.json()) == ["ID"]
    return str(response.json()["ID"])


async def info(server: LocalServer, session: str) -> Any:
    (shown,) = (await server.request(f"/v1/session/info/{session}")).json()
    return shown


async def test_session_has_the_fields_and_defaults_of_consul(server: LocalServer) -> None:
    response = await server.request("/v1/session/create", method="PUT")
    session = response.json()["ID"]

    assert str(uuid.UUID(session)) == session
    shown = await info(server, session)
    assert shown == {
        "ID": session,
        "Name": "",
        "Node": server.registry.unfiltered.name,
        "LockDelay": 15_000_000_000,
        "Behavior": "release",
        "TTL": "",
        "NodeChecks": ["serfHealth"],
        "ServiceChecks": None,
        "CreateIndex": shown["CreateIndex"],
        "ModifyIndex": shown["CreateIndex"],
    }
    assert shown["CreateIndex"] > 0


async def test_session_keeps_the_requested_settings(server: LocalServer) -> None:
    session = await create(
        server,
        name="worker",
        lockdelay="5s",
        Behavior="delete",
        TTL="1m30s",
        Checks=[],
    )

    shown = await info(server, session)

    assert (shown["Name"], shown["LockDelay"]) == ("worker", 5 * 10**9)
    assert (shown["Behavior"], shown["TTL"]) == ("delete", "1m30s")
    assert shown["NodeChecks"] == []


async def test_session_ends_when_its_check_fails(server: LocalServer) -> None:
    service = {"Name": "web", "Check": {"TTL": "60s", "Status": "passing"}}
    await server.request("/v1/agent/service/register", method="PUT", json=service)
    checks = [{"ID": "service:web", "Namespace": ""}]

    session = await create(server, ServiceChecks=checks, LockDelay="0s")
    await server.request(f"/v1/kv/lock?acquire={session}", method="PUT", content=b"x")

    assert (await info(server, session))["ServiceChecks"] == checks
    await server.request("/v1/agent/check/fail/service:web", method="PUT")
    assert (await server.request(f"/v1/session/info/{session}")).json() == []
    assert "Session" not in (await server.request("/v1/kv/lock")).json()[0]
    refused = await server.request(
        "/v1/session/create", 500, method="PUT", json={"ServiceChecks": checks}
    )
    assert "'service:web'" in refused.text


@pytest.mark.grants("operate")
async def test_session_needs_a_registered_node(server: LocalServer) -> None:
    refused = await server.request("/v1/session/create", 500, method="PUT", json={"Node": "far"})
    assert refused.text == "Missing node registration"
    node = {"Node": "far", "Address": "10.0.0.9"}
    await server.request("/v1/catalog/register", method="PUT", json=node)

    session = await create(server, Node="far")
    assert (await info(server, session))["Node"] == "far"
    await server.request("/v1/catalog/deregister", method="PUT", json={"Node": "far"})
    assert (await server.request("/v1/session/list")).json() == []


@pytest.mark.parametrize(
    ("delay", "ns"),
    [(20, 20 * 10**9), ("500ms", 500_000_000), (3 * 10**9, 3 * 10**9), (0, 0), ("3h", 60 * 10**9)],
)
async def test_lock_delay_accepts_every_form(server: LocalServer, delay: object, ns: int) -> None:
    session = await create(server, LockDelay=delay)
    assert (await info(server, session))["LockDelay"] == ns


async def test_invalid_session_is_rejected(server: LocalServer) -> None:
    for fields, status, message in (
        ({"Behavior": "keep"}, 400, "Invalid Behavior setting 'keep'"),
        ({"TTL": "5s"}, 500, "must be between [10s=24h0m0s]"),
        ({"TTL": "25h"}, 500, "must be between [10s=24h0m0s]"),
        ({"TTL": "x"}, 400, "Session TTL 'x' invalid"),
        ({"LockDelay": "x"}, 400, "Request decode failed"),
        ({"TTL": 10}, 400, "Request decode failed"),
        ({"Name": "n" * 3000}, 400, "2048"),
    ):
        response = await server.request("/v1/session/create", status, method="PUT", json=fields)
        assert message in response.text
    await server.request("/v1/session/create", 400, method="PUT", content=b"{")
    assert (await server.request("/v1/session/list")).json() == []


async def test_unknown_session_is_empty_and_cannot_be_renewed(server: LocalServer) -> None:
    response = await server.request("/v1/session/info/missing")
    assert response.json() == []
    assert int(response.headers["x-consul-index"]) >= 1
    assert (await server.request("/v1/session/destroy/missing", method="PUT")).json() is True
    renewed = await server.request("/v1/session/renew/missing", 404, method="PUT")
    assert renewed.text == "Session id 'missing' not found"
    for path in ("info/", "destroy/", "renew/"):
        method = "GET" if path == "info/" else "PUT"
        assert (
            await server.request(f"/v1/session/{path}", 400, method=method)
        ).text == "Missing session"


async def test_session_lists_are_sorted_and_filtered_by_node(server: LocalServer) -> None:
    sessions = sorted([await create(server, Name=name) for name in "abc"])

    listed = await server.request("/v1/session/list")
    assert [each["ID"] for each in listed.json()] == sessions
    of_node = await server.request(f"/v1/session/node/{server.registry.unfiltered.name}")
    assert of_node.json() == listed.json()
    assert (await server.request("/v1/session/node/elsewhere")).json() == []
    await server.request("/v1/session/node/", 400)


async def test_destroyed_session_releases_keys_with_a_lock_delay(server: LocalServer) -> None:
    one, two = await create(server, LockDelay="10s"), await create(server)
    await server.request(f"/v1/kv/lock?acquire={one}", method="PUT", content=b"x")

    assert (await server.request(f"/v1/session/destroy/{one}", method="PUT")).json() is True

    (entry,) = (await server.request("/v1/kv/lock")).json()
    assert "Session" not in entry
    again = await server.request(f"/v1/kv/lock?acquire={two}", method="PUT", content=b"y")
    assert again.json() is False  # The lock delay has not elapsed.


async def test_delete_behavior_removes_the_keys_of_a_session(server: LocalServer) -> None:
    one = await create(server, Behavior="delete")
    await server.request(f"/v1/kv/lock?acquire={one}", method="PUT", content=b"x")

    await server.request(f"/v1/session/destroy/{one}", method="PUT")

    await server.request("/v1/kv/lock", 404)


async def test_renewal_writes_nothing_to_the_log(server: LocalServer) -> None:
    one = await create(server, TTL="10s")
    revision = server.registry.unfiltered.revision
    node = server.node
    lease = node.sessions.find(session_of(f"/{one}"))
    assert lease is not None
    last_contact_ns = lease.last_contact_ns

    response = await server.request(f"/v1/session/renew/{one}", method="PUT")

    assert response.json() == [await info(server, one)]
    assert "x-consul-index" not in response.headers
    assert server.registry.unfiltered.revision == revision
    assert lease.last_contact_ns > last_contact_ns


async def test_unrenewed_session_ends_after_twice_its_ttl(
    server: LocalServer,
) -> None:
    node = server.node
    one = await create(server, TTL="10s", LockDelay="0s")
    await server.request(f"/v1/kv/lock?acquire={one}", method="PUT", content=b"x")
    lease = node.sessions.find(session_of(f"/{one}"))
    assert lease is not None

    node.sessions.tick(lease.last_contact_ns + 19_900_000_000)
    assert await info(server, one)
    await server.request(f"/v1/session/renew/{one}", method="PUT")
    node.sessions.tick(lease.last_contact_ns + 19_900_000_000)
    assert await info(server, one)
    node.sessions.tick(lease.last_contact_ns + 20_000_000_001)
    await wait_until(
        lambda: not node.catalog.lock_sessions.find(f"/{one}"), "the session has ended"
    )
    assert (await server.request(f"/v1/session/info/{one}")).json() == []

    assert "Session" not in (await server.request("/v1/kv/lock")).json()[0]
    await server.request(f"/v1/session/renew/{one}", 404, method="PUT")


async def test_renewal_saves_an_expiring_session(
    server: LocalServer,
) -> None:
    one = await create(server, TTL="10s")
    lease = server.node.sessions.find(session_of(f"/{one}"))
    assert lease is not None
    mark_suspect(lease)  # Its Expire command is proposed but not applied yet.

    await server.request(f"/v1/session/renew/{one}", method="PUT")

    renewed = server.node.sessions.find(session_of(f"/{one}"))
    assert renewed is not None
    assert renewed.attachment > lease.attachment
    assert renewed.suspect is None
    assert await info(server, one)


async def test_session_list_wakes_for_sessions_but_not_keys(server: LocalServer) -> None:
    await create(server)
    response = await server.request("/v1/session/list")
    index = int(response.headers["x-consul-index"])
    await server.request("/v1/kv/a", method="PUT", content=b"1")

    unchanged = await server.request(f"/v1/session/list?index={index}&wait=20ms")
    assert int(unchanged.headers["x-consul-index"]) == index
    session = await create(server)
    response = await server.request(f"/v1/session/list?index={index}&wait=10m")
    assert session in [each["ID"] for each in response.json()]
    assert int(response.headers["x-consul-index"]) > index
