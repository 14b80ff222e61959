"""Tests for the Nacos naming and configuration services over gRPC."""

import asyncio
import itertools
import tracemalloc
from hashlib import md5
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from tests.compat.nacos.unit.harness import NacosHarness
from tests.support.nacos_peer import ports
from tests.support.tcp import reset_on_close
from tests.support.waiting import wait_until
from waypost._base.protocol.native.commands import Suspect
from waypost._compat.nacos.connected_client import ConnectedClient
from waypost._compat.nacos.listener import NacosListener
from waypost._compat.nacos.names import read_name


async def test_instance_of_another_api_keeps_its_fields(nacos: NacosHarness):
    await nacos.server.register("dev/web", "a", weight=2.5, zone="east", meta={"k": "v"})
    await nacos.server.register("dev/web", "b", port=2, health="critical")
    await nacos.server.register("dev/web", "c", port=3, health="draining")
    peer = await nacos.connect()

    response = await peer.request("ServiceQueryRequest", namespace="dev", serviceName="web")

    healthy, unhealthy = response["serviceInfo"]["hosts"]
    assert (healthy["weight"], healthy["clusterName"]) == (2.5, "DEFAULT")
    assert healthy["metadata"].items() >= {"k": "v", "zone": "east"}.items()
    assert (healthy["healthy"], unhealthy["healthy"]) == (True, False)
    timeouts = ("instanceHeartBeatInterval", "instanceHeartBeatTimeOut", "ipDeleteTimeout")
    assert [healthy[each] for each in timeouts] == [5_000, 15_000, 30_000]
    assert await peer.find("web.service.dev.ns", healthyOnly=True) == [8000]
    assert await peer.find("web.service.dev.ns", cluster="west,east") == [8000]
    assert await peer.find("web.service.dev.ns", cluster="DEFAULT") == [2, 8000]
    assert await peer.find("web") == await peer.find("G@@web", namespace="dev") == []
    assert (await peer.request("ServiceListRequest", namespace="dev"))["serviceNames"] == ["web"]


async def test_concurrent_names_differing_in_case_stay_separate(nacos: NacosHarness):
    first, second = await nacos.connect(), await nacos.connect()
    await asyncio.gather(first.register("Shop", 1), second.register("shop", 1))
    await (await nacos.connect()).register("shop", 2)

    assert (await first.find("Shop"), await first.find("shop")) == ([1], [1, 2])
    assert len({each.instance.name for each in nacos.records("shop")}) == 1
    assert (await first.request("ServiceListRequest"))["serviceNames"] == ["Shop", "shop"]


async def test_second_spelling_keeps_its_hash_after_the_first_leaves(nacos: NacosHarness):
    first, second = await nacos.connect(), await nacos.connect()
    await first.register("Shop", 1)
    await second.register("shop", 2)
    first.transport.abort()
    await wait_until(lambda: not nacos.records("shop"), "the first name is removed")

    await (await nacos.connect()).register("shop", 3)

    assert len(nacos.records(read_name("", "", "shop").hashed)) == 2


async def test_batch_replaces_only_own_instances_of_its_service(nacos: NacosHarness):
    peer, other = await nacos.connect(), await nacos.connect()
    await other.register("web", 9)
    await peer.register("pay", 8)
    for batch in ([1, 2], [2, 3], []):
        hosts = [{"ip": "::1", "port": port} for port in batch]
        await peer.request("BatchInstanceRequest", serviceName="web", instances=hosts)
        assert await peer.find("web") == [*batch, 9]
    assert await peer.find("pay") == [8]


async def test_registration_replaces_earlier_ones_of_its_connection(nacos: NacosHarness):
    peer, other = await nacos.connect(), await nacos.connect()
    await other.register("web", 9)
    await peer.register("pay", 8)
    await peer.register_batch("web", [1, 2])
    await peer.register("web", 3)
    assert await peer.find("web") == [3, 9]
    await peer.deregister("web", 3)
    await asyncio.gather(peer.register("web", 4), peer.register("web", 5))
    assert (await peer.find("web"), await peer.find("pay")) == ([5, 9], [8])


async def test_registration_that_is_refused_at_once_is_forgotten(nacos: NacosHarness):
    peer = await nacos.connect()
    await peer.register("web", 1)
    (client,) = nacos.server.listener(NacosListener).server.clients.open
    assert isinstance(client, ConnectedClient)

    nacos.server.node.writes.shut_out = ("Register",)
    await peer.register("web", 1, 503)

    writes = client._instances.writes
    assert (writes.offers, writes.offered_names, writes.offered_by) == (0, {}, {})


async def test_empty_batch_removes_the_silent_hosts_of_its_client(nacos: NacosHarness):
    await (await nacos.connect()).register("web", 1)
    await (await nacos.connect()).register("web", 2, ip="127.1.0.2")
    sessions = nacos.server.node.catalog.sessions
    await nacos.server.registry.write([Suspect(each.id, each.attachment) for each in sessions])
    await (await nacos.connect()).register("web", 3)

    await (await nacos.connect()).request("BatchInstanceRequest", serviceName="web", instances=[])

    assert sorted(each.instance.port for each in nacos.records("web")) == [2, 3]


async def test_closed_connection_removes_instances_in_one_push(nacos: NacosHarness):
    provider, consumer = await nacos.connect(), await nacos.connect()
    await provider.register_batch("web", range(1, 30))
    await consumer.subscribe("web")

    provider.transport.abort()

    while len(left := ports(await consumer.pushed())) == 29:  # They are briefly suspect.
        pass
    assert left == []


