"""HTTP watches deliver a snapshot and then every change in order, at the reader's pace."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from tests.unit.server.api.rest.event_streams import Event, take, watching
from tests.unit.server.api.rest.harness import RestHarness, path_of
from waypost._server.api.http_server import server
from waypost._server.api.rest import streams

pytestmark = pytest.mark.slow


async def has_streams(rest: RestHarness, count: int) -> bool:
    return (
        f"\nwaypost_http_streams {count}.0\n" in (await rest.request("GET", "/metrics", 200)).text
    )


@asynccontextmanager
async def unread(address: tuple[str, int]) -> AsyncIterator[socket.socket]:
    """Watch ``web`` on a socket with a small receive buffer, without reading from it."""
    loop = asyncio.get_running_loop()
    with socket.socket() as reader:
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        reader.setblocking(False)
        await loop.sock_connect(reader, address)
        await loop.sock_sendall(
            reader, b"GET /api/v1/watch?service=web HTTP/1.1\r\nhost: x\r\n\r\n"
        )
        yield reader


async def test_watch_sends_snapshot_then_changes_in_order(rest: RestHarness) -> None:
    await rest.register("web", "a")
    async with watching(rest, "?service=web") as events:
        (snapshot,) = await take(events)
        await rest.register("web", "b", zone="z")
        await rest.register("other", "x")
        await rest.post(path_of("web") + "/instances/a/health", {"health": "critical", "why": "w"})
        await rest.delete(path_of("web") + "/instances/b")
        changes = await take(events, 3)

    assert snapshot.kind == "snapshot"
    assert snapshot.id == "1"
    assert snapshot.data["revision"] == 1
    assert snapshot.ids == ["a"]
    assert [event.kind for event in changes] == ["change"] * 3
    assert [event.data["kind"] for event in changes] == ["up", "changed", "down"]
    assert [event.id for event in changes] == ["2", "4", "5"]
    assert [event.data["revision"] for event in changes] == [2, 4, 5]
    assert changes[0].data["instance"]["zone"] == "z"
    assert changes[1].data["instance"]["health"] == "critical"
    assert changes[1].data["instance"]["why"] == "w"
    assert all(event.data["at_ms"] > 0 for event in changes)


@pytest.mark.parametrize("by_header", [True, False])
async def test_resumed_watch_sends_only_missed_changes(rest: RestHarness, by_header: bool) -> None:
    for name in "abc":
        await rest.register("web", name)
    # A browser that reconnects sends the first URL again, and its cursor in the header.
    query, header = ("?service=web&since=1", "2") if by_header else ("?service=web&since=2", None)

    async with watching(rest, query, header) as events:
        (missed,) = await take(events)
        await rest.register("web", "d")
        (fresh,) = await take(events)

    assert missed.data["instance"]["id"] == "c"
    assert missed.id == "3"
    assert fresh.data["instance"]["id"] == "d"


async def test_up_to_date_cursor_gets_a_bookmark(rest: RestHarness) -> None:
    await rest.register("web", "a")
    await rest.register("other", "a")

    async with watching(rest, "?service=web&since=1") as events:
        (bookmark,) = await take(events)

    assert bookmark == Event("bookmark", "2", {"revision": 2})


async def test_future_cursor_gets_a_snapshot(rest: RestHarness) -> None:
    await rest.register("web", "a")

    async with watching(rest, "?service=web&since=1000") as events:
        (snapshot,) = await take(events)

    assert (snapshot.kind, snapshot.id) == ("snapshot", "1")


async def test_unknown_service_can_be_watched(rest: RestHarness) -> None:
    async with watching(rest, "?service=web") as events:
        (snapshot,) = await take(events)
        await rest.register("web", "a")
        (change,) = await take(events)

    assert snapshot.data == {"revision": 0, "instances": []}
    assert change.data["kind"] == "up"


async def test_several_services_share_one_ordered_stream(rest: RestHarness) -> None:
    await rest.register("a", "1")
    await rest.register("b", "1")
    await rest.register("c", "1")
    async with watching(rest, "?service=a&service=team%2Fc&service=b&service=a") as events:
        (snapshot,) = await take(events)
        for service in ("b", "c", "a", "team/c", "b"):
            await rest.register(service, "2", zone=service[0])
            await rest.delete(path_of(service) + "/instances/2")
        changes = await take(events, 8)

    assert sorted(i["service"] for i in snapshot.data["instances"]) == ["a", "b"]
    received = [(event.data["instance"]["service"], event.data["kind"]) for event in changes]
    assert received == [
        (service, kind) for service in ("b", "a", "team/c", "b") for kind in ("up", "down")
    ]
    ids = [int(event.id) for event in changes]
    assert ids == sorted(set(ids))


async def test_watch_without_service_covers_all_services(rest: RestHarness) -> None:
    async with watching(rest) as events:
        await take(events)
        await rest.register("a", "1")
        await rest.register("team/b", "1")
        changes = await take(events, 2)

    assert [event.data["instance"]["service"] for event in changes] == ["a", "team/b"]


async def test_only_last_change_of_a_revision_has_an_event_id(rest: RestHarness) -> None:
    items = [
        {"op": "register", "service": "web", "id": name, "host": "h", "port": 1, "ttl": 0}
        for name in "abc"
    ]
    async with watching(rest, "?service=web") as events:
        await take(events)
        await rest.post("/api/v1/batch", {"items": items}, 200)
        changes = await take(events, 3)

    assert [event.id for event in changes] == ["", "", "1"]
    assert [event.data["revision"] for event in changes] == [1, 1, 1]


async def test_idle_watch_gets_a_bookmark(rest: RestHarness) -> None:
    async with watching(rest, "?service=web") as events:
        await take(events)
        await rest.register("other", "a")
        rest.node.observers.watches.bookmark()
        (bookmark,) = await take(events)

    assert bookmark == Event("bookmark", "1", {"revision": 1})


async def test_multi_service_watch_gets_bookmark_for_other_changes(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "BOOKMARK_S", 0.0)
    async with watching(rest, "?service=a&service=b") as events:
        await take(events)
        await rest.register("other", "x")
        (bookmark,) = await take(events)

    assert bookmark == Event("bookmark", "1", {"revision": 1})


async def test_large_snapshot_is_complete(rest: RestHarness) -> None:
    items = [
        {
            "op": "register",
            "service": "web",
            "id": f"i-{number}",
            "host": "h",
            "port": 1,
            "ttl": 0,
            "meta": {"k": "v" * 500},
        }
        for number in range(1000)
    ]
    await rest.post("/api/v1/batch", {"items": items}, 200)

    async with watching(rest, "?service=web") as events:
        (snapshot,) = await take(events)

    assert sorted(snapshot.ids) == sorted(item["id"] for item in items)


BIG = {f"key-{number}": "x" * 500 for number in range(64)}
CHANGES = 1000


async def test_slow_reader_gets_latest_state_without_backlog(rest: RestHarness) -> None:
    await rest.register("web", "a", meta=BIG)
    loop = asyncio.get_running_loop()
    async with unread((rest.host, rest.port)) as reader:
        await wait_until(lambda: len(rest.node.observers.watches) == 1, "the watch is open")

        for number in range(CHANGES):
            await rest.registry.set_health("web", "a", "passing", f"n-{number}")
        await rest.registry.set_health("web", "a", "critical", "the last")

        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        received = bytearray()
        while b"the last" not in received[-100_000:]:
            received += await loop.sock_recv(reader, 1 << 20)

    assert rest.node.observers.watches.coalesced > 0
    assert received.count(b"event: change") < CHANGES * 0.7
    seen = [int(part.partition(b'"')[0]) for part in received.split(b'"why":"n-')[1:]]
    assert seen == sorted(set(seen))


async def test_stream_limit_rejects_until_a_stream_ends(
    rest: RestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "STREAMS_MAX", 2)
    async with watching(rest) as first:
        async with watching(rest) as second:
            await take(first)
            await take(second)
            refused = await rest.request("GET", "/api/v1/watch", 503)
            assert refused.json()["code"] == "overloaded"
            assert refused.headers["retry-after"] == "5"
        await wait_until(lambda: has_streams(rest, 1), "one stream is left")
        async with watching(rest) as third:
            await take(third)


async def test_disconnect_removes_the_watch(rest: RestHarness) -> None:
    async with watching(rest) as events:
        await take(events)
        assert len(rest.node.observers.watches) == 1

    await wait_until(lambda: has_streams(rest, 0), "no stream is left")
    assert len(rest.node.observers.watches) == 0


async def test_stop_ends_every_stream(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "STOP_S", 3_600)
    async with watching(rest) as events, watching(rest, "?service=a&service=b") as others:
        await take(events)
        await take(others)
        await rest.http.stop()
        assert [event async for event in events] == []
        assert [event async for event in others] == []


async def test_stop_aborts_a_stalled_reader(
    rest: RestHarness, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "waypost.api.http")
    await rest.register("web", "a", meta=BIG)
    async with unread((rest.host, rest.port)):
        await wait_until(lambda: len(rest.node.observers.watches) == 1, "the watch is open")
        for number in range(3000):
            await rest.registry.set_health("web", "a", "passing", f"n-{number}")
            if is_lagging(rest):
                break
        assert is_lagging(rest)

        await rest.http.stop()

        assert "Aborting 1 connections" in caplog.text
        assert len(rest.node.observers.watches) == 0


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="TCP_USER_TIMEOUT needs Linux")
async def test_stalled_reader_is_dropped_after_the_unread_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "UNREAD_MS", 300)
    async with running_server() as running:
        watches = running.node.observers.watches
        await running.register("web", "a")
        async with unread(running.host_and_port("http")):
            await wait_until(lambda: len(watches) == 1, "the watch is open")
            for number in range(200):
                await running.register("web", "a", meta=BIG, version=str(number))

            await wait_until(lambda: len(watches) == 0, "the watch is closed")


async def test_concurrent_streams_get_the_same_events(rest: RestHarness) -> None:
    async with AsyncExitStack() as stack:

        async def open_five(query: str) -> list[AsyncIterator[Event]]:
            return [await stack.enter_async_context(watching(rest, query)) for _ in range(5)]

        alone = await open_five("?service=web")
        everything = await open_five("")
        some = await open_five("?service=web&service=api")
        for events in (*alone, *everything, *some):
            await take(events)
        for name in "ab":
            await rest.register("web", name)
            await rest.register("other", name)
        received = [await take(events, 2) for events in alone]
        all_events = [await take(events, 4) for events in everything]
        some_events = [await take(events, 2) for events in some]

    assert all(each == received[0] for each in (*received, *some_events))
    assert all(each == all_events[0] for each in all_events)
    assert all_events[0][::2] == received[0]


def is_lagging(rest: RestHarness) -> bool:
    watchers = rest.node.observers.watches._by_service["web"]
    return any(watcher.is_lagging for watcher in watchers)
