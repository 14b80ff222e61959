"""After a restore, instances are unconfirmed until their providers return."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

import waypost
from tests.support.dig import hosts
from tests.support.nodes import LocalServer, running_server
from tests.support.routing import canary_rule, write_rule
from tests.support.sites import SiteNetwork, ids, picks, split, watched
from tests.support.tcp import tcp_server
from tests.support.waiting import wait_until
from tests.unit.server.registry.restores import DNS, lease, mark, records, unconfirmed
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import Attach, Expire, Register
from waypost._client.consumer import live_view
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.cluster import site_links, site_updates
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost.errors import Unavailable
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server(dns_port=0) as server:
        yield server


@pytest.fixture
async def network(tmp_path: Path) -> AsyncIterator[SiteNetwork]:
    async with SiteNetwork(tmp_path) as network:
        yield network


async def restored(network: SiteNetwork, backup: bytes) -> LocalServer:
    (network.folder / "backup").write_bytes(backup)
    restore(network.folder / "backup", network.folder / "data", name="local")
    config = NodeConfig(data_dir=str(network.folder / "data"))
    return await network.enter_async_context(running_server(config))


async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    pass


async def test_each_kind_of_provider_confirms_its_instance(server: LocalServer) -> None:
    registry, checks = server.registry, server.features.checks
    await lease(server, 1)
    connected = Register(Instance("orders", "2", "127.0.0.2", 80), "s", "warning", "slow")
    await registry.write([Attach("s", server.node.name, 60_000, 0), connected])
    await server.register("orders", "3", host="127.0.0.3")
    await checks.put("orders", "3", Check("c", ttl_ms=60_000), status="passing")
    await server.register("orders", "permanent", host="127.0.0.4")

    await mark(server)
    assert unconfirmed(server) == ["1", "2", "3"]
    assert digest(load(dump(server.node.catalog))) == digest(server.node.catalog)

    await registry.renew("orders", "1")
    await checks.report("orders", "3", "c", "passing")
    await registry.write([Attach("s", server.node.name, 60_000, 0)])
    await registry.set_health("orders", "2", "warning", "very slow")
    assert unconfirmed(server) == ["2"]
    await registry.write([connected])
    assert [(each.suspect, each.why) for each in records(server)] == [
        (False, why) for why in ("", "slow", "", "")
    ]


@pytest.mark.needs("consul")
async def test_probe_with_an_unchanged_result_confirms_an_instance(server: LocalServer) -> None:
    async with tcp_server(ignore) as port:
        check = {"TCP": f"127.0.0.1:{port}", "Interval": "1s"}
        body = {"Name": "orders", "Address": "127.0.0.1", "Port": port, "Check": check}
        await server.request("/v1/agent/service/register", method="PUT", json=body)
        await wait_until(lambda: records(server)[0].health == "passing", "the check passes")

        await mark(server)

        assert unconfirmed(server)
        await wait_until(lambda: not records(server)[0].suspect, "the probe confirms the instance")


async def test_unconfirmed_instances_leave_beside_a_heard_one(server: LocalServer) -> None:
    await asyncio.gather(*(lease(server, number, ttl_ms=1_000) for number in range(1, 5)))

    await mark(server)
    await lease(server, 5)

    await wait_until(lambda: len(records(server)) == 1, "the leases expire")


@pytest.mark.open_registry("It depends on the exact entries of the log.")
async def test_node_accepts_no_write_before_the_mark(server: LocalServer) -> None:
    server.node.restore.begin("restored")

    assert not server.node.is_ready()[0]
    with pytest.raises(Unavailable, match="restored"):
        await lease(server, 1)


async def test_expired_unconfirmed_instance_stays_behind_other_versions(
    server: LocalServer, network: SiteNetwork
) -> None:
    async with tcp_server(ignore) as port:
        old = Instance("orders", "1", "127.0.0.1", port, version="old")
        await server.registry.register(old, ttl_ms=60_000)
        await split(server, old=100)
        await mark(server)
        await lease(server, 2, "new")
        service = await watched(await network.client(server), "orders")
        (session,) = (each for each in server.node.catalog.sessions if each.id.endswith("1"))

        await server.registry.write([Expire(session.id, session.attachment)])

        async def is_removed() -> bool:
            assert set(picks(service, 5)) == {"2"}
            return ids(service.records) == ["2"]

        await wait_until(is_removed, "the consumer has seen the expiry")
        assert await is_removed()


@pytest.mark.grants("admin")
async def test_consumers_and_sites_keep_the_instances_that_they_knew(
    server: LocalServer,
    network: SiteNetwork,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(live_view, "HOLD_S", 0.001)
    monkeypatch.setattr(site_updates, "HOLD_S", 0.0)
    await lease(server, 1)
    await lease(server, 2)
    backup = (await server.request("/api/v1/snapshot")).content
    await server.registry.deregister("orders", "1")
    await lease(server, 3)
    relay = await network.relay(server)
    near = await network.site("near", far=relay.address)
    watcher, resolver = await network.client(relay.address), await network.client(relay.address)
    service = await watched(watcher, "orders")
    await resolver.resolve("orders")

    after = await restored(network, backup)
    relay.switch(after.native_address)

    copy = near.registry.unfiltered.at_site("far").catalog
    await wait_until(lambda: len(service.records) == len(copy.rows("orders")) == 3, "the snapshots")
    await after.register("other", "one")
    await wait_until(lambda: copy.service("other"), "the link has applied a later change")
    await wait_until(lambda: resolver._channel.cluster == after.node.cluster, "the reconnect")
    assert unconfirmed(after) == ["1", "2"]
    assert set(picks(service)) == {"2", "3"}
    assert ids((await resolver.resolve("orders")).records) == ["2", "3"]
    assert await hosts(near, DNS) == "23"

    await after.registry.renew("orders", "2")
    await after.registry.deregister("orders", "1")
    await wait_until(
        lambda: ids(service.records) == ids(copy.records("orders")) == ["2"], "the holds end"
    )


@pytest.mark.grants("admin")
async def test_link_does_not_bring_back_an_instance_that_left_while_it_was_down(
    server: LocalServer, network: SiteNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(site_updates, "HOLD_S", 0.0)
    monkeypatch.setattr(site_links, "POLL_INTERVAL_S", 0.02)
    await lease(server, 1)
    relay = await network.relay(server)
    sites = (await network.site("near", far=relay.address)).registry._sites
    assert sites is not None
    site = sites.other("far")
    after = await restored(network, (await server.request("/api/v1/snapshot")).content)
    relay.switch(after.native_address)
    await wait_until(lambda: site.cluster == after.node.cluster, "the restored site is copied")

    relay.cut()
    await after.registry.deregister("orders", "1")
    relay.switch(after.native_address)

    await wait_until(lambda: site.revision == after.node.revision, "the link is back")
    back_s = site.current_at_s
    await wait_until(lambda: site.current_at_s > back_s + 0.1, "the link has polled again")
    assert site.catalog.service("orders") is None


@pytest.mark.grants("admin")
async def test_new_consumers_prefer_their_disk_cache_to_the_backup(
    server: LocalServer, network: SiteNetwork
) -> None:
    await lease(server, 1)
    backup = (await server.request("/api/v1/snapshot")).content
    await server.registry.deregister("orders", "1")
    await lease(server, 2)
    relay = await network.relay(server)
    connect = partial(waypost.connect, relay.address, cache_dir=network.folder / "cache")
    async with connect() as client:
        await watched(client, "orders")

    relay.switch((await restored(network, backup)).native_address)

    for _ in range(2):  # The first process must not replace the cache.
        async with connect() as client:
            assert ids((await client.resolve("orders")).records) == ["2"]
            service = await watched(client, "orders")
            assert (ids(service.records), set(picks(service))) == (["1", "2"], {"2"})


async def test_recovery_pauses_rollouts_and_marks_instances_once(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path / "data"))
    async with running_server(config) as server:
        await lease(server, 1)
        await write_rule(server, "orders", canary_rule("new"))
    force(plan([tmp_path / "data"]))

    async with running_server(config) as server:
        rule = server.node.catalog.routing("orders")
        assert rule is not None
        assert rule.rollout is not None
        assert (rule.rollout.state, rule.rollout.limit) == ("paused", 5)
        assert "restored" in rule.rollout.why
        assert unconfirmed(server) == ["1"]
        await server.registry.renew("orders", "1")
    async with running_server(config) as server:
        assert not unconfirmed(server)