async def test_instances_are_trusted_15_s_after_the_node_disconnects(nacos: NacosHarness):
    peer, node = await nacos.connect(), nacos.server.node
    await peer.register("web", 1)
    before = nacos.records("web")
    node.clients.move_all()
    await peer.closed.wait()

    nacos.ahead_s += 13
    node.tick()
    await nacos.server.register("other", "after-any-expiry")
    assert nacos.records("web") == before
    nacos.ahead_s += 2
    node.tick()
    await nacos.server.register("other", "after-the-expiry")
    assert [each.suspect for each in nacos.records("web")] == [True]


@pytest.mark.virtual_time
async def test_reconnecting_client_keeps_incarnation_and_drain(nacos: NacosHarness):
    old, new = await nacos.connect(), await nacos.connect()
    await old.register("web", 1)
    (before,) = nacos.records("web")
    await nacos.server.registry.drain("web", before.instance.id, 0)

    await new.register("web", 1)
    old.transport.abort()
    await wait_until(
        lambda: len(nacos.server.registry.unfiltered.catalog.sessions) == 1,
        "the old session has ended",
    )

    (after,) = nacos.records("web")
    assert (after.instance, after.health) == (before.instance, "draining")


async def test_client_can_disable_and_enable_its_instance(nacos: NacosHarness):
    peer = await nacos.connect()
    for enabled in (False, True, False, True):
        await peer.register("web", 1, enabled=enabled, metadata={"IPv6": None})
        assert await peer.find("web") == [1] * enabled


async def test_persistent_instance_outlives_client_and_is_probed(nacos: NacosHarness):
    peer = await nacos.connect()
    await peer.register("db", nacos.server.registry.port_of("http"), ephemeral=False)
    await peer.register("db", 9, ephemeral=False)
    await peer.register("db", 10)
    peer.transport.abort()

    await wait_until(
        lambda: [each.health for each in nacos.records("db")] == ["passing", "critical"],
        "both ports are probed",
    )


@pytest.mark.virtual_time
async def test_push_repeats_and_drain_waits_until_acknowledged(nacos: NacosHarness):
    await nacos.server.register("web", "a")
    peer = await nacos.connect()
    await peer.subscribe("web")
    drain = asyncio.create_task(nacos.server.registry.drain("web", "a", 50_000))

    await peer.pushed(acknowledges=False)
    nacos.ahead_s += 3
    again = await peer.pushed(acknowledges=False)
    assert not drain.done()
    peer.acknowledge(again)

    assert ports(again) == []
    assert (await drain).unseen == 0


@pytest.mark.virtual_time
async def test_subscriber_that_is_dropped_as_idle_has_not_seen_a_drain(nacos: NacosHarness):
    await nacos.server.register("web", "a")
    peer = await nacos.connect()
    await peer.subscribe("web")
    drain = asyncio.create_task(nacos.server.registry.drain("web", "a", 1_500))

    await peer.pushed(acknowledges=False)
    nacos.ahead_s += 60

    assert (await drain).unseen == 1


@pytest.mark.parametrize(("end", "unseen"), [("close", 0), ("reset", 1)])
@pytest.mark.virtual_time
async def test_drain_waits_for_a_subscriber_after_a_reset_but_not_a_close(
    nacos: NacosHarness, end: str, unseen: int
):
    await nacos.server.register("web", "a")
    peer = await nacos.connect()
    await peer.subscribe("web")
    drain = asyncio.create_task(nacos.server.registry.drain("web", "a", 1_500))

    await peer.pushed(acknowledges=False)
    if end == "reset":
        reset_on_close(peer.transport.get_extra_info("socket"))
        peer.transport.abort()
    else:
        peer.transport.write_eof()

    assert (await drain).unseen == unseen


async def test_each_push_has_a_later_timestamp(
    nacos: NacosHarness, monkeypatch: pytest.MonkeyPatch
):
    """The Go client drops a list that has the same timestamp as the previous one."""
    frozen = SimpleNamespace(time_ns=lambda: 1_000_000_000)
    monkeypatch.setattr("waypost._server.registry.node.time", frozen)
    peer = await nacos.connect()
    pushes = [await peer.subscribe("web")]
    for port in (1, 2):
        await peer.register("web", port)
        pushes.append(await peer.pushed())

    assert [push["serviceInfo"]["lastRefTime"] for push in pushes] == [1_000, 1_001, 1_002]


@pytest.mark.needs("consul")
async def test_config_cas_has_one_winner_and_notifies_listeners(nacos: NacosHarness):
    peer, config = await nacos.connect(), {"dataId": "Hello", "group": "mapping", "tenant": ""}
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
    assert (await nacos.server.request("/v1/kv/nacos/public/mapping/Hello?raw")).text == "a,b"
    assert (await peer.request("ConfigBatchListenRequest", **listen))["changedConfigs"] == [config]
    await peer.request("ConfigRemoveRequest", **config)
    await peer.request("ConfigQueryRequest", 300, **config)


@pytest.mark.slow
async def test_response_cache_is_bounded_and_loses_no_push(nacos: NacosHarness):
    await nacos.server.register("orders", "a", meta={f"k{n}": "v" * 500 for n in range(60)})
    first, greedy = await nacos.connect(), await nacos.connect()
    await first.subscribe("orders")
    with (
        patch("waypost._compat.nacos.host_list.CACHE_BYTES_MAX", 300_000),
        patch("waypost._server.registry.reads.encodings.BYTES_MAX", 300_000),
    ):
        tracemalloc.start()
        try:
            for name in map("".join, itertools.product("oO", "rR", "dD", "eE", "rR", "sS")):
                await greedy.subscribe(name)
                assert await greedy.find(name, cluster=f"DEFAULT,{name}") == [8000]
            assert tracemalloc.get_traced_memory()[0] < 2_000_000  # The responses total 6 MB.
        finally:
            tracemalloc.stop()

    await nacos.server.registry.deregister("orders", "a")
    assert ports(await first.pushed()) == []
