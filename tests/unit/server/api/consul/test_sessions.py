"""Check the responses of ``/v1/session`` against the behavior of Consul 1.16."""

import uuid
from typing import Any

import pytest

from tests.unit.server.api.mounted import Mounted
from waypost._protocol.commands import Attach
from waypost._server.catalog.lock_sessions import session_of
from waypost._server.registry.writes.errors import unwrap


async def create(server: Mounted, **fields: object) -> str:
    response = await server.request("/v1/session/create", method="PUT", json=fields)
    assert list(response.json()) == ["ID"]
    return str(response.json()["ID"])


async def info(server: Mounted, session: str) -> Any:
    (shown,) = (await server.request(f"/v1/session/info/{session}")).json()
    return shown


async def test_a_session_has_the_fields_and_defaults_of_consul(server: Mounted) -> None:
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


async def test_session_keeps_the_requested_settings(server: Mounted) -> None:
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


async def test_a_session_ends_with_a_check_of_its_node(server: Mounted) -> None:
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


async def test_a_session_is_on_a_node_that_is_known(server: Mounted) -> None:
    refused = await server.request("/v1/session/create", 500, method="PUT", json={"Node": "far"})
    assert refused.text == "Missing node registration"
    node = {"Node": "far", "Address": "10.0.0.9"}
    await server.request("/v1/catalog/register", method="PUT", json=node)

    session = await create(server, Node="far")
    assert (await info(server, session))["Node"] == "far"
    await server.request("/v1/catalog/deregister", method="PUT", json={"Node": "far"})
    assert (await server.request("/v1/session/list")).json() == []


@pytest.mark.parametrize(
    ("given", "ns"),
    [(20, 20 * 10**9), ("500ms", 500_000_000), (3 * 10**9, 3 * 10**9), (0, 0), ("3h", 60 * 10**9)],
)
async def test_a_lock_delay_may_be_said_in_every_way(
    server: Mounted, given: object, ns: int
) -> None:
    session = await create(server, LockDelay=given)
    assert (await info(server, session))["LockDelay"] == ns


async def test_invalid_session_is_rejected(server: Mounted) -> None:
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


async def test_one_that_is_unknown_is_an_empty_list_and_destroyed_already(server: Mounted) -> None:
    response = await server.request("/v1/session/info/nobody")
    assert response.json() == []
    assert int(response.headers["x-consul-index"]) >= 1
    assert (await server.request("/v1/session/destroy/nobody", method="PUT")).json() is True
    renewed = await server.request("/v1/session/renew/nobody", 404, method="PUT")
    assert renewed.text == "Session id 'nobody' not found"
    for path in ("info/", "destroy/", "renew/"):
        method = "GET" if path == "info/" else "PUT"
        assert (
            await server.request(f"/v1/session/{path}", 400, method=method)
        ).text == "Missing session"


async def test_lists_are_of_all_or_of_a_node_by_id(server: Mounted) -> None:
    sessions = sorted([await create(server, Name=name) for name in "abc"])

    listed = await server.request("/v1/session/list")
    assert [each["ID"] for each in listed.json()] == sessions
    of_node = await server.request(f"/v1/session/node/{server.registry.unfiltered.name}")
    assert of_node.json() == listed.json()
    assert (await server.request("/v1/session/node/elsewhere")).json() == []
    await server.request("/v1/session/node/", 400)


async def test_destroying_a_session_frees_its_keys_after_the_lock_delay(server: Mounted) -> None:
    one, two = await create(server, LockDelay="10s"), await create(server)
    await server.request(f"/v1/kv/lock?acquire={one}", method="PUT", content=b"x")

    assert (await server.request(f"/v1/session/destroy/{one}", method="PUT")).json() is True

    (entry,) = (await server.request("/v1/kv/lock")).json()
    assert "Session" not in entry
    again = await server.request(f"/v1/kv/lock?acquire={two}", method="PUT", content=b"y")
    assert again.json() is False  # until 10 s have passed


