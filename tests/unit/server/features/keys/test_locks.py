"""A node's responses to the requests of native locks."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.locks import Contender
from tests.support.nodes import LocalServer, connect_peer, running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import PutKey
from waypost._base.protocol.native.locks import LockAction
from waypost._base.protocol.versions import V3
from waypost._server.catalog.keys import lock_sessions
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.registry.writes.full_disk import Reserve
from waypost.errors import Denied, Invalid, ReadOnly, Rejected

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]
may_lock = pytest.mark.grants("keys")


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(NodeConfig(data_dir=str(tmp_path)), http_port=None) as server:
        yield server


@may_lock
@pytest.mark.parametrize("action", ["acquire", "renew", "release"])
async def test_old_cluster_version_refuses_a_lock(server: LocalServer, action: LockAction) -> None:
    server.node.catalog.version = V3
    revision = server.node.revision

    with pytest.raises(Rejected, match="waypost cluster upgrade"):
        await Contender().send(server, action)

    assert server.node.revision == revision


@pytest.mark.grants("keys_read")
async def test_lock_needs_the_grant_to_write_its_key(server: LocalServer) -> None:
    revision = server.node.revision

    with pytest.raises(Denied, match="shop/report"):
        await Contender().send(server, "acquire")

    assert server.node.revision == revision


@may_lock
async def test_invalid_request_changes_nothing(server: LocalServer) -> None:
    revision = server.node.revision

    for contender in Contender("/"), Contender("/" + "x" * 100_000), Contender(ttl_s=1):
        with pytest.raises(Invalid):
            await contender.send(server, "acquire")

    assert server.node.revision == revision


@may_lock
async def test_refused_waiter_leaves_no_lease(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_sessions, "LOCK_SESSIONS_MAX", 0)

    with pytest.raises(Invalid, match="lock sessions"):
        await Contender().send(server, "acquire")

    assert len(server.node.catalog.sessions) == 0


@may_lock
async def test_closed_connection_ends_a_wait_but_not_a_lock(server: LocalServer) -> None:
    holder = Contender()
    table = server.node.catalog.lock_sessions
    peer = await connect_peer(server)
    await peer.receive(wire.PIECE, peer.request(wire.LOCK, holder.request("acquire")))
    peer.request(wire.LOCK, Contender().request("acquire", wait_s=5))
    await wait_until(lambda: len(table) == 2)

    peer.abort()

    await wait_until(lambda: len(table) == 1, timeout_s=1)
    assert await holder.send(server, "renew")


@may_lock
async def test_full_disk_keeps_and_passes_on_locks_but_refuses_new_waiters(
    server: LocalServer,
) -> None:
    holder, waiter = Contender(), Contender()
    token = await holder.send(server, "acquire")
    await waiter.send(server, "acquire")
    server.node.writes.reserve = Reserve(lambda _: True)

    with pytest.raises(ReadOnly):
        await Contender().send(server, "acquire")
    await asyncio.sleep(5)
    assert await holder.send(server, "renew") == token
    await holder.send(server, "release")

    assert await waiter.send(server, "acquire") > token


@may_lock
async def test_audit_log_names_the_lock_but_no_value(server: LocalServer) -> None:
    holder = Contender()
    await server.registry.write([PutKey(holder.key, b"hunter2", is_value_only=True)])
    await holder.send(server, "acquire")
    await holder.send(server, "release")

    trail = server.node.audit_trail
    assert trail is not None
    await asyncio.sleep(2)
    text = b"".join(trail.lines(""))

    actions = [action for line in text.splitlines() for action in json.loads(line)["did"]]
    opened, closed = (action for action in actions if "lock-session" in action["what"])
    assert (opened["key"], opened["id"]) == (holder.key, closed["id"])
    assert b"hunter2" not in text
