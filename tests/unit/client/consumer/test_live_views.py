"""Tests for service views with reconnects, slow readers and rejected watches."""

import asyncio
import gc
import time

import pytest

from tests.support.scripted_node import (
    Peer,
    attaches,
    client_and_node,
    registers_all,
)
from tests.support.waiting import wait_until
from tests.unit.client.records import change, record
from tests.virtual.world import stall
from waypost._base.protocol.native import wire
from waypost._client.consumer.consumer_name import own_name
from waypost.errors import Invalid, NoInstance, TooStale
from waypost.model import Change

pytestmark = pytest.mark.virtual_time


def kind_and_id(changes: Change) -> tuple[str, str]:
    return changes.kind, changes.record.instance.id


async def test_changes_are_confirmed_only_on_request() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, request = await node.expect_watch()
        assert request == wire.Watch("orders", 0, weights=True, consumer=own_name(""), rule=True)

        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, []))
        for revision in (5, 6, 7):
            up = change(revision, "up", record(f"o{revision}", revision=revision))
            node.peer.send(wire.CHANGES, watch_id, wire.Changes(revision, [up]))

        assert [kind_and_id(await anext(watch))[1] for _ in range(3)] == ["o5", "o6", "o7"]
        node.peer.send(wire.PING, 1)

        assert (await node.received.get())[0] == wire.PONG
        await node.confirmed(watch_id, 7)


async def test_confirmation_waits_for_a_throttled_refresh() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        view, refreshed = watch._queue.live_view, list[int]()
        view.subscribers.refreshes += [
            lambda: stall(0.05),
            lambda: refreshed.append(watch.revision),
        ]
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
        await node.confirmed(watch_id, 4)

        node.peer.send(wire.CHANGES, watch_id, wire.Changes(5, [change(5, "down", record("o1"))]))
        await node.confirmed(watch_id, 5)

        assert refreshed == [4, 5]


async def test_one_slow_refresh_does_not_hide_the_next_drain() -> None:
    """The first instance with mutual TLS imports a library, which a busy machine does slowly."""
    async with client_and_node() as (registry, node):
        orders, stalls_s = registry.service("orders"), [0.0, 0.8]
        registry._core.views.follow("orders").subscribers.refreshes.append(
            lambda: stall(stalls_s.pop())
        )
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
        await node.confirmed(watch_id, 4)

        drained = record("o1", health="draining")
        node.peer.send(wire.CHANGES, watch_id, wire.Changes(5, [change(5, "changed", drained)]))
        await asyncio.sleep(1.1)

        with pytest.raises(NoInstance, match="drain"):
            orders.pick()


async def test_drained_instance_is_not_picked_after_confirmation() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
        await node.confirmed(watch_id, 4)
        assert orders.pick().id == "o1"

        drained = record("o1", health="draining")
        node.peer.send(wire.CHANGES, watch_id, wire.Changes(5, [change(5, "changed", drained)]))
        await node.confirmed(watch_id, 5)

        with pytest.raises(NoInstance, match="drain"):
            orders.pick()


async def test_watch_resumes_at_its_revision_after_a_reconnect() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
        assert kind_and_id(await anext(watch)) == ("up", "o1")
        node.peer.close()

        watch_id, request = await node.expect_watch()
        assert request.since == 4
        node.peer.send(
            wire.CHANGES, watch_id, wire.Changes(6, [change(6, "up", record("o2", revision=6))])
        )

        assert kind_and_id(await anext(watch)) == ("up", "o2")
        assert watch.revision == 6


async def test_bookmark_advances_the_resume_revision() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, []))
        node.peer.send(wire.BOOKMARK, watch_id, 90)
        await node.confirmed(watch_id, 90)
        node.peer.close()

        assert (await node.expect_watch())[1].since == 90
        assert watch.revision == 90


async def test_snapshot_after_compaction_is_reported_as_a_difference() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1"), record("o2")]))
        assert [kind_and_id(await anext(watch)) for _ in range(2)] == [("up", "o1"), ("up", "o2")]
        node.peer.close()

        watch_id, _ = await node.expect_watch()
        records = [record("o2"), record("o3", revision=900)]
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1000, records))

        changes = [await anext(watch) for _ in range(2)]
        assert [kind_and_id(one) for one in changes] == [("up", "o3"), ("down", "o1")]
        assert changes[1].at_ms == 0


async def test_disconnected_view_is_served_from_cache_and_ages() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
        await orders.ready()
        assert orders.source == "follower"

        node.responders.pop(wire.HELLO)
        node.peer.close()
        await wait_until(lambda: orders.source != "follower", "the client is disconnected")
        age, as_of = orders.age, orders.as_of
        await wait_until(lambda: orders.age >= age + 0.01, "the age has grown")

        assert orders.source == "cache"
        assert orders.as_of == as_of
        assert orders.pick().id == "o1"
        result = await registry.resolve("orders")
        assert (result.source, result.revision, len(result.instances)) == ("cache", 4, 1)


async def test_instances_are_retained_briefly_after_data_loss() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(50, [record("o1"), record("o2")]))
        assert {kind_and_id(await anext(watch)) for _ in range(2)} == {("up", "o1"), ("up", "o2")}

        node.cluster = "c2"
        node.peer.close()
        watch_id, request = await node.expect_watch()
        assert request.since == 0
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, []))
        returned = change(2, "up", record("o2", revision=2))
        node.peer.send(wire.CHANGES, watch_id, wire.Changes(2, [returned]))
        await node.confirmed(watch_id, 2)
        assert {instance.id for instance in orders.instances} == {"o1", "o2"}

        assert kind_and_id(await anext(watch)) == ("down", "o1")
        assert {instance.id for instance in orders.instances} == {"o2"}