async def test_a_session_may_take_its_keys_with_it(server: Mounted) -> None:
    one = await create(server, Behavior="delete")
    await server.request(f"/v1/kv/lock?acquire={one}", method="PUT", content=b"x")

    await server.request(f"/v1/session/destroy/{one}", method="PUT")

    await server.request("/v1/kv/lock", 404)


async def test_a_renewal_touches_neither_the_log_nor_an_index(server: Mounted) -> None:
    one = await create(server, TTL="10s")
    revision = server.registry.unfiltered.revision
    node = server.server.node
    held = node.sessions.find(session_of(one))
    assert held is not None
    last_contact_ns = held.last_contact_ns

    response = await server.request(f"/v1/session/renew/{one}", method="PUT")

    assert response.json() == [await info(server, one)]
    assert "x-consul-index" not in response.headers
    assert server.registry.unfiltered.revision == revision
    assert held.last_contact_ns > last_contact_ns


async def test_a_session_that_is_not_renewed_ends_after_twice_its_ttl_and_not_before(
    server: Mounted,
) -> None:
    node = server.server.node
    one = await create(server, TTL="10s", LockDelay="0s")
    await server.request(f"/v1/kv/lock?acquire={one}", method="PUT", content=b"x")
    held = node.sessions.find(session_of(one))
    assert held is not None

    node.sessions.tick(held.last_contact_ns + 19_900_000_000)
    assert await info(server, one)
    await server.request(f"/v1/session/renew/{one}", method="PUT")
    node.sessions.tick(held.last_contact_ns + 19_900_000_000)
    assert await info(server, one)
    node.sessions.tick(held.last_contact_ns + 20_000_000_001)
    while (await server.request(f"/v1/session/info/{one}")).json():
        pass

    assert "Session" not in (await server.request("/v1/kv/lock")).json()[0]
    await server.request(f"/v1/session/renew/{one}", 404, method="PUT")


async def test_a_session_of_an_older_build_has_its_whole_lease_from_its_next_renewal_on(
    server: Mounted,
) -> None:
    one, node = await create(server, TTL="10s"), server.server.node
    done = await server.registry.write([Attach(session_of(one), node.name, 10_000, 10_000)])
    node.own_session(session_of(one), unwrap(done.outcomes[0]), 10_000, 10_000, None)

    await server.request(f"/v1/session/renew/{one}", method="PUT")

    session, held = node.catalog.sessions.find(session_of(one)), node.sessions.find(session_of(one))
    assert session is not None
    assert held is not None
    assert session.ttl_ms == held.ttl_ns // 1_000_000 == 20_000
    assert await info(server, one)


async def test_a_session_that_is_about_to_end_is_saved_by_a_renewal_or_is_gone(
    server: Mounted,
) -> None:
    one = await create(server, TTL="10s")
    held = server.server.node.sessions.find(session_of(one))
    assert held is not None
    held.is_expiring = True  # its Expire was proposed and has not come back

    await server.request(f"/v1/session/renew/{one}", method="PUT")

    renewed = server.server.node.sessions.find(session_of(one))
    assert renewed is not None
    assert renewed.attachment > held.attachment
    assert not renewed.is_expiring
    assert await info(server, one)


async def test_the_list_wakes_for_sessions_and_not_for_keys(server: Mounted) -> None:
    await create(server)
    response = await server.request("/v1/session/list")
    index = int(response.headers["x-consul-index"])
    await server.request("/v1/kv/a", method="PUT", content=b"1")

    unchanged = await server.request(f"/v1/session/list?index={index}&wait=20ms")
    assert int(unchanged.headers["x-consul-index"]) == index
    session = await create(server)
    response = await server.request(f"/v1/session/list?index={index}&wait=60s")
    assert session in [each["ID"] for each in response.json()]
    assert int(response.headers["x-consul-index"]) > index
