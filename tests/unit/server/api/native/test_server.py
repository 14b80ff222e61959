"""Tests for starting and stopping the native listener, and for detecting dead clients."""

import asyncio
import time
from typing import cast

import pytest
import uvloop

from tests.unit.server.api.native.test_connection import fill
from tests.unit.server.api.native.world import World, opened, until
from tests.unit.server.runtime.test_scheduler import most_per_iteration, work
from waypost._protocol import wire
from waypost._server.api.native.connection import NativeConnection
from waypost._server.api.native.handler import RequestHandler
from waypost._server.api.native.server import LEAVING_MAX, NativeServer
from waypost._server.registry.peer_interfaces import PeerNodes
from waypost._server.runtime.scheduler import (
    TIME_SLICE_S,
    Callback,
    Priority,
    Scheduler,
    scheduler,
)
from waypost._server.transport.peer_frames import BOOTSTRAP, BOOTSTRAP_RESPONSE


async def test_a_port_of_zero_is_any_that_is_free(world: World) -> None:
    another = NativeServer(world.node, world.features, "127.0.0.1", 0)

    host, port = await another.start()

    assert (host, port) != world.address
    assert port > 0
    await another.stop()


async def test_a_port_that_is_taken_is_an_error(world: World) -> None:
    another = NativeServer(world.node, world.features, *world.address)

    with pytest.raises(OSError, match="ddress already in use"):
        await another.start()


async def test_a_stop_tells_every_client_to_go_and_then_closes(world: World) -> None:
    peers = [await world.connect() for _ in range(3)]

    stopping = asyncio.ensure_future(world.server.stop())

    for peer in peers:
        assert await peer.receive(wire.GOING, 0) == b""
        assert await peer.receives_eof()
    await stopping


class Company:
    """Another node that is there."""

    are_reachable = True

    def share_clients(self, own: int) -> list[str]:
        return []

    def handle_bootstrap(self, transport: asyncio.BaseTransport, body: bytes) -> bytes:
        return b"a beginning"

    async def close(self) -> None:
        pass


async def test_a_stop_waits_for_clients_that_are_on_their_way_to_another_node(
    world: World,
) -> None:
    world.node.peers = cast("PeerNodes", Company())
    peer = await world.connect()

    stopping = asyncio.ensure_future(world.server.stop())
    await peer.receive(wire.GOING, 0)
    await asyncio.sleep(0.6)  # it attaches its session elsewhere, where many others do the same

    assert await peer.register("orders", "o-1") == 1
    peer.close()
    await stopping


async def test_a_stop_sends_clients_away_one_after_the_other(world: World) -> None:
    world.node.peers = cast("PeerNodes", Company())
    for _ in range(LEAVING_MAX + 5):
        await world.connect()

    stopping = asyncio.ensure_future(world.server.stop())
    await until(lambda: any(each.is_going_away for each in world.server.connections))
    received = [each for each in world.server.connections if each.is_going_away]
    assert len(received) == LEAVING_MAX

    received[0].abort()
    await until(lambda: received[0] not in world.server.connections)
    assert sum(each.is_going_away for each in world.server.connections) == LEAVING_MAX
    for peer in world.peers:
        peer.close()
    await stopping


async def test_a_stop_ends_though_a_client_does_not_go(world: World) -> None:
    world.node.peers = cast("PeerNodes", Company())
    peer = await world.connect()

    await world.server.stop()

    await peer.receive(wire.GOING, 0)
    assert await peer.receives_eof()


async def test_clients_that_are_too_many_are_told_once_where_there_are_fewer(world: World) -> None:
    peers = [await world.connect() for _ in range(2)]

    world.server.spread_clients(["10.0.0.7:8300"] * 2)
    world.server.spread_clients(["10.0.0.7:8300"] * 2)

    received = [wire.decode_text(await peer.receive(wire.GOING, 0)) for peer in peers]
    assert received == ["10.0.0.7:8300"] * 2
    assert all([await peer.register("orders", "o-1") for peer in peers])


async def test_no_more_clients_are_sent_away_while_as_many_are_still_leaving(world: World) -> None:
    for _ in range(3):
        await world.connect()

    def received() -> int:
        return sum(each.is_going_away for each in world.server.connections)

    for _ in range(3):
        world.server.spread_clients(["10.0.0.7:8300"])
    assert received() == 1

    next(each for each in world.server.connections if each.is_going_away).abort()
    await until(lambda: len(world.server.connections) == 2)
    world.server.spread_clients(["10.0.0.7:8300"])
    assert received() == 1


