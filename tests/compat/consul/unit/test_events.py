"""Tests for firing, listing and waiting for events with ``/v1/event``."""

import uuid

import pytest

from tests.support.nodes import LocalServer
from waypost._base.protocol.native.commands import FireEvent
from waypost._server.catalog.tables.events import EVENTS_MAX


async def fire(server: LocalServer, name: str, payload: bytes = b"") -> int:
    await server.request(f"/v1/event/fire/{name}", method="PUT", content=payload)
    return server.registry.unfiltered.revision


@pytest.mark.grants("operate")
async def test_event_has_the_fields_of_consul(server: LocalServer) -> None:
    fired = await server.request(
        "/v1/event/fire/deploy?node=n&service=web&tag=v1", method="PUT", content=b"1609030"
    )

    shown = fired.json()
    assert str(uuid.UUID(shown["ID"])) == shown["ID"]
    assert shown == {
        "ID": shown["ID"],
        "Name": "deploy",
        "Payload": "MTYwOTAzMA==",
        "NodeFilter": "n",
        "ServiceFilter": "web",
        "TagFilter": "v1",
        "Version": 1,
        "LTime": 0,
    }
    assert (await server.request("/v1/event/list")).json() == [{**shown, "LTime": 1}]


@pytest.mark.grants("operate")
async def test_event_list_can_be_filtered_by_name(server: LocalServer) -> None:
    empty = await server.request("/v1/event/list")
    assert empty.json() == []
    assert int(empty.headers["x-consul-index"]) == 1
    for name in ("a", "b", "a"):
        await fire(server, name)

    every = (await server.request("/v1/event/list")).json()
    assert [(each["Name"], each["LTime"], each["Payload"]) for each in every] == [
        ("a", 1, None),
        ("b", 2, None),
        ("a", 3, None),
    ]
    assert [each["LTime"] for each in (await server.request("/v1/event/list?name=a")).json()] == [
        1,
        3,
    ]


@pytest.mark.grants("operate")
async def test_blocking_query_wakes_only_for_its_event_name(server: LocalServer) -> None:
    await fire(server, "a")
    index = int((await server.request("/v1/event/list?name=a")).headers["x-consul-index"])
    await fire(server, "b")

    unchanged = await server.request(f"/v1/event/list?name=a&index={index}&wait=20ms")
    assert int(unchanged.headers["x-consul-index"]) == index
    await fire(server, "a")
    response = await server.request(f"/v1/event/list?name=a&index={index}&wait=10m")
    assert len(response.json()) == 2
    assert int(response.headers["x-consul-index"]) > index


async def test_event_needs_a_name_and_a_small_payload(server: LocalServer) -> None:
    assert (await server.request("/v1/event/fire/", 400, method="PUT")).text == "Missing name"
    too_large = await server.request("/v1/event/fire/a", 400, method="PUT", content=bytes(513))
    assert "the limit is 512" in too_large.text


@pytest.mark.grants("operate")
async def test_evicted_event_still_ends_a_blocking_query(
    server: LocalServer,
) -> None:
    await fire(server, "a")
    index = int((await server.request("/v1/event/list?name=a")).headers["x-consul-index"])
    await fire(server, "a")
    await server.registry.write(
        [FireEvent(str(n), "/b", b"", "", "", "") for n in range(EVENTS_MAX)]
    )

    response = await server.request(f"/v1/event/list?name=a&index={index}&wait=10m")

    assert response.json() == []
    assert int(response.headers["x-consul-index"]) > index
