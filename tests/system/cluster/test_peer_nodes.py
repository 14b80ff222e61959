"""Tests for the cooperation of the members of a cluster."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from tests.support.clusters import Cluster
from tests.support.waiting import wait_until
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._base.protocol.native.wire import Resolve
from waypost._server.app import Server
from waypost._server.cluster import peer_nodes
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.views.unfiltered import LocalView
from waypost.errors import Invalid, TooStale, Unavailable
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time


LEASE_MS = 3_000
RENEWAL_INTERVAL_S = 0.1


@pytest.fixture
def engine() -> str:
    return "raft"


@pytest.fixture
async def cluster(tmp_path: Path, engine: str) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, engine=engine) as cluster:
        await cluster.start()
        yield cluster


async def leader_and_follower(cluster: Cluster) -> tuple[Server, Server]:
    leader = await cluster.leader()
    return cluster.up[leader], next(cluster.up[name] for name in cluster.up if name != leader)


async def renew_beyond_the_lease(server: Server, instance_id: str) -> None:
    for _ in range(int(1.5 * LEASE_MS / 1000 / RENEWAL_INTERVAL_S)):
        await server.registry.renew("orders", instance_id)
        await asyncio.sleep(RENEWAL_INTERVAL_S)


def has(node: Server, instance: str) -> bool:
    instances = node.node.catalog.service("orders")
    return instances is not None and instance in instances


async def register(node: Server, name: str, ttl_ms: int = 0) -> int:
    instance = Instance("orders", name, "127.1.0.1", 8000)
    return (await node.registry.register(instance, ttl_ms=ttl_ms)).revision


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_write_at_a_follower_is_visible_to_later_reads(cluster: Cluster) -> None:
    _, follower = await leader_and_follower(cluster)
    for n in range(20):
        await register(follower, f"o-{n}")
        assert has(follower, f"o-{n}")
    for node in cluster.up.values():
        result = await node.registry.unfiltered.resolve(
            Resolve("orders", consistency="linearizable")
        )
        assert len(result.records) == 20
        assert result.source == node.registry.unfiltered.source


async def test_isolated_follower_rejects_reads_over_max_stale(
    cluster: Cluster,
) -> None:
    leader, follower = await leader_and_follower(cluster)
    await register(leader, "o-1")
    await wait_until(lambda: has(follower, "o-1"), "the instance is replicated")
    await wait_until(lambda: follower.node.age_ms < 500, "the follower is fresh")
    follower.registry.unfiltered.require_fresh(1_000, 0)
    await cluster.kill(*(name for name in cluster.up if name != follower.node.name))

    await wait_until(lambda: follower.node.age_ms > 500, "the follower is stale")
    with pytest.raises(TooStale, match="at most 100 ms"):
        follower.registry.unfiltered.require_fresh(100, 0)


async def test_only_the_leases_of_a_lost_node_expire(
    cluster: Cluster,
) -> None:
    leader, follower = await leader_and_follower(cluster)
    await register(follower, "lost", ttl_ms=LEASE_MS)
    await register(leader, "kept", ttl_ms=3_600_000)
    await wait_until(lambda: has(leader, "lost"), "the instance is replicated")
    revision = leader.node.revision

    await cluster.kill(follower.node.name)
    await wait_until(lambda: not has(leader, "lost"), "the lost node's lease has expired")

    assert has(leader, "kept")
    changes = leader.node.catalog.since("orders", revision)
    assert changes is not None
    assert "lease expired" in changes[-1].record.why


async def test_renewal_at_another_node_reaches_the_lease_owner(cluster: Cluster) -> None:
    leader, follower = await leader_and_follower(cluster)
    await register(follower, "o-1", ttl_ms=LEASE_MS)
    await wait_until(lambda: has(leader, "o-1"), "the instance is replicated")
    revision = leader.node.revision
    await renew_beyond_the_lease(leader, "o-1")

    assert has(leader, "o-1")
    assert leader.node.revision == revision  # Renewals are not written to the log.
    await wait_until(lambda: not has(leader, "o-1"), "the lease has expired")


async def test_renewal_takes_over_the_lease_of_a_lost_node(cluster: Cluster) -> None:
    leader, follower = await leader_and_follower(cluster)
    await register(follower, "o-1", ttl_ms=LEASE_MS)
    await wait_until(lambda: has(leader, "o-1"), "the instance is replicated")

    await cluster.kill(follower.node.name)
    await renew_beyond_the_lease(leader, "o-1")

    assert has(leader, "o-1")
    (session,) = leader.node.catalog.sessions
    assert session.node == leader.node.name


async def test_removing_an_unknown_member_is_rejected(cluster: Cluster) -> None:
    _, follower = await leader_and_follower(cluster)
    with pytest.raises(Invalid, match=r"'z' is not a member\. The members are 'a', 'b', 'c'"):
        await follower.registry.admin.cluster(ClusterRequest("remove", "z"))


async def test_status_responds_during_a_membership_change(cluster: Cluster) -> None:
    leader = cluster.up[await cluster.leader()]
    links = leader.node.peers
    assert isinstance(links, peer_nodes.Cluster)

    async with links.membership._one_at_a_time:
        state = await leader.registry.admin.cluster(ClusterRequest("status"))

    assert [member.name for member in state.members] == ["a", "b", "c"]


async def test_only_the_responding_node_has_a_last_contact_of_zero(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = cluster.up[await cluster.leader()]
    links = leader.node.peers
    assert isinstance(links, peer_nodes.Cluster)
    monkeypatch.setattr(links.peers, "last_contact_ns", lambda _: leader.node.clock())

    state = await leader.registry.admin.cluster(ClusterRequest("status"))

    assert [m.name for m in state.members if m.last_contact_ms == 0] == [state.node]


async def test_transfer_elects_the_named_member(cluster: Cluster) -> None:
    _, follower = await leader_and_follower(cluster)
    name = follower.node.name
    state = await follower.registry.admin.cluster(ClusterRequest("transfer", name))
    await wait_until(
        lambda: follower.registry.status().role == "leader", "the follower is the leader"
    )
    assert state.leader == name
    assert follower.registry.status().leader == name


async def test_transfer_to_a_stopped_member_fails(cluster: Cluster) -> None:
    leader, gone = await leader_and_follower(cluster)
    name = gone.node.name
    await cluster.kill(name)
    with pytest.raises(Unavailable, match=f"not transferred to {name}"):
        await leader.registry.admin.cluster(ClusterRequest("transfer", name))
    await register(leader, "after")


def test_data_of_unknown_age_is_too_stale() -> None:
    view = cast("LocalView", SimpleNamespace(age_ms=AGE_UNKNOWN_MS))
    with pytest.raises(TooStale, match="its data may be arbitrarily old"):
        LocalView.require_fresh(view, 100, 0)
