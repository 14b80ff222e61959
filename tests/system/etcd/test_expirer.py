"""Tests for node liveness, and for the single node that expires the sessions of lost nodes."""

import asyncio

import pytest

from tests.support.etcd import abandon_lease
from tests.support.waiting import wait_until
from tests.system.etcd.nodes import EtcdNode, diskless
from waypost._base.protocol.native.commands import Attach, Outcome, Register
from waypost._server.engine.etcd.layout import LiveNode
from waypost._server.engine.etcd.node_leases import NodeLeases
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.model import Instance

TTL_MS = 3_000


async def open_session(server: EtcdNode, session: str, ttl_ms: int) -> Outcome:
    (outcome,) = (
        await server.registry.write([Attach(session, server.node.name, ttl_ms, 0)])
    ).outcomes
    return outcome


async def attach(server: EtcdNode, session: str, n: int) -> None:
    """Open a session at a node, and register an instance in it."""
    attachment = await open_session(server, session, TTL_MS)
    assert isinstance(attachment, int)
    server.node.track_session(session, attachment, TTL_MS, 0, None)
    instance = Instance("orders", f"o-{n}", "127.1.0.1", 8000 + n)
    await server.registry.write([Register(instance, session)])


async def crash(server: EtcdNode) -> int:
    """Kill a node, and return the id of the etcd lease that it leaves behind."""
    leases = server.epoch.node_leases
    await wait_until(lambda: leases.tasks)
    lease = leases._lease
    abandon_lease(server.node)
    await server.kill()
    return lease


async def lose(server: EtcdNode, survivor: EtcdNode) -> None:
    """Kill a node, and end its etcd lease without waiting for the expiry."""
    name = server.node.name
    await wait_until(lambda: name in survivor.members)
    await survivor.epoch.client.revoke(await crash(server))
    await wait_until(lambda: name not in survivor.members)


async def test_sessions_of_a_lost_node_are_suspect_after_a_full_lease(
    settings: EtcdSettings,
) -> None:
    async with diskless(settings, "a") as a, diskless(settings, "b") as b:
        a.node.ticker.stop()  # On a busy machine, the node could expire the session itself.
        await attach(a, "of-a", 1)
        await lose(a, b)
        await wait_until(lambda: b.node.catalog.services.suspects)

        assert b.node.clock() - b.epoch.node_leases.lost_ns["a"] >= TTL_MS * 1_000_000
        assert not b.fatal_errors


async def test_drain_names_a_node_that_lost_its_lease(settings: EtcdSettings) -> None:
    async with diskless(settings, "a") as a, diskless(settings, "lost") as lost:
        async with diskless(settings, "stopped"):
            await wait_until(lambda: a.members == ("a", "lost", "stopped"))
        await lose(lost, a)
        await wait_until(lambda: a.members == ("a",) and not a.node.peers.builds())

        drained = await a.node.peers.all_seen("orders", 0, TTL_MS)

    assert drained.unreached == ("lost",)


async def test_node_that_stops_before_etcd_confirms_its_arrival_is_not_missing(
    settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    announce = NodeLeases._announce

    async def announce_without_a_response(leases: NodeLeases, own: LiveNode) -> None:
        await announce(leases, own)
        if not own.is_stopping:
            await asyncio.Event().wait()

    async with diskless(settings, "a") as a:
        await wait_until(lambda: a.epoch.is_expirer)
        monkeypatch.setattr(NodeLeases, "_announce", announce_without_a_response)
        async with diskless(settings, "b"):
            await wait_until(lambda: a.members == ("a", "b"))
        await wait_until(lambda: a.members == ("a",))

        assert not a.epoch.missing


async def test_session_that_moved_in_time_does_not_expire(
    settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with diskless(settings, "a") as a, diskless(settings, "b") as b:
        a.node.ticker.stop()
        await attach(a, "moves", 1)
        await attach(a, "stays", 2)
        await b.state()
        with monkeypatch.context() as patch:  # However slow the move is, it is in time.
            patch.setattr(b.epoch.expirer, "_expire_lost", lambda _: None)
            await lose(a, b)
            await open_session(b, "moves", 600_000)
        await wait_until(lambda: set(b.local()) == {"o-1"})

        await wait_until(lambda: b.node.catalog.sessions.find("stays") is None)
        assert b.node.catalog.sessions.find("moves") is not None


async def test_another_node_becomes_the_expirer_after_a_crash(
    settings: EtcdSettings,
) -> None:
    async with diskless(settings, "b") as b:
        _, first = await wait_until(lambda: b.epoch.node_leases.guard)
        async with diskless(settings, "a") as a:
            await wait_until(lambda: a.members == ("a", "b"))
            assert a.epoch.node_leases.guard is None
            await crash(b)
            _, second = await wait_until(lambda: a.epoch.node_leases.guard)

    assert second > first


async def test_stopping_node_revokes_its_lease(settings: EtcdSettings) -> None:
    async with diskless(settings, "b") as b:
        async with diskless(settings, "a"):
            await wait_until(lambda: b.members == ("a", "b"))
        living = await b.epoch.client.range(rpc.range_request(b.epoch.keys.living("a")))

        assert not living.kvs
        await wait_until(lambda: b.members == ("b",))
