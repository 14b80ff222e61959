"""Tests for in-process clusters that use real disks and loopback connections."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from tests.support.ports import free_ports
from waypost._consensus.core.settings import Settings
from waypost._protocol.wire import ClusterRequest, Resolve
from waypost._server.app import Server
from waypost._server.cluster.peer_nodes import Cluster
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.no_peers import NoPeers
from waypost._server.registry.views.unfiltered import LocalView
from waypost.errors import Invalid, TooStale, Unavailable
from waypost.model import Instance

LONG_TIMEOUTS = Settings(election=1_000_000_000, heartbeat=100_000_000)
"""A busy machine causes no election, but a node that disconnects is still replaced quickly."""


class World:
    """Three nodes, of which some may run health checks."""

    def __init__(self, directory: Path, engine: str = "raft", probing: str = "abc") -> None:
        ports = free_ports(3)
        line = {name: f"127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True)}
        self.nodes = {
            name: Server(
                ServerConfig(
                    node=NodeConfig(
                        name=name,
                        data_dir=str(directory / name),
                        address=line[name],
                        initial_cluster=line,
                        engine=engine,
                        settings=LONG_TIMEOUTS,
                    ),
                    native_port=port,
                    http_port=None,
                    check_allow=None if name in probing else (),
                )
            )
            for name, port in zip("abc", ports, strict=True)
        }

    async def start(self) -> None:
        await asyncio.gather(*(node.start() for node in self.nodes.values()))
        await self.leader()

    async def stop(self) -> None:
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))

    async def crash(self, node: Server) -> None:
        """Stop a node without a farewell."""
        del self.nodes[node.node.name]
        others, node.node.peers = node.node.peers, NoPeers()
        await others.close()
        await node.stop()

    async def leader(self) -> Server:
        async with asyncio.timeout(10):
            while True:
                for node in self.nodes.values():
                    if node.registry.status().role == "leader":
                        return node
                await asyncio.sleep(0.01)

    async def follower(self) -> Server:
        leader = await self.leader()
        return next(node for node in self.nodes.values() if node is not leader)

    async def until(self, what: Callable[[], bool], within_s: float = 10) -> None:
        async with asyncio.timeout(within_s):
            while not what():
                await asyncio.sleep(0.01)


@asynccontextmanager
async def scenario(
    directory: Path, engine: str = "raft", probing: str = "abc"
) -> AsyncIterator[World]:
    world = World(directory, engine, probing)
    await world.start()
    try:
        yield world
    finally:
        await world.stop()


def has(node: Server, instance: str) -> bool:
    found = node.node.catalog.service("orders")
    return found is not None and instance in found


async def register(node: Server, name: str, ttl_ms: int = 0) -> int:
    instance = Instance("orders", name, "127.1.0.1", 8000)
    return (await node.registry.register(instance, ttl_ms=ttl_ms)).revision


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_write_at_a_follower_is_visible_to_later_reads(tmp_path: Path, engine: str) -> None:
    async with scenario(tmp_path, engine) as world:
        follower = await world.follower()
        for n in range(20):
            await register(follower, f"o-{n}")
            assert has(follower, f"o-{n}")
        for node in world.nodes.values():
            result = await node.registry.unfiltered.resolve(
                Resolve("orders", consistency="linearizable")
            )
            assert len(result.records) == 20
            assert result.source == node.registry.unfiltered.source


async def test_isolated_follower_rejects_reads_over_max_stale(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        leader, follower = await world.leader(), await world.follower()
        await register(leader, "o-1")
        await world.until(lambda: has(follower, "o-1"))
        await world.until(lambda: follower.node.age_ms < 1_000)
        follower.registry.unfiltered.require_fresh(1_000, 0)
        others = [node for node in world.nodes.values() if node is not follower]
        for node in others:
            await world.crash(node)

        await world.until(lambda: follower.node.age_ms > 500)
        with pytest.raises(TooStale, match="at most 100 ms"):
            follower.registry.unfiltered.require_fresh(100, 0)


async def test_only_the_leases_of_a_lost_node_expire(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        leader, follower = await world.leader(), await world.follower()
        await register(follower, "lost", ttl_ms=1_000)
        await register(leader, "kept", ttl_ms=1_000)
        await world.until(lambda: has(leader, "lost"))
        revision = leader.node.revision

        await world.crash(follower)
        async with asyncio.timeout(10):
            while has(leader, "lost"):
                await leader.registry.renew("orders", "kept")
                await asyncio.sleep(0.1)

        assert has(leader, "kept")
        changes = leader.node.catalog.since("orders", revision)
        assert changes is not None
        assert "was unreachable" in changes[-1].record.why


async def test_renewal_at_another_node_reaches_the_lease_owner(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        leader, follower = await world.leader(), await world.follower()
        await register(follower, "o-1", ttl_ms=1_000)
        await world.until(lambda: has(leader, "o-1"))
        revision = leader.node.revision
        for _ in range(15):
            await leader.registry.renew("orders", "o-1")
            await asyncio.sleep(0.1)

        assert has(leader, "o-1")
        assert leader.node.revision == revision  # Renewals are not written to the log.
        await world.until(lambda: not has(leader, "o-1"))


async def test_renewal_takes_over_the_lease_of_a_lost_node(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        leader, follower = await world.leader(), await world.follower()
        await register(follower, "o-1", ttl_ms=2_000)
        await world.until(lambda: has(leader, "o-1"))

        await world.crash(follower)
        for _ in range(30):
            await leader.registry.renew("orders", "o-1")
            await asyncio.sleep(0.1)

        assert has(leader, "o-1")
        (session,) = leader.node.catalog.sessions
        assert session.node == leader.node.name


async def test_removing_an_unknown_member_is_rejected(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        follower = await world.follower()
        with pytest.raises(Invalid, match=r"'z' is not a member\. The members are 'a', 'b', 'c'"):
            await follower.registry.cluster(ClusterRequest("remove", "z"))


async def test_status_responds_during_a_membership_change(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        leader = await world.leader()
        others = leader.node.peers
        assert isinstance(others, Cluster)

        async with others.membership._one_at_a_time, asyncio.timeout(1):
            state = await leader.registry.cluster(ClusterRequest("status"))

        assert [member.name for member in state.members] == ["a", "b", "c"]


async def test_only_the_responding_node_has_a_last_contact_of_zero(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scenario(tmp_path) as world:
        leader = await world.leader()
        cluster = leader.node.peers
        assert isinstance(cluster, Cluster)
        monkeypatch.setattr(cluster.peers, "last_contact_ns", lambda _: cluster._clock())

        state = await leader.registry.cluster(ClusterRequest("status"))

        assert [m.name for m in state.members if m.last_contact_ms == 0] == [state.node]


async def test_transfer_elects_the_named_member(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        follower = await world.follower()
        name = follower.node.name
        state = await follower.registry.cluster(ClusterRequest("transfer", name))
        await world.until(lambda: follower.registry.status().role == "leader")
        assert state.leader == name
        assert follower.registry.status().leader == name


async def test_transfer_to_a_stopped_member_fails(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        leader, gone = await world.leader(), await world.follower()
        name = gone.node.name
        await world.crash(gone)
        with pytest.raises(Unavailable, match=f"not transferred to {name}"):
            await leader.registry.cluster(ClusterRequest("transfer", name))
        await register(leader, "after")


def test_data_of_unknown_age_is_too_stale() -> None:
    view = cast("LocalView", SimpleNamespace(age_ms=AGE_UNKNOWN_MS))
    with pytest.raises(TooStale, match="its data may be arbitrarily old"):
        LocalView.require_fresh(view, 100, 0)
