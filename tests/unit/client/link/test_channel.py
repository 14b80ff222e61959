"""Tests for how the client selects a node and fails over to another one."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise

import pytest

from tests.support.ports import free_port
from tests.support.scripted_node import Peer, ScriptedNode, attaches, registers_all, scripted
from tests.support.waiting import wait_until
from waypost._base.net.backoff import Backoff
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.frames import encode_frame
from waypost._client.link.channel import RETIRE_S, Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.settings.options import ConnectOptions
from waypost.errors import Unavailable

pytestmark = pytest.mark.virtual_time


class RecordingListener:
    """A listener that queues each new connection, and None for each disconnect."""

    def __init__(self) -> None:
        self.received: asyncio.Queue[NodeConnection | None] = asyncio.Queue()
        self.request_frame = b""
        self.task: asyncio.Task[bytes] | None = None

    def connected(self, connection: NodeConnection) -> None:
        self.received.put_nowait(connection)
        if self.request_frame:
            self.task = asyncio.create_task(connection.request(wire.ATTACH, self.request_frame))

    def disconnected(self) -> None:
        self.received.put_nowait(None)


def in_order() -> float:
    """Return a fake random number that keeps the order in a shuffle and maximizes every delay."""
    return 1 - 1e-9


def open_channel(
    listener: RecordingListener, *addresses: Address, timeout_s: float = 0.2
) -> Channel:
    options = ConnectOptions(addresses=addresses, connect_timeout_s=timeout_s)
    channel = Channel(options, random=in_order)
    channel.open(listener)
    return channel


@asynccontextmanager
async def scenario(
    count: int,
    prepare: Callable[[list[ScriptedNode]], None] = lambda _: None,
    *,
    connect_timeout_s: float = 0.2,
) -> AsyncIterator[tuple[Channel, RecordingListener, list[ScriptedNode]]]:
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(scripted()) for _ in range(count)]
        prepare(nodes)
        listener = RecordingListener()
        channel = open_channel(
            listener, *(node.address for node in nodes), timeout_s=connect_timeout_s
        )
        try:
            yield channel, listener, nodes
        finally:
            await channel.close()


async def test_silent_node_is_skipped_after_the_connect_timeout() -> None:
    def first_is_silent(nodes: list[ScriptedNode]) -> None:
        nodes[0].is_silent = True

    async with scenario(2, first_is_silent) as (channel, _, nodes):
        began = time.monotonic()

        connection = await channel.connected()

        assert connection.address == nodes[1].address
        assert time.monotonic() - began == pytest.approx(0.2, abs=0.001)


async def test_failover_from_a_silent_node_precedes_its_deadline() -> None:
    def with_long_deadline(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 20, 60_000

    async with scenario(2, with_long_deadline) as (_, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        task = asyncio.create_task(first.request(wire.STATUS))
        await nodes[0].expect(wire.STATUS)

        nodes[0].is_silent = True
        second = await listener.received.get()

        assert second is not None, "the client must stay connected"
        assert second.address == nodes[1].address
        assert await first.closed == "failed over from an unresponsive node"
        with pytest.raises(Unavailable):
            await task


async def test_silent_node_is_kept_if_no_other_node_responds() -> None:
    def with_long_deadline(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 20, 60_000
        nodes[1].is_silent = True

    async with scenario(2, with_long_deadline, connect_timeout_s=0.05) as (
        channel,
        listener,
        nodes,
    ):
        first = await listener.received.get()
        assert first is not None

        nodes[0].is_silent = True
        await wait_until(
            lambda: len(nodes[1].peers) >= 2, "the client has tried twice to fail over"
        )
        nodes[0].is_silent = False
        await first.fence()

        assert channel.connection is first
        assert listener.received.empty()


async def test_connection_to_a_silent_node_ends_at_its_deadline() -> None:
    def with_short_deadline(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 100, 150

    async with scenario(2, with_short_deadline) as (_, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        assert first.address == nodes[0].address

        nodes[0].is_silent = True

        assert await listener.received.get() is None
        second = await listener.received.get()
        assert second is not None
        assert second.address == nodes[1].address


async def test_going_right_after_welcome_causes_a_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    receive, frames = NodeConnection.data_received, [encode_frame(wire.GOING, 0)]
    monkeypatch.setattr(
        NodeConnection, "data_received", lambda self, data: receive(self, data + b"".join(frames))
    )

    async with scenario(2) as (_, listener, nodes):
        await listener.received.get()
        frames.clear()
        second = await listener.received.get()

        assert second is not None
        assert second.address == nodes[1].address


async def test_failover_from_a_stopping_node_completes_its_requests() -> None:
    async with scenario(2) as (channel, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        task = asyncio.create_task(first.request(wire.STATUS))
        frame_id, _ = await nodes[0].expect(wire.STATUS)

        nodes[0].peer.send(wire.GOING, 0)
        second = await listener.received.get()

        assert second is not None, "the client must stay connected"
        assert second.address == nodes[1].address
        assert channel.connection is second
        assert first.is_open, "the pending request must keep the connection open"
        nodes[0].peer.send(wire.STATE, frame_id, "last response")
        assert wire.decode_text(await task) == "last response"
        assert await first.closed == "switched to another node"


@pytest.mark.parametrize(("lease_ms", "longest_s"), [(0, 0.4), (400, 0.2)])
async def test_searches_back_off_while_no_node_has_a_leader(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    lease_ms: int,
    longest_s: float,
) -> None:
    caplog.set_level(logging.INFO, "waypost.client")
    monkeypatch.setattr("waypost._client.link.node_search.MOVE_WITHIN_S", 0)
    monkeypatch.setattr("waypost._client.link.failover.SEARCH_BACKOFF", Backoff(100, 400))
    times: list[float] = []

    def welcome(peer: Peer, frame_id: int, body: bytes) -> None:
        times.append(time.monotonic())
        ScriptedNode.welcome(peer, frame_id, body)

    def without_a_leader(nodes: list[ScriptedNode]) -> None:
        for node in nodes:
            node.members = tuple(str(each.address) for each in nodes)
        nodes[1].responders[wire.HELLO] = nodes[2].responders[wire.HELLO] = welcome

    async with scenario(3, without_a_leader) as (_, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        first.lease_ms = lease_ms
        while len(times) < 6:
            nodes[0].peer.send(wire.GOING, 0)
            await asyncio.sleep(0.02)

        delays = [later - earlier for earlier, later in pairwise(times)]
        assert delays == pytest.approx([0, 0.1, 0.2, longest_s, longest_s], abs=0.03)
        assert (len(nodes[1].peers), len(nodes[2].peers)) == (3, 3)
        assert caplog.text.count("Cannot fail over") == 1


async def test_client_follows_a_redirect_to_an_unknown_node() -> None:
    async with scenario(2) as (_, listener, nodes), scripted() as new:
        await listener.received.get()

        nodes[0].peer.send(wire.GOING, 0, str(new.address))

        second = await listener.received.get()
        assert second is not None
        assert second.address == new.address


async def test_client_stays_if_the_recommended_node_is_unusable() -> None:
    def without_the_last_leader(nodes: list[ScriptedNode]) -> None:
        for node in nodes:
            node.members = tuple(str(each.address) for each in nodes)
        nodes[0].leader = nodes[1].leader = "a"

    async with scenario(3, without_the_last_leader) as (channel, listener, nodes):
        first = await listener.received.get()

        nodes[0].peer.send(wire.GOING, 0, str(nodes[2].address))
        await asyncio.sleep(3)

        assert channel.connection is first
        assert [len(node.peers) for node in nodes] == [1, 0, 1]


async def test_drain_keeps_the_client_at_its_node_unless_the_node_stops() -> None:
    async with scenario(2) as (channel, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        drain = first.start_request(
            wire.DRAIN, wire.encode(provider_wire.Drain("web", "a", 60_000))
        )

        nodes[0].peer.send(wire.GOING, 0, str(nodes[1].address))
        await asyncio.sleep(RETIRE_S + 2)
        assert channel.connection is first
        assert not drain.done()

        nodes[0].peer.send(wire.GOING, 0)
        second = await listener.received.get()
        assert second is not None
        assert second.address == nodes[1].address
        drain.cancel()


async def test_client_fails_over_to_a_node_that_was_added_after_it_connected() -> None:
    async with scenario(1) as (_, listener, (old,)), scripted() as new:
        await listener.received.get()

        old.peer.send(wire.NODES, 0, [str(old.address), str(new.address)])
        old.peer.send(wire.GOING, 0)

        second = await listener.received.get()
        assert second is not None
        assert second.address == new.address


async def test_closing_during_a_failover_closes_both_connections() -> None:
    async with scenario(2) as (channel, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        request = asyncio.create_task(first.request(wire.STATUS))
        await nodes[0].expect(wire.STATUS)
        nodes[0].peer.send(wire.GOING, 0)
        await listener.received.get()

        await channel.close()

        assert await first.closed == "closed by this client"
        with pytest.raises(Unavailable):
            await request


async def test_old_connection_stays_open_until_the_session_moves() -> None:
    async with scenario(2) as (_, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        listener.request_frame = b"the session"

        nodes[0].peer.send(wire.GOING, 0)
        frame_id, _ = await nodes[1].expect(wire.ATTACH)
        await asyncio.sleep(RETIRE_S + 0.2)
        assert first.is_open
        nodes[1].peer.send(wire.OUTCOMES, frame_id)
        assert listener.task is not None
        await listener.task

        assert await first.closed == "switched to another node"


async def test_slow_node_is_kept_if_it_responds_before_another_node() -> None:
    def with_long_deadline(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 20, 60_000

        def recover_first_node(peer: Peer, frame_id: int, body: bytes) -> None:
            nodes[0].is_silent = False
            nodes[0].peer.send(wire.BOOKMARK, 1, 1)
            asyncio.get_running_loop().call_later(0.02, peer.node.welcome, peer, frame_id, body)

        nodes[1].responders[wire.HELLO] = recover_first_node

    async with scenario(2, with_long_deadline) as (channel, listener, nodes):
        first = await listener.received.get()
        assert first is not None

        nodes[0].is_silent = True
        await nodes[1].expect(wire.HELLO)
        await wait_until(nodes[1].peer.writer.is_closing, "the second connection is closed")

        assert channel.connection is first
        assert listener.received.empty()


async def test_advertised_members_are_used_for_failover() -> None:
    async with scripted() as configured, scripted() as other:
        configured.members = (str(configured.address), str(other.address), "not an address")
        listener = RecordingListener()
        channel = open_channel(listener, configured.address)
        try:
            await channel.connected()
            configured.is_silent = True
            configured.peer.close()
            await wait_until(lambda: other.peers, "the client connects to the other member")

            assert (await channel.connected()).address == other.address
        finally:
            await channel.close()


async def test_failover_waits_until_the_other_node_has_a_leader() -> None:
    def in_a_cluster(nodes: list[ScriptedNode]) -> None:
        for node in nodes:
            node.members = tuple(str(each.address) for each in nodes)

    async with scenario(2, in_a_cluster) as (channel, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        nodes[0].peer.send(wire.GOING, 0)
        await nodes[1].expect(wire.HELLO)
        await first.fence()
        assert channel.connection is first

        nodes[1].leader = "n1"

        second = await listener.received.get()
        assert second is not None
        assert second.address == nodes[1].address


async def test_failover_skips_another_address_of_the_same_node() -> None:
    def with_same_name(nodes: list[ScriptedNode]) -> None:
        nodes[1].name = nodes[0].name

    async with scenario(3, with_same_name) as (channel, _, nodes):
        first = await channel.connected()

        other = await channel.node_search.connect_to_other_node(first)

        assert other.address == nodes[2].address
        other.abort("done")
        await other.closed


async def test_only_node_is_used_until_it_stops() -> None:
    async with scenario(1) as (channel, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        nodes[0].peer.send(wire.GOING, 0)
        await first.fence()
        assert channel.connection is first

        nodes[0].peer.close()

        assert await listener.received.get() is None
        assert (await listener.received.get()) is not None


async def test_lost_connection_is_replaced_at_another_node() -> None:
    async with scenario(2) as (channel, listener, nodes):
        first = await listener.received.get()
        assert first is not None
        nodes[0].peer.close()

        assert await listener.received.get() is None
        second = await channel.connected()

        assert second.address == nodes[1].address


async def test_connecting_fails_fast_if_no_node_was_ever_reachable() -> None:
    dead = Address("127.0.0.1", free_port())
    channel = open_channel(RecordingListener(), dead)
    try:
        for give_up in ("always", "if_never_connected"):  # They differ only after a connection.
            with pytest.raises(Unavailable, match=f"{dead}: connection refused"):
                await channel.connected(give_up=give_up)
    finally:
        await channel.close()


async def test_patient_connect_waits_for_a_previously_reachable_registry() -> None:
    async with scenario(1) as (channel, _, nodes):
        await channel.connected()
        nodes[0].responders.pop(wire.HELLO)  # The node no longer completes handshakes.
        nodes[0].peer.close()
        await wait_until(lambda: channel.connection is None, "the connection is lost")
        with pytest.raises(Unavailable):
            await channel.connected(give_up="always")

        waiting = asyncio.create_task(channel.connected())
        nodes[0].responders[wire.HELLO] = ScriptedNode.welcome

        assert (await waiting).is_open


async def test_leave_fails_over_to_another_node() -> None:
    async with scenario(2) as (channel, listener, nodes):
        assert (await channel.connected()).address == nodes[0].address
        await listener.received.get()

        channel.leave()

        second = await listener.received.get()
        assert second is not None
        assert second.address == nodes[1].address


async def test_disconnect_and_reconnect_are_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.INFO, "waypost"):
        async with scenario(1) as (_, listener, nodes):
            await listener.received.get()
            nodes[0].peer.close()
            await listener.received.get()
            await listener.received.get()
    output = [record.getMessage() for record in caplog.records]
    assert [line.split(" at ")[0] for line in output] == [
        "Connected to the registry",
        "Lost the connection to the registry",
        "Connected to the registry",
    ]


async def test_closed_channel_does_not_reconnect() -> None:
    async with scenario(1) as (channel, _, _):
        connection = await channel.connected()
        await channel.close()

        assert connection.closed.done()
        with pytest.raises(Unavailable, match="closed"):
            await channel.connected()


async def test_close_flushes_pending_frames() -> None:
    async with scenario(1) as (channel, _, nodes):
        nodes[0].responders[wire.WRITE] = registers_all
        nodes[0].responders[wire.ATTACH] = attaches
        connection = await channel.connected()
        connection.send_frame(wire.UNWATCH, 5)
        await channel.close()

        assert (await nodes[0].expect(wire.UNWATCH))[0] == 5


async def test_connecting_to_another_node_opens_a_second_connection() -> None:
    async with scenario(2) as (channel, _, nodes):
        current = await channel.connected()
        other = await channel.node_search.connect_to_other_node(current)
        assert other.address == nodes[1].address
        other.abort("done")
        await other.closed

        nodes[1].responders.pop(wire.HELLO)
        with pytest.raises(Unavailable, match="No other node is available"):
            await channel.node_search.connect_to_other_node(current)
        assert channel.connection is current


async def test_node_address_may_be_a_host_name() -> None:
    async with scripted() as node:
        address = Address("localhost", node.address.port)
        channel = open_channel(RecordingListener(), address, timeout_s=2)
        try:
            assert (await channel.connected()).address == address
        finally:
            await channel.close()
