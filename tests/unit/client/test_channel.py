"""Tests for how the client selects a node and fails over to another one."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

from tests.unit.client.scripted import Peer, ScriptedNode, attaches, registers_all, scripted
from waypost._client.channel import Channel
from waypost._client.connection import Connection
from waypost._client.options import ConnectOptions
from waypost._protocol import wire
from waypost._protocol.addresses import Address
from waypost.errors import Unavailable


class Ear:
    """A listener that keeps what it hears."""

    def __init__(self) -> None:
        self.received: asyncio.Queue[Connection | None] = asyncio.Queue()
        self.request_frame = b""
        self.task: asyncio.Task[bytes] | None = None

    def connected(self, connection: Connection) -> None:
        self.received.put_nowait(connection)
        if self.request_frame:
            self.task = asyncio.create_task(connection.request(wire.ATTACH, self.request_frame))

    def disconnected(self) -> None:
        self.received.put_nowait(None)


def in_order() -> float:
    """Leaves a shuffle as it was, and makes every wait its longest."""
    return 1 - 1e-9


def opened(ear: Ear, *addresses: Address, timeout_s: float = 0.2) -> Channel:
    options = ConnectOptions(addresses=addresses, connect_timeout_s=timeout_s)
    channel = Channel(options, random=in_order)
    channel.open(ear)
    return channel


@asynccontextmanager
async def scenario(
    count: int,
    prepare: Callable[[list[ScriptedNode]], None] = lambda _: None,
    *,
    connect_timeout_s: float = 0.2,
) -> AsyncIterator[tuple[Channel, Ear, list[ScriptedNode]]]:
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(scripted()) for _ in range(count)]
        prepare(nodes)
        ear = Ear()
        channel = opened(ear, *(node.address for node in nodes), timeout_s=connect_timeout_s)
        try:
            yield channel, ear, nodes
        finally:
            await channel.close()


async def test_a_node_that_accepts_and_never_answers_is_passed_over_within_the_timeout() -> None:
    def first_is_silent(nodes: list[ScriptedNode]) -> None:
        nodes[0].is_silent = True

    async with scenario(2, first_is_silent) as (channel, _, nodes):
        began = asyncio.get_running_loop().time()

        connection = await channel.connected()

        assert connection.address == nodes[1].address
        assert asyncio.get_running_loop().time() - began < 2


async def test_a_node_that_falls_silent_is_left_for_one_that_answers_long_before_its_deadline() -> (
    None
):
    def patiently(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 20, 60_000

    async with scenario(2, patiently) as (_, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        task = asyncio.create_task(first.request(wire.STATUS))
        await nodes[0].expect(wire.STATUS)

        nodes[0].is_silent = True
        second = await ear.received.get()

        assert second is not None, "there was a connection all the time"
        assert second.address == nodes[1].address
        assert await first.closed == "failed over from an unresponsive node"
        with pytest.raises(Unavailable):
            await task


async def test_a_node_that_falls_silent_is_kept_if_no_other_one_answers() -> None:
    def patiently(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 20, 60_000
        nodes[1].is_silent = True

    async with scenario(2, patiently, connect_timeout_s=0.05) as (channel, ear, nodes):
        first = await ear.received.get()
        assert first is not None

        nodes[0].is_silent = True
        while len(nodes[1].peers) < 2:  # it was asked, in vain, and more than once
            await asyncio.sleep(0.01)
        nodes[0].is_silent = False
        await first.fence()

        assert channel.connection is first
        assert ear.received.empty()


async def test_a_node_that_falls_silent_is_left_within_its_deadline() -> None:
    def quickly(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 100, 150

    async with scenario(2, quickly) as (_, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        assert first.address == nodes[0].address

        nodes[0].is_silent = True

        assert await ear.received.get() is None
        second = await ear.received.get()
        assert second is not None
        assert second.address == nodes[1].address


async def test_a_node_that_is_going_is_left_before_it_goes() -> None:
    async with scenario(2) as (channel, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        task = asyncio.create_task(first.request(wire.STATUS))
        frame_id, _ = await nodes[0].expect(wire.STATUS)

        nodes[0].peer.send(wire.GOING, 0)
        second = await ear.received.get()

        assert second is not None, "there was a connection all the time"
        assert second.address == nodes[1].address
        assert channel.connection is second
        assert first.is_open, "what is under way is answered before it ends"
        nodes[0].peer.send(wire.STATE, frame_id, "the last answer")
        assert wire.decode_text(await task) == "the last answer"
        assert await first.closed == "switched to another node"


async def test_repeated_requests_to_leave_do_not_multiply_the_attempts_or_log_lines(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "waypost.client")
    monkeypatch.setattr("waypost._client.channel.MOVE_WITHIN_S", 0)
    monkeypatch.setattr("waypost._client.channel.STILL_HERE_S", 600)
    attempts = asyncio.Queue[None]()

    async def fail(*_: object, **__: object) -> Connection:
        attempts.put_nowait(None)
        raise Unavailable("No other node is available.")

    loop, timers = asyncio.get_running_loop(), list[asyncio.TimerHandle]()
    call_later = loop.call_later

    def record(delay_s: float, *args: Any, **options: Any) -> asyncio.TimerHandle:
        timer = call_later(delay_s, *args, **options)
        if delay_s >= 600:
            timers.append(timer)
        return timer

    async with scenario(2) as (channel, ear, nodes):
        await ear.received.get()
        monkeypatch.setattr(channel, "elsewhere", fail)
        monkeypatch.setattr(loop, "call_later", record)
        for _ in range(3):
            nodes[0].peer.send(wire.GOING, 0)
            await attempts.get()

        assert [timer.cancelled() for timer in timers] == [True, True, False]
        assert caplog.text.count("Cannot fail over") == 1


async def test_closing_during_a_failover_closes_both_connections() -> None:
    async with scenario(2) as (channel, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        request = asyncio.create_task(first.request(wire.STATUS))
        await nodes[0].expect(wire.STATUS)
        nodes[0].peer.send(wire.GOING, 0)
        await ear.received.get()

        await channel.close()

        assert await first.closed == "closed by this client"
        with pytest.raises(Unavailable):
            await request


async def test_a_node_that_is_going_keeps_the_session_until_it_is_attached_elsewhere() -> None:
    async with scenario(2) as (_, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        ear.request_frame = b"the session"

        nodes[0].peer.send(wire.GOING, 0)
        frame_id, _ = await nodes[1].expect(wire.ATTACH)
        await asyncio.sleep(1.2)  # the log takes longer than a connection is given to retire
        assert first.is_open
        nodes[1].peer.send(wire.OUTCOMES, frame_id)
        assert ear.task is not None
        await ear.task

        assert await first.closed == "switched to another node"


async def test_slow_node_is_kept_if_it_responds_before_another_node() -> None:
    def patiently(nodes: list[ScriptedNode]) -> None:
        nodes[0].ping_ms, nodes[0].deadline_ms = 20, 60_000

        def speak_first(peer: Peer, frame_id: int, body: bytes) -> None:
            nodes[0].is_silent = False
            nodes[0].peer.send(wire.BOOKMARK, 1, 1)
            asyncio.get_running_loop().call_later(0.02, peer.node.welcome, peer, frame_id, body)

        nodes[1].responders[wire.HELLO] = speak_first

    async with scenario(2, patiently) as (channel, ear, nodes):
        first = await ear.received.get()
        assert first is not None

        nodes[0].is_silent = True
        await nodes[1].expect(wire.HELLO)
        while nodes[1].peer.writer.transport.is_closing() is False:
            await asyncio.sleep(0.005)

        assert channel.connection is first
        assert ear.received.empty()


async def test_one_address_is_enough_because_each_node_tells_who_the_others_are() -> None:
    async with scripted() as given, scripted() as other:
        given.members = (str(given.address), str(other.address), "what is this?")
        ear = Ear()
        channel = opened(ear, given.address)
        try:
            await channel.connected()
            given.is_silent = True
            given.peer.close()
            while (connection := await channel.connected()).address == given.address:
                await asyncio.sleep(0)

            assert connection.address == other.address
        finally:
            await channel.close()


async def test_a_node_that_is_going_is_not_left_for_one_that_knows_of_no_leader_until_it_does() -> (
    None
):
    def in_a_cluster(nodes: list[ScriptedNode]) -> None:
        for node in nodes:
            node.members = tuple(str(each.address) for each in nodes)

    async with scenario(2, in_a_cluster) as (channel, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        nodes[0].peer.send(wire.GOING, 0)
        await nodes[1].expect(wire.HELLO)
        await first.fence()
        assert channel.connection is first

        nodes[1].leader = "n1"

        second = await ear.received.get()
        assert second is not None
        assert second.address == nodes[1].address


async def test_a_node_is_not_left_for_itself_under_another_name() -> None:
    def the_same(nodes: list[ScriptedNode]) -> None:
        nodes[1].name = nodes[0].name

    async with scenario(3, the_same) as (channel, _, nodes):
        first = await channel.connected()

        other = await channel.elsewhere(first)

        assert other.address == nodes[2].address
        other.abort("done")
        await other.closed


async def test_with_one_address_a_node_that_is_going_is_waited_for() -> None:
    async with scenario(1) as (channel, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        nodes[0].peer.send(wire.GOING, 0)
        await first.fence()
        assert channel.connection is first

        nodes[0].peer.close()

        assert await ear.received.get() is None
        assert (await ear.received.get()) is not None


async def test_a_lost_connection_is_replaced_by_one_to_another_node() -> None:
    async with scenario(2) as (channel, ear, nodes):
        first = await ear.received.get()
        assert first is not None
        nodes[0].peer.close()

        assert await ear.received.get() is None
        second = await channel.connected()

        assert second.address == nodes[1].address


async def test_connecting_fails_fast_if_no_node_was_ever_reachable() -> None:
    async with scripted() as node:
        dead = node.address
    channel = opened(Ear(), dead)
    try:
        for patient in (False, True):  # never connected: there is nothing to be patient for
            with pytest.raises(Unavailable, match=f"{dead}: connection refused"):
                await channel.connected(patient=patient)
    finally:
        await channel.close()


async def test_patient_connect_waits_for_a_previously_reachable_registry() -> None:
    async with scenario(1) as (channel, _, nodes):
        await channel.connected()
        nodes[0].responders.pop(wire.HELLO)  # from now on nobody is welcomed
        nodes[0].peer.close()
        await asyncio.sleep(0)
        while True:
            try:
                await channel.connected(patient=False)
            except Unavailable:
                break
            await asyncio.sleep(0.01)

        waiting = asyncio.create_task(channel.connected())
        nodes[0].responders[wire.HELLO] = ScriptedNode.welcome

        assert (await waiting).is_open


async def test_a_node_can_be_left_because_it_cannot_do_its_work() -> None:
    async with scenario(2) as (channel, ear, nodes):
        assert (await channel.connected()).address == nodes[0].address
        await ear.received.get()

        channel.leave()

        second = await ear.received.get()
        assert second is not None
        assert second.address == nodes[1].address


async def test_losing_the_registry_and_finding_it_again_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.INFO, "waypost"):
        async with scenario(1) as (_, ear, nodes):
            await ear.received.get()
            nodes[0].peer.close()
            await ear.received.get()
            await ear.received.get()
    output = [record.getMessage() for record in caplog.records]
    assert [line.split(" at ")[0] for line in output] == [
        "Connected to the registry",
        "Lost the connection to the registry",
        "Connected to the registry",
    ]


async def test_a_closed_link_connects_no_more() -> None:
    async with scenario(1) as (channel, _, _):
        connection = await channel.connected()
        await channel.close()

        assert connection.closed.done()
        with pytest.raises(Unavailable, match="closed"):
            await channel.connected()


async def test_everything_under_way_at_a_close_is_said_first() -> None:
    async with scenario(1) as (channel, _, nodes):
        nodes[0].responders[wire.WRITE] = registers_all
        nodes[0].responders[wire.ATTACH] = attaches
        connection = await channel.connected()
        connection.send_frame(wire.UNWATCH, 5)
        await channel.close()

        assert (await nodes[0].expect(wire.UNWATCH))[0] == 5


async def test_another_nodes_connection_can_be_had_beside_the_current_one() -> None:
    async with scenario(2) as (channel, _, nodes):
        current = await channel.connected()
        other = await channel.elsewhere(current)
        assert other.address == nodes[1].address
        other.abort("done")
        await other.closed

        nodes[1].responders.pop(wire.HELLO)
        with pytest.raises(Unavailable, match="No other node is available"):
            await channel.elsewhere(current)
        assert channel.connection is current


async def test_a_host_name_is_as_good_as_an_address() -> None:
    async with scripted() as node:
        address = Address("localhost", node.address.port)
        channel = opened(Ear(), address, timeout_s=2)
        try:
            assert (await channel.connected()).address == address
        finally:
            await channel.close()
