"""On every node, a watch delivers a snapshot and then each change once and in order."""

import asyncio
import json
from collections.abc import AsyncIterator

import httpx2

from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.contract.clusters import Cluster, ignoring_errors
from tests.system.contract.engines import DURABLE, REPLICATED, on
from tests.system.contract.watches import client_watch, raw_watch
from waypost._base.protocol.native import wire
from waypost.model import Change


def in_order(changes: list[Change]) -> bool:
    """Return True if no change is early or repeated. Changes in one entry share a revision."""
    revisions = [change.revision for change in changes]
    return revisions == sorted(revisions) and all(changes.count(each) == 1 for each in changes)


async def test_watch_delivers_snapshot_then_each_change_in_order(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as provider, cluster.client() as consumer:
        registered = await provider.register(service, port=80, id="o1", version="0")
        first_instance = registered.instance
        await consumer.resolve(service, consistency="linearizable")
        async with client_watch(consumer, service) as recorder:
            initial = await recorder.next()
            for version in range(1, 6):
                await registered.update(version=str(version))
            await registered.set_health("critical", "tired")
            await registered.deregister()
            gone = await recorder.next_of("down")

            assert (initial.kind, initial.record.instance) == ("up", first_instance)
            assert recorder.kinds == ["up", *["changed"] * 6, "down"]
            versions = [each.record.instance.version for each in recorder.changes]
            assert versions == ["0", "1", "2", "3", "4", "5", "5", "5"]
            assert in_order(recorder.changes)
            assert gone.record.health == "critical"


async def test_watchers_at_every_node_get_the_same_changes(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider:
        peers = [cluster.peer(name) for name in cluster.names]
        opened = [await peer.__aenter__() for peer in peers]
        recorders = [await raw_watch(peer, service) for peer in opened]

        for number in range(5):
            registered = await provider.register(service, port=80, id=f"o{number}")
            await registered.update(weight=number)
        await provider.deregister(service, "o4")
        for recorder in recorders:
            await recorder.next_of("down", "o4")
        for peer in peers:
            await peer.__aexit__(None, None, None)

        assert len(recorders[0].changes) == 11
        assert in_order(recorders[0].changes)
        assert all(each.changes == recorders[0].changes for each in recorders)


async def test_watch_of_all_services_covers_every_namespace(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.peer(cluster.names[-1]) as peer:
        recorder = await raw_watch(peer, "")
        await provider.register(service, port=80, id="o1")
        await provider.register(f"team-a/{service}", port=81, id="o2")
        await recorder.next_of("up", "o2")

        instances = [
            c.record.instance for c in recorder.changes if service in c.record.instance.service
        ]
        assert [each.service for each in instances] == [service, f"team-a/{service}"]


async def test_watch_resumes_at_another_node(cluster: Cluster, service: str) -> None:
    first_node = cluster.names[0]
    async with cluster.client() as provider:
        async with cluster.peer(first_node) as peer:
            before = await raw_watch(peer, service)
            await provider.register(service, port=80, id="o1")
            last = await before.next_of("up", "o1")
        await provider.register(service, port=81, id="o2")
        await provider.deregister(service, "o1")

        async with cluster.peer(cluster.after(first_node)) as peer:
            after = await raw_watch(peer, service, last.revision)
            await after.next_of("down", "o1")

        assert [(c.kind, c.record.instance.id) for c in after.changes] == [
            ("up", "o2"),
            ("down", "o1"),
        ]
        assert in_order(before.changes + after.changes)


async def test_up_to_date_watch_resumes_with_a_bookmark(cluster: Cluster, service: str) -> None:
    async with cluster.client() as provider, cluster.peer(cluster.names[-1]) as peer:
        registered = await provider.register(service, port=80, id="o1")
        (found,) = (await provider.resolve(service, consistency="linearizable")).records
        frame_id = peer.request(wire.WATCH, wire.Watch(service, found.revision))
        bookmark = wire.decode_number(await peer.receive(wire.BOOKMARK, frame_id))
        assert bookmark >= found.revision
        await registered.deregister()


async def events(stream: httpx2.Response) -> AsyncIterator[tuple[str, int, dict[str, object]]]:
    """Yield the name, id and data of each server-sent event."""
    name, number = "", 0
    async for line in stream.aiter_lines():
        field, _, value = line.partition(": ")
        if field == "event":
            name = value
        elif field == "id":
            number = int(value)
        elif field == "data":
            yield name, number, json.loads(value)


async def next_change(
    received: AsyncIterator[tuple[str, int, dict[str, object]]], since: int
) -> tuple[int, object]:
    """Return the id and kind of the next change after the revision ``since``.

    A node can send a bookmark at any time, so the function skips bookmarks.
    """
    async with asyncio.timeout(TIMEOUT_S):
        while (event := await anext(received))[0] == "bookmark":
            assert event[1] >= since
            since = event[1]
    name, number, change = event
    assert name == "change"
    assert number > since
    return number, change["kind"]


async def test_event_stream_resumes_at_another_node(cluster: Cluster, service: str) -> None:
    first_node, second_node = cluster.names[0], cluster.after(cluster.names[0])
    query = {"service": service}
    async with cluster.client() as provider:
        async with (
            cluster.http(first_node) as http,
            http.stream("GET", "/watch", params=query) as stream,
        ):
            local_events = events(stream)
            name, start, _ = await anext(local_events)
            assert name == "snapshot"
            await provider.register(service, port=80, id="o1")
            last, kind = await next_change(local_events, start)
            assert kind == "up"
        await provider.deregister(service, "o1")

        resumed = {"last-event-id": str(last)}
        async with (
            cluster.http(second_node) as http,
            http.stream("GET", "/watch", params=query, headers=resumed) as stream,
        ):
            _, kind = await next_change(events(stream), last)
            assert kind == "down"


@on(REPLICATED)
async def test_watch_survives_the_loss_of_its_node(faulty: Cluster, service: str) -> None:
    async with faulty.client() as provider, faulty.client() as consumer:
        registered = await provider.register(service, port=80, id="o1", version="0")
        async with client_watch(consumer, service) as recorder:
            for version in range(1, 16):
                await registered.update(version=str(version))
                if version in (5, 10):
                    gone = (await consumer.status()).node
                    await faulty.kill(gone)
                    await registered.update(version=f"{version}+")
                    await faulty.start(gone)
            while recorder.changes[-1:] == [] or (
                recorder.changes[-1].record.instance.version != "15"
            ):
                await recorder.next()

            assert recorder.kinds == ["up", *["changed"] * (len(recorder.changes) - 1)]
            assert in_order(recorder.changes)


@on(DURABLE)
async def test_watch_survives_a_restart_of_all_nodes(faulty: Cluster, service: str) -> None:
    async with faulty.client() as provider, faulty.client() as consumer:
        await provider.register(service, port=80, id="o1", ttl=0)
        async with client_watch(consumer, service) as recorder:
            await recorder.next_of("up", "o1")
            await faulty.stop()
            await faulty.start()
            await provider.register(service, port=81, id="o2", ttl=0)
            await recorder.next_of("up", "o2")

            assert recorder.kinds == ["up", "up"]
            assert in_order(recorder.changes)


@on(REPLICATED)
async def test_lagging_node_repeats_no_change_to_a_resumed_watch(
    faulty: Cluster, service: str
) -> None:
    behind = faulty.names[-1]
    async with faulty.client() as provider:
        await faulty.kill(behind)
        async with faulty.peer(faulty.names[0]) as peer:
            before = await raw_watch(peer, service)
            for number in range(20):
                await provider.register(service, port=80, id=f"o{number}", ttl=0)
            last = await before.next_of("up", "o19")
        starting = asyncio.create_task(faulty.start(behind))

        async def resume() -> bool:
            async with faulty.peer(behind) as peer:
                frame_id = peer.request(wire.WATCH, wire.Watch(service, last.revision))
                bookmark = await peer.receive(wire.BOOKMARK, frame_id)
                return wire.decode_number(bookmark) >= last.revision

        await wait_until(ignoring_errors(resume))
        await starting