async def test_a_client_for_which_no_file_is_left_is_told_to_ask_another_node(world: World) -> None:
    before = await world.connect()
    world.node.files.max = 0

    late, silent = [await world.connect(hello=False) for _ in range(2)]
    late.send_frame(wire.HELLO, 1, wire.Hello(1, "a test", ""))
    await world.idle()
    await world.advance(1, look=True)

    for peer in (late, silent):
        fault = wire.decode_fault(await peer.receive(wire.FAULT, 0))
        assert (fault.code, "Try another node" in fault.message) == ("overloaded", True)
        assert await peer.receives_eof()
    assert await before.register("orders", "o-1") == 1


async def test_another_node_is_let_in_when_no_file_is_left_for_clients(world: World) -> None:
    world.node.peers = cast("PeerNodes", Company())
    world.node.files.max = 0

    peer = await world.connect(hello=False)
    peer.send_frame(BOOTSTRAP, 1)

    assert await peer.receive(BOOTSTRAP_RESPONSE, 1) == b"a beginning"


async def test_a_client_is_answered_between_the_news_and_the_end(world: World) -> None:
    peer = await world.connect()

    stopping = asyncio.ensure_future(world.server.stop())
    await peer.receive(wire.GOING, 0)

    assert await peer.register("orders", "o-1") == 1
    await stopping


async def test_a_stop_is_over_as_soon_as_everybody_has_left(world: World) -> None:
    peer = await world.connect()

    stopping = asyncio.ensure_future(world.server.stop())
    await peer.receive(wire.GOING, 0)
    peer.close()

    async with asyncio.timeout(5):
        await stopping
    assert world.server.connections == []


async def test_a_stop_does_not_wait_for_a_client_that_does_not_read(world: World) -> None:
    other = await world.connect()
    await fill(other, 2_000)
    peer = await world.connect(receive_bytes=4_096)
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await until(lambda: any(c.is_slow for c in world.server.connections))

    async with asyncio.timeout(5):
        await world.server.stop()

    await until(lambda: not world.server.connections)


async def test_a_stop_suspects_nobody_and_ends_no_session(world: World) -> None:
    patient, hasty = await world.connect(), await world.connect()
    await patient.attach("patient", grace_ms=2_000)
    await patient.register("orders", "o-1", "patient")
    await hasty.attach("hasty", grace_ms=0)
    await hasty.register("orders", "o-2", "hasty")

    await world.server.stop()
    await world.idle()

    assert not world.record("orders", "o-1").suspect
    assert not world.record("orders", "o-2").suspect
    assert len(world.node.catalog.sessions) == 2


@pytest.mark.parametrize(
    "loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
async def test_a_silent_client_is_noticed_by_the_api_itself() -> None:
    async with opened() as world:
        peer = await world.connect()
        world.now_ns += 3_000_000_000

        assert await peer.receive(wire.PING, 0) == b""


async def test_a_loop_that_stood_still_closes_nobody(world: World) -> None:
    peer = await world.connect()
    await asyncio.sleep(0.1)
    world.now_ns += int(10e9)

    time.sleep(1.8)  # the next look is late, and what clients said meanwhile may lie unread
    await asyncio.sleep(0.2)

    assert len(world.server.connections) == 1
    await peer.fence()


@pytest.mark.parametrize("event", ["close", "abort", "idle check"])
async def test_many_connections_are_handled_a_few_at_a_time(
    world: World, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers, done = [await world.connect() for _ in range(40)], list[int]()

    def step(*_: object, **__: object) -> None:
        work(TIME_SLICE_S / 4)
        done.append(0)

    if event == "idle check":
        monkeypatch.setattr(NativeConnection, "check_idle", step)
    else:
        monkeypatch.setattr(RequestHandler, "end", step)
        for peer in peers:
            getattr(peer, event)()

    all_done = asyncio.gather(until(lambda: len(done) >= len(peers)))
    assert await most_per_iteration(all_done, done) <= 15


async def test_idle_check_does_not_wait_behind_bulk_work(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers, checked = [await world.connect() for _ in range(8)], set[NativeConnection]()
    backlog = list[Callback]()
    defer = Scheduler.defer

    def hold_bulk(self: Scheduler, callback: Callback, priority: Priority = Priority.BULK) -> None:
        if priority == Priority.BULK:
            backlog.append(callback)
        else:
            defer(self, callback, priority)

    def check_idle(connection: NativeConnection) -> None:
        work(TIME_SLICE_S)
        checked.add(connection)

    try:
        with monkeypatch.context() as patch:
            patch.setattr(Scheduler, "defer", hold_bulk)
            patch.setattr(NativeConnection, "check_idle", check_idle)
            await until(lambda: len(checked) == len(peers))
    finally:
        for callback in backlog:
            scheduler().defer(callback)
