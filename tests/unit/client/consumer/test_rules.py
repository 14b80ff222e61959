"""A view gets its routing rule from the node, and keeps it across reconnects and in the cache."""

from contextlib import suppress
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from tests.support.ports import free_port
from tests.support.routing import canary_rule
from tests.support.scripted_node import Peer, client_and_node, connect_here, scripted
from tests.support.waiting import wait_until
from tests.unit.client.records import record
from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._base.protocol.native import wire
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.registry import core_of

RULE = RoutingRule({"1": 95.0, "2": 5.0}, revision=3)


async def test_rule_changes_with_the_next_event_and_survives_a_reconnect() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        view = watch._queue.live_view
        refreshed: list[RoutingRule | None] = []
        view.subscribers.refreshes.append(lambda: refreshed.append(view.rule))
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.RULE, watch_id, RULE)
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
        await node.confirmed(watch_id, 4)
        node.peer.send(wire.RULE, watch_id, RoutingRule({"2": 100.0}))
        node.peer.close()

        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.BOOKMARK, watch_id, 4)  # A node that is behind sends no rule.
        await node.confirmed(watch_id, 4)
        node.peer.send(wire.RULE, watch_id, msgspec.Raw(wire.encode(None)))
        node.peer.send(wire.BOOKMARK, watch_id, 5)
        await node.confirmed(watch_id, 5)

        assert refreshed == [RULE, RULE, None]


async def test_call_settings_survive_a_node_that_is_behind() -> None:
    async with client_and_node() as (registry, node):
        watch = registry.watch("orders")
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.CALLS, watch_id, CallSettings(max_attempts=1))
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
        await node.confirmed(watch_id, 4)
        node.peer.close()

        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.BOOKMARK, watch_id, 4)
        await node.confirmed(watch_id, 4)

        assert watch._queue.live_view.calls.max_attempts == 1


async def test_process_that_starts_during_an_outage_has_the_rule(tmp_path: Path) -> None:
    async with scripted(free_port()) as node:
        address = str(node.address)
        async with connect_here(address, cache_dir=tmp_path) as registry:
            watch = registry.watch("orders")
            watch_id, _ = await node.expect_watch()
            node.peer.send(wire.RULE, watch_id, RULE)
            node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(4, [record("o1")]))
            await node.confirmed(watch_id, 4)

    async with connect_here(address, cache_dir=tmp_path) as registry:
        watch = registry.watch("orders")
        await watch.ready()

        assert (watch.source, watch._queue.live_view.rule) == ("disk", RULE)


@pytest.mark.parametrize("fault", ["disconnect", "no quorum", "reports disabled"])
async def test_failing_canary_is_ejected_while_its_failures_cannot_be_reported(fault: str) -> None:
    rule = canary_rule("2", 50)
    records = [
        replace(each, instance=replace(each.instance, version=each.instance.id))
        for each in (record("1"), record("2"))
    ]

    def send_state(peer: Peer, watch_id: int, body: bytes) -> None:
        peer.send(wire.RULE, watch_id, rule)
        peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, records))

    async def failures_in_100_calls() -> int:
        failures = 0
        for _ in range(100):
            with suppress(ConnectionError):
                async with service.call() as instance:
                    if instance.version == "2":
                        failures += 1
                        raise ConnectionError
        return failures

    async with client_and_node() as (registry, node):
        node.traffic_ms, node.responders[wire.WATCH] = 1_000, send_state
        service, views = registry.service("orders"), core_of(registry).views
        assert await failures_in_100_calls() >= 45

        if fault == "disconnect":
            node.is_silent = True
        elif fault == "no quorum":
            node.stale_ms = 60_000
        else:
            node.traffic_ms = 0
        node.peer.close()
        await wait_until(lambda: len(node.peers) == 2 and not views.context.can_report)
        if fault != "disconnect":
            await core_of(registry).channel.connected()
        assert await failures_in_100_calls() <= 10

        node.is_silent, node.stale_ms, node.traffic_ms = False, 0, 1_000
        node.peer.close()
        await wait_until(lambda: views.context.can_report)
        assert await failures_in_100_calls() >= 45


async def test_resolved_entry_keeps_the_cached_rule(tmp_path: Path) -> None:
    watcher, resolver = ServiceCache(tmp_path, "r:1"), ServiceCache(tmp_path, "r:1")
    watched = watcher.new_entry("orders", "c1", 1_000, [], 4)
    watcher.remember(msgspec.structs.replace(watched, rule=RULE, is_rule_known=True))
    await watcher.close()

    resolved = resolver.new_entry("orders", "c1", 2_000, [record("o1")], 5)
    resolver.remember(resolved)
    assert resolver.routing_of(resolved) == (RULE, NO_CALL_SETTINGS)
    await resolver.close()

    recalled = ServiceCache(tmp_path, "r:1").recall("orders")
    assert recalled is not None
    assert (recalled[0].revision, recalled[0].rule) == (5, RULE)
