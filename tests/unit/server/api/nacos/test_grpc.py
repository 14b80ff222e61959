"""Tests for the Nacos naming and configuration services over gRPC."""

import asyncio
import itertools
import tracemalloc
from hashlib import md5
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from tests.support.nacos_peer import ports
from tests.unit.server.api.nacos.world import World, until
from waypost._protocol.commands import Expire
from waypost._server.interop.nacos.names import read_name


async def test_an_instance_of_another_api_has_its_weight_zone_health_and_meta(world: World):
    await world.server.register("dev/web", "a", weight=2.5, zone="east", meta={"k": "v"})
    await world.server.register("dev/web", "b", port=2, health="critical")
    await world.server.register("dev/web", "c", port=3, health="draining")
    peer = await world.connect()

    response = await peer.request("ServiceQueryRequest", namespace="dev", serviceName="web")

    well, ill = response["serviceInfo"]["hosts"]
    assert (well["weight"], well["clusterName"], well["metadata"]) == (2.5, "east", {"k": "v"})
    assert (well["healthy"], ill["healthy"]) == (True, False)
    timeouts = ("instanceHeartBeatInterval", "instanceHeartBeatTimeOut", "ipDeleteTimeout")
    assert [well[each] for each in timeouts] == [5_000, 15_000, 30_000]
    assert await peer.find("web.dev", healthyOnly=True) == [8000]
    assert await peer.find("web.dev", cluster="west,east") == [8000]
    assert await peer.find("web.dev", cluster="DEFAULT") == [2, 8000]
    assert await peer.find("web") == await peer.find("G@@web", namespace="dev") == []
    assert (await peer.request("ServiceListRequest", namespace="dev"))["serviceNames"] == ["web"]


async def test_names_that_differ_in_capitals_stay_two_also_when_they_come_at_once(world: World):
    first, second = await world.connect(), await world.connect()
    await asyncio.gather(first.register("Shop", 1), second.register("shop", 1))
    await (await world.connect()).register("shop", 2)

    assert (await first.find("Shop"), await first.find("shop")) == ([1], [1, 2])
    assert len({each.instance.name for each in world.records("shop")}) == 1
    assert (await first.request("ServiceListRequest"))["serviceNames"] == ["Shop", "shop"]


async def test_the_second_name_keeps_its_hash_when_the_first_has_left(world: World):
    first, second = await world.connect(), await world.connect()
    await first.register("Shop", 1)
    await second.register("shop", 2)
    first.transport.abort()
    await until(lambda: not world.records("shop"))

    await (await world.connect()).register("shop", 3)

    assert len(world.records(read_name("", "", "shop").hashed)) == 2


async def test_a_batch_replaces_only_what_its_connection_has_in_that_service(world: World):
    peer, other = await world.connect(), await world.connect()
    await other.register("web", 9)
    await peer.register("pay", 8)
    for batch in ([1, 2], [2, 3], []):
        hosts = [{"ip": "::1", "port": port} for port in batch]
        await peer.request("BatchInstanceRequest", serviceName="web", instances=hosts)
        assert await peer.find("web") == [*batch, 9]
    assert await peer.find("pay") == [8]


async def test_a_registration_replaces_the_connections_earlier_ones(world: World):
    peer, other = await world.connect(), await world.connect()
    await other.register("web", 9)
    await peer.register("pay", 8)
    await peer.register_batch("web", [1, 2])
    await peer.register("web", 3)
    assert await peer.find("web") == [3, 9]
    await peer.deregister("web", 3)
    await asyncio.gather(peer.register("web", 4), peer.register("web", 5))
    assert (await peer.find("web"), await peer.find("pay")) == ([5, 9], [8])


async def test_empty_batch_withdraws_the_hosts_that_expired_earlier(world: World):
    node = world.server.server.node
    await (await world.connect()).register("web", 1)
    (session,) = node.catalog.sessions
    await world.server.registry.write([Expire(session.id, session.attachment)])
    assert len(node.expired_instances) == 1

    await (await world.connect()).request("BatchInstanceRequest", serviceName="web", instances=[])

    assert not node.expired_instances


async def test_all_instances_of_a_closed_connection_go_in_one_change(world: World):
    provider, consumer = await world.connect(), await world.connect()
    await provider.register_batch("web", range(1, 30))
    await consumer.subscribe("web")

    provider.transport.abort()

    async with asyncio.timeout(10):
        assert ports(await consumer.pushed()) == []


async def test_instances_stay_for_15_s_when_the_node_ends_the_connection(world: World):
    peer, node = await world.connect(), world.server.server.node
    await peer.register("web", 1)
    before = world.records("web")
    node.move_clients()
    await peer.closed.wait()

    world.ahead_s += 13
    node.tick()
    await world.server.register("other", "after-any-expiry")
    assert world.records("web") == before
    world.ahead_s += 2
    node.tick()
    await world.server.register("other", "after-the-expiry")
    assert world.records("web") == []


