"""Tests for switching a cluster from local disks to etcd and back, with node failures."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.etcd import EtcdServer, etcd_epoch
from tests.support.locks import Contender
from tests.support.nodes import LocalServer
from tests.support.ports import free_port, free_ports
from tests.support.waiting import wait_until
from tests.system.etcd.nodes import credentials_of, diskless
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._base.protocol.native.commands import Register, encode_part
from waypost._base.protocol.versions import NEWEST
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.engine.etcd.registry_setup import create_registry
from waypost._server.etcd_client import client as etcd_client
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.transport import peer_frames
from waypost.errors import Invalid, Rejected, Unavailable
from waypost.model import Instance


@pytest.fixture
def engine() -> str:
    return "raft"


@pytest.fixture
async def cluster(tmp_path: Path, engine: str, settings: EtcdSettings) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, engine=engine, etcd=credentials_of(settings)) as cluster:
        await cluster.start()
        yield cluster


async def follower_of(cluster: Cluster) -> str:
    leader = await cluster.leader()
    return next(name for name in cluster.up if name != leader)


async def switch(server: LocalServer, engine: str, settings: EtcdSettings) -> None:
    where = {"endpoints": ",".join(settings.endpoints), "prefix": settings.prefix}
    request = ClusterRequest("switch", engine=engine, settings=where if engine == "etcd" else {})

    async def attempt() -> bool:
        with suppress(Unavailable):  # The leader may change on a busy machine.
            return (await server.registry.admin.cluster(request)).engine == engine
        return False

    await wait_until(attempt, f"the engine is {engine}")


def has(server: LocalServer, instance_id: str) -> bool:
    return instance_id in (server.node.catalog.service("orders") or ())


async def register(cluster: Cluster, name: str, instance_id: str) -> int:
    """Register an instance through a node, and return the revision of the write."""
    await cluster.register(name, instance_id)
    return cluster.up[name].registry.unfiltered.record("orders", instance_id).revision


async def assert_all_have(cluster: Cluster, *instance_ids: str) -> None:
    """Check that every running node has these instances, and that all reach one revision."""
    for server in cluster.up.values():
        await server.node.barrier()
        assert all(has(server, each) for each in instance_ids)
    await wait_until(lambda: len({server.node.revision for server in cluster.up.values()}) == 1)


def is_writable_in(server: LocalServer, epoch: int, engine: str) -> bool:
    status = server.registry.status()
    return (status.epoch, status.engine, status.writable) == (epoch, engine, True)


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_revisions_continue_into_etcd_and_back(
    cluster: Cluster, settings: EtcdSettings, etcd: EtcdServer, engine: str
) -> None:
    follower = await follower_of(cluster)
    revisions = [await register(cluster, follower, "before")]
    await switch(cluster.up[follower], "etcd", settings)
    revisions += [await register(cluster, name, f"in-{name}") for name in cluster.up]
    assert {server.registry.status().role for server in cluster.up.values()} == {"member"}
    await assert_all_have(cluster, "before", "in-a", "in-b", "in-c")
    await switch(cluster.up[follower], engine, settings)
    revisions += [await register(cluster, name, f"after-{name}") for name in cluster.up]
    await assert_all_have(cluster, "before", "in-a", "after-a", "after-b", "after-c")

    assert revisions == sorted(set(revisions))
    # The only other entries are two Seals, and one for each epoch and election.
    assert revisions[-1] - revisions[0] < 30

    async def has_only_markers() -> bool:
        arguments = "get", "--prefix", f"{settings.prefix}/", "--keys-only"
        keys = (await asyncio.to_thread(etcd.ctl, *arguments)).split()
        return sorted(key.rsplit(b"/", 1)[1] for key in keys) == [b"current", b"init", b"seal"]

    await wait_until(has_only_markers)


async def test_lock_survives_a_switch_to_etcd_and_back(
    cluster: Cluster, settings: EtcdSettings
) -> None:
    server = cluster.up[await follower_of(cluster)]
    holder = Contender(ttl_s=60)
    await wait_until(lambda: server.node.catalog.version == NEWEST)
    token = await holder.send(server, "acquire")

    for engine in "etcd", "raft":
        await holder.send(server, "renew")
        (before,) = server.node.catalog.sessions
        await switch(server, engine, settings)
        await register(cluster, server.node.name, engine)

        assert await holder.send(server, "renew") == token
        (after,) = server.node.catalog.sessions
        assert after.attachment > before.attachment


async def test_switch_rejects_only_the_prefix_of_another_registry(
    cluster: Cluster, settings: EtcdSettings, etcd: EtcdServer
) -> None:
    a, current = cluster.up["a"], f"{settings.prefix}/current"
    with closing(EtcdClient(settings)) as client:
        await create_registry(client, settings.prefix)
    with pytest.raises(Invalid, match="used by another registry"):
        await switch(a, "etcd", settings)
    for value in ('{"format":1,"cluster":"00","epoch":""}', "another program"):
        await asyncio.to_thread(etcd.ctl, "put", current, value)
        with pytest.raises(Invalid, match="Choose another prefix"):
            await switch(a, "etcd", settings)
    await cluster.register("a", "unchanged")
    assert a.registry.status().epoch == 1

    await asyncio.to_thread(etcd.ctl, "del", current)
    for engine in ("etcd", "raft", "etcd"):
        await switch(a, engine, settings)
    await cluster.register("a", "back")


async def test_diskless_node_is_a_member_until_the_cluster_leaves_etcd(
    cluster: Cluster, settings: EtcdSettings
) -> None:
    a = cluster.up["a"]
    await switch(a, "etcd", settings)
    await cluster.register("a", "before")
    async with diskless(settings, "d") as d:
        servers = [*cluster.up.values(), d]
        await wait_until(
            lambda: all(each.registry.status().builds.keys() == {*"abcd"} for each in servers)
        )
        await wait_until(
            lambda: all(each.registry.status().members == [*"abcd"] for each in servers)
        )
        assert {each.node.cluster for each in servers} == {a.node.cluster}
        assert has(d, "before")
        write = encode_part([Register(Instance("orders", "forwarded", "127.1.0.1", 80))])
        forward = peer_frames.encode(peer_frames.Forward(1, [write], []))
        links, member = d.node.peers.peers, a.node.peers.peers.me.nid
        await wait_until(lambda: links.send(member, peer_frames.FORWARD, forward))
        await d.node.peers.all_seen("orders", d.node.revision, 60_000)  # This is a round trip.
        await cluster.register("a", "later")
        assert not has(a, "forwarded"), "a member accepted a log frame from a diskless node"
        with pytest.raises(Invalid, match="No node named 'd' is following"):
            await cluster.request("add", "d")
        with pytest.raises(Rejected, match="cannot change the members or the engine"):
            await d.registry.admin.cluster(ClusterRequest("switch", engine="raft"))

        await switch(a, "raft", settings)

        await wait_until(lambda: d.fatal_errors)
        assert "switched to a new log" in str(d.fatal_errors[0])
    await wait_until(
        lambda: all(each.node.engine.status.members == (*"abc",) for each in cluster.up.values())
    )
    await cluster.assert_has("b", "before")


@pytest.mark.parametrize("name", ["", "b"])
async def test_leadership_transfer_is_rejected_on_etcd(
    cluster: Cluster, settings: EtcdSettings, name: str
) -> None:
    await switch(cluster.up["a"], "etcd", settings)
    with pytest.raises(Invalid, match="etcd engine has no leader to transfer"):
        await cluster.request("transfer", name)


async def test_restarted_member_continues_on_etcd(cluster: Cluster, settings: EtcdSettings) -> None:
    await switch(cluster.up["a"], "etcd", settings)
    await cluster.register("b", "before")
    await assert_all_have(cluster, "before")
    await cluster.stop("b")
    await cluster.register("c", "meanwhile")
    await cluster.launch("b")
    await wait_until(lambda: is_writable_in(cluster.up["b"], 2, "etcd"))
    await cluster.register("b", "after")
    await assert_all_have(cluster, "before", "meanwhile", "after")


async def test_restarted_cluster_continues_on_etcd(
    cluster: Cluster, settings: EtcdSettings
) -> None:
    await switch(cluster.up["a"], "etcd", settings)
    await cluster.register("b", "before")
    await cluster.stop()
    await cluster.launch()
    await cluster.register("c", "after")
    await assert_all_have(cluster, "before", "after")
    await switch(cluster.up["b"], "raft", settings)
    await assert_all_have(cluster, "before", "after")


async def test_members_store_their_new_addresses(cluster: Cluster, settings: EtcdSettings) -> None:
    await cluster.register("a", "before")
    await switch(cluster.up["a"], "etcd", settings)
    await cluster.stop()

    moved = [f"127.0.0.1:{port}" for port in free_ports(3)]
    cluster.addresses |= zip("abc", moved, strict=True)
    await cluster.launch()

    await cluster.wait_for_status(
        lambda state: [each.address for each in state.members] == moved, "the members have moved"
    )
    await cluster.assert_has("c", "before")


async def test_node_that_stops_while_it_leaves_etcd_ends_its_lease(
    cluster: Cluster, settings: EtcdSettings
) -> None:
    await switch(cluster.up["a"], "etcd", settings)
    logs = cluster.up["a"].node.engine._external_logs
    leases = logs.present.node_leases
    await wait_until(lambda: leases.tasks)

    logs._leave()
    await logs.stop()

    assert all(task.done() for task in leases.tasks)


@pytest.mark.parametrize(("last_engine", "epoch"), [("etcd", 2), ("raft", 3)])
async def test_member_that_missed_a_switch_joins_the_current_epoch(
    cluster: Cluster, settings: EtcdSettings, last_engine: str, epoch: int
) -> None:
    absent = await follower_of(cluster)
    await cluster.stop(absent)
    leader = await cluster.leader()
    await switch(cluster.up[leader], "etcd", settings)
    await cluster.register(leader, "in-etcd")
    await switch(cluster.up[leader], last_engine, settings)
    await cluster.register(leader, "last")

    await cluster.launch(absent)

    await wait_until(lambda: is_writable_in(cluster.up[absent], epoch, last_engine))
    await cluster.register(absent, "own")
    await assert_all_have(cluster, "in-etcd", "last", "own")


async def test_member_that_missed_deleted_entries_loads_the_snapshot(
    cluster: Cluster, settings: EtcdSettings
) -> None:
    await switch(cluster.up["a"], "etcd", settings)
    await cluster.register("a", "before")
    await assert_all_have(cluster, "before")
    await cluster.stop("b")
    for n in range(5):
        await cluster.register("a", f"missed-{n}")
    epoch = etcd_epoch(cluster.up["a"].node)
    await epoch.expirer.snapshot()
    assert epoch.etcd_log.snapshot is not None
    await cluster.register("c", "after-snapshot")

    await cluster.launch("b")

    await wait_until(lambda: is_writable_in(cluster.up["b"], 2, "etcd"))
    await assert_all_have(cluster, "before", "missed-4", "after-snapshot")
    # Raft can continue only if the node's copy of the log matches the other copies.
    await switch(cluster.up["b"], "raft", settings)
    await cluster.register("c", "in-raft")
    await assert_all_have(cluster, "in-raft")


async def test_another_member_creates_the_log_if_the_first_leader_fails(
    cluster: Cluster, settings: EtcdSettings
) -> None:
    await cluster.register("a", "before")
    leader = cluster.up[await cluster.leader()]
    # The leader seals the epoch, but never connects to etcd.
    leader.node.engine._external_logs._engine = None
    change = asyncio.create_task(switch(leader, "etcd", settings))
    others = [server for server in cluster.up.values() if server is not leader]
    await wait_until(lambda: all(each.registry.status().engine == "etcd" for each in others))
    change.cancel()

    await wait_until(lambda: all(is_writable_in(each, 2, "etcd") for each in others))
    await cluster.assert_has(others[0].node.name, "before")


async def test_cluster_recovers_from_its_copies_after_losing_etcd(
    cluster: Cluster, settings: EtcdSettings
) -> None:
    await switch(cluster.up["a"], "etcd", settings)
    await cluster.register("b", "before")
    await assert_all_have(cluster, "before")
    await cluster.stop()

    recovery = plan([cluster.directory / name for name in "abc"])
    assert (recovery.epoch.engine, recovery.epoch.settings) == ("raft", {})
    assert recovery.is_needed
    force(recovery)

    assert [each.name for each in recovery.survivors if each.is_taken] == ["a", "b", "c"]
    await cluster.start()
    await cluster.register("c", "after")
    await assert_all_have(cluster, "before", "after")


async def test_switch_to_an_unreachable_etcd_changes_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_client, "READ_S", 0)
    name = await follower_of(cluster)
    follower = cluster.up[name]
    with pytest.raises(Invalid, match=r"Node [abc] cannot use etcd\. The status check failed"):
        await switch(follower, "etcd", EtcdSettings(endpoints=(f"http://127.0.0.1:{free_port()}",)))
    with pytest.raises(Invalid, match="No etcd endpoint"):
        await switch(follower, "etcd", EtcdSettings(endpoints=()))

    await cluster.register(name, "after")
    assert is_writable_in(follower, 1, "raft")


async def test_member_restarted_while_etcd_is_down_serves_its_last_state(
    cluster: Cluster, settings: EtcdSettings, etcd: EtcdServer
) -> None:
    await switch(cluster.up["a"], "etcd", settings)
    await cluster.register("a", "last")
    await assert_all_have(cluster, "last")
    await cluster.stop("b")
    etcd.pause()
    try:
        await cluster.launch("b")
        assert has(cluster.up["b"], "last")
        assert cluster.up["b"].node.is_cut_off
    finally:
        etcd.resume()