async def test_slow_reader_gets_only_the_latest_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("waypost._client.consumer.watch.PENDING_MAX", 10)

    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, [record("o1"), record("o2")]))
        assert kind_and_id(await anext(watch)) == ("up", "o1")

        for revision in range(2, 30):
            updated = record("o1", port=revision, revision=revision)
            node.peer.send(
                wire.CHANGES,
                watch_id,
                wire.Changes(revision, [change(revision, "changed", updated)]),
            )
        node.peer.send(wire.CHANGES, watch_id, wire.Changes(30, [change(30, "down", record("o2"))]))
        await node.confirmed(watch_id, 30)

        changes = await watch.take() + await watch.take()
        assert [kind_and_id(one) for one in changes] == [
            ("up", "o2"),
            ("changed", "o1"),
            ("down", "o2"),
        ]
        assert changes[1].record.instance.port == 29


async def test_watch_is_retried_after_a_temporary_error() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.fault(watch_id, "overloaded", "too many watches")

        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, [record("o1")]))

        assert kind_and_id(await anext(watch)) == ("up", "o1")


async def test_permanent_watch_error_is_raised() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.fault(watch_id, "invalid", "not a service", field="service")

        with pytest.raises(Invalid, match="not a service"):
            await anext(watch)
        with pytest.raises(Invalid, match="not a service"):
            await registry.service("orders").ready()


async def test_garbage_collected_watch_ends_at_the_next_event() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, []))
        await watch.ready()
        del watch
        gc.collect()

        node.peer.send(wire.BOOKMARK, watch_id, 9)

        assert (await node.expect(wire.UNWATCH))[0] == watch_id


async def test_closing_the_client_ends_an_iteration() -> None:
    async with client_and_node() as (registry, node):

        async def read() -> list[Change]:
            return [one async for one in registry.watch("orders")]

        reading = asyncio.create_task(read())
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, [record("o1")]))
        await node.confirmed(watch_id, 1)

        await registry.close()

        assert [kind_and_id(one) for one in await reading] == [("up", "o1")]


async def test_write_returns_only_after_the_view_shows_it() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, []))
        await orders.ready()

        def send_late(peer: Peer, frame_id: int, body: bytes) -> None:
            up = change(2, "up", record("o1", revision=2))
            peer.send(wire.CHANGES, watch_id, wire.Changes(2, [up]))
            peer.send(wire.PONG, frame_id)

        node.responders[wire.ATTACH] = attaches
        node.responders[wire.WRITE] = registers_all
        node.responders[wire.PING] = send_late
        await registry.register("orders", port=1, id="o1")

        assert [instance.id for instance in orders.instances] == ["o1"]


async def test_every_view_is_updated_before_a_change_is_delivered() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, []))
        await watch.ready()

        up = change(2, "up", record("o1", revision=2))
        body = wire.encode(wire.Changes(2, [up]))
        registry._core.views._take(wire.CHANGES, watch_id, body)  # Do not yield to the event loop.
        changes = await anext(watch)

        assert changes.record == up.record
        assert [instance.id for instance in orders.instances] == ["o1"]


@pytest.mark.slow
async def test_slow_refreshes_are_throttled() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, []))
        await orders.ready()
        refreshed = []

        def refresh_slowly() -> None:
            refreshed.append(orders.revision)
            stall(0.002)

        registry._core.views.follow("orders").subscribers.refreshes.append(refresh_slowly)
        began = time.monotonic()
        for revision in range(2, 202):
            updated = record("o1", port=revision, revision=revision)
            node.peer.send(
                wire.CHANGES,
                watch_id,
                wire.Changes(revision, [change(revision, "changed", updated)]),
            )
            connection = registry._channel.connection
            assert connection is not None
            await connection.fence()
            await asyncio.sleep(0.001)
        took = time.monotonic() - began
        await node.confirmed(watch_id, 201)

        assert 2 < len(refreshed) <= took / 0.02 + 2
        assert refreshed[-1] == 201
        assert orders.pick().port == 201


async def test_call_waits_until_the_pool_is_refreshed() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        body = wire.encode(wire.Snapshot(1, [record("o1")]))
        registry._core.views._take(wire.SNAPSHOT, watch_id, body)  # Do not yield to the event loop.

        async with orders.call() as instance:
            assert instance.id == "o1"


async def test_chunked_snapshot_is_applied_when_complete() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders", "round_robin")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, [record("o1"), record("o2")]))
        await node.confirmed(watch_id, 1)

        connection = registry._channel.connection
        assert connection is not None
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(9, [record("o2")], True))
        await connection.fence()
        assert {orders.pick().id for _ in range(4)} == {"o1", "o2"}, (
            "a partial snapshot must have no effect"
        )

        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(9, [record("o3")]))
        await node.confirmed(watch_id, 9)
        assert {orders.pick().id for _ in range(4)} == {"o2", "o3"}


async def test_empty_list_names_an_outage_of_the_registry() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, []))
        await node.confirmed(watch_id, 4)
        with pytest.raises(NoInstance, match=r"^No instance"):
            orders.pick()

        node.is_silent = True
        await wait_until(lambda: orders.source == "cache", "the registry is down")

        with pytest.raises(NoInstance, match=r"^The registry is unreachable.* No instance"):
            orders.pick()


async def test_missing_site_is_not_an_outage_of_the_registry() -> None:
    async with client_and_node() as (registry, node):
        orders = registry.service("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, []))
        node.peer.send(wire.FAULT, watch_id, wire.Fault(TooStale.code, "No copy.", "west"))
        await node.expect_watch()

        with pytest.raises(NoInstance, match=r"^No instance"):
            orders.pick()