async def test_a_client_that_comes_back_keeps_its_incarnation_and_a_drain(world: World):
    old, new = await world.connect(), await world.connect()
    await old.register("web", 1)
    (before,) = world.records("web")
    await world.server.registry.drain("web", before.instance.id, 0)

    await new.register("web", 1)
    old.transport.abort()
    await until(lambda: len(world.server.registry.unfiltered.catalog.sessions) == 1)

    (after,) = world.records("web")
    assert (after.instance, after.health) == (before.instance, "draining")


async def test_a_client_can_disable_its_instance_and_enable_it_again(world: World):
    peer = await world.connect()
    for enabled in (False, True, False, True):
        await peer.register("web", 1, enabled=enabled, metadata={"IPv6": None})
        assert await peer.find("web") == [1] * enabled


async def test_a_persistent_instance_outlives_its_client_and_has_its_port_checked(world: World):
    peer = await world.connect()
    await peer.register("db", world.server.registry.port_of("http"), ephemeral=False)
    await peer.register("db", 9, ephemeral=False)
    await peer.register("db", 10)
    peer.transport.abort()

    await until(lambda: [each.health for each in world.records("db")] == ["passing", "critical"])


async def test_a_push_is_repeated_until_it_is_acknowledged_and_a_drain_waits(world: World):
    await world.server.register("web", "a")
    peer = await world.connect()
    await peer.subscribe("web")
    drain = asyncio.create_task(world.server.registry.drain("web", "a", 50_000))

    await peer.pushed(acknowledges=False)
    world.ahead_s += 3
    again = await peer.pushed(acknowledges=False)
    assert not drain.done()
    peer.acknowledge(again)

    assert ports(again) == []
    assert (await drain).unseen == 0


async def test_each_list_has_a_later_time_since_gos_client_drops_an_equal_one(
    world: World, monkeypatch: pytest.MonkeyPatch
):
    frozen = SimpleNamespace(time_ns=lambda: 1_000_000_000)
    monkeypatch.setattr("waypost._server.registry.node.time", frozen)
    peer = await world.connect()
    pushes = [await peer.subscribe("web")]
    for port in (1, 2):
        await peer.register("web", port)
        pushes.append(await peer.pushed())

    assert [push["serviceInfo"]["lastRefTime"] for push in pushes] == [1_000, 1_001, 1_002]


async def test_one_of_two_who_compare_and_set_wins_and_listeners_are_told(world: World):
    peer, config = await world.connect(), {"dataId": "Hello", "group": "mapping", "tenant": ""}
    listen = {"configListenContexts": [config]}
    await peer.request("ConfigQueryRequest", 300, **config)
    assert (await peer.request("ConfigBatchListenRequest", **listen))["changedConfigs"] == []

    await asyncio.gather(
        peer.request("ConfigPublishRequest", **config, content="a", casMd5="0"),
        peer.request("ConfigPublishRequest", 500, **config, content="b", casMd5="0"),
    )
    assert (await peer.pushed()).items() >= config.items()
    await peer.request("ConfigPublishRequest", 500, **config, content="c", casMd5="wrong")
    await peer.request(
        "ConfigPublishRequest", **config, content="a,b", casMd5=md5(b"a").hexdigest()
    )

    assert (await peer.request("ConfigQueryRequest", **config))["content"] == "a,b"
    assert (await world.server.request("/v1/kv/nacos/public/mapping/Hello?raw")).text == "a,b"
    assert (await peer.request("ConfigBatchListenRequest", **listen))["changedConfigs"] == [config]
    await peer.request("ConfigRemoveRequest", **config)
    await peer.request("ConfigQueryRequest", 300, **config)


async def test_spellings_and_clusters_do_not_fill_the_memory_and_no_push_is_lost(world: World):
    await world.server.register("orders", "a", meta={f"k{n}": "v" * 500 for n in range(60)})
    first, greedy = await world.connect(), await world.connect()
    await first.subscribe("orders")
    with patch("waypost._server.api.nacos.catalog_view.CACHE_BYTES_MAX", 300_000):
        tracemalloc.start()
        try:
            for name in map("".join, itertools.product("oO", "rR", "dD", "eE", "rR", "sS")):
                await greedy.subscribe(name)
                assert await greedy.find(name, cluster=f"DEFAULT,{name}") == [8000]
            assert tracemalloc.get_traced_memory()[0] < 2_000_000  # of 6 MB that were encoded
        finally:
            tracemalloc.stop()

    await world.server.registry.deregister("orders", "a")
    assert ports(await first.pushed()) == []
