"""Tests for starting and stopping the native listener, and for detecting dead clients."""

import asyncio
import time
from typing import cast
from unittest.mock import Mock

import pytest
import uvloop

from tests.support.native_harness import NativeHarness, NoAgentApis, native_harness
from tests.support.waiting import wait_until
from tests.unit.server.api.native.large_instances import fill
from tests.unit.server.runtime.work import most_per_iteration, work
from waypost._base.protocol.native import wire
from waypost._server.api.native import server
from waypost._server.api.native.connection import NativeConnection
from waypost._server.api.native.handler import RequestHandler
from waypost._server.api.native.server import LEAVING_MAX, NativeServer
from waypost._server.registry.peers import PeerNodes
from waypost._server.runtime.scheduler import (
    TIME_SLICE_S,
    Callback,
    Priority,
    Scheduler,
    scheduler,
)
from waypost._server.transport.peer_frames import BOOTSTRAP, BOOTSTRAP_RESPONSE


async def test_port_zero_binds_a_free_port(native: NativeHarness) -> None:
    another = NativeServer(native.node, native.features, NoAgentApis(), "127.0.0.1", 0)

    host, port = await another.start()

    assert (host, port) != native.address
    assert port > 0
    await another.stop()


async def test_port_in_use_raises(native: NativeHarness) -> None:
    another = NativeServer(native.node, native.features, NoAgentApis(), *native.address)

    with pytest.raises(OSError, match="ddress already in use"):
        await another.start()


async def test_stop_sends_going_and_closes_connections(native: NativeHarness) -> None:
    peers = [await native.connect() for _ in range(3)]

    stopping = asyncio.ensure_future(native.server.stop())

    for peer in peers:
        assert await peer.receive(wire.GOING, 0) == b""
        assert await peer.receives_eof()
    await stopping


class ReachablePeers:
    """The peers of a node whose cluster is reachable."""

    are_reachable = True

    def share_clients(self, own: int) -> list[str]:
        return []

    def handle_bootstrap(self, transport: asyncio.BaseTransport, body: bytes) -> bytes:
        return b"bootstrap"

    async def close(self) -> None:
        pass


async def test_stop_waits_for_clients_that_move_to_another_node(
    native: NativeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_GOING_S", 0)  # Without peers, the node would not wait at all.
    monkeypatch.setattr(server, "_STEP_S", 3_600)
    native.node.peers = cast("PeerNodes", ReachablePeers())
    peer = await native.connect()

    stopping = asyncio.ensure_future(native.server.stop())
    await peer.receive(wire.GOING, 0)
    await peer.fence()

    assert await peer.register("orders", "o-1") == 1
    peer.close()
    await stopping


@pytest.mark.slow
async def test_stop_moves_a_limited_number_of_clients_at_a_time(
    native: NativeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_STEP_S", 3_600)
    native.node.peers = cast("PeerNodes", ReachablePeers())
    for _ in range(LEAVING_MAX + 5):
        await native.connect()

    stopping = asyncio.ensure_future(native.server.stop())
    await wait_until(
        lambda: any(each.is_going_away for each in native.server.connections),
        "the first clients are notified",
    )
    received = [each for each in native.server.connections if each.is_going_away]
    assert len(received) == LEAVING_MAX

    received[0].abort()
    await wait_until(
        lambda: received[0] not in native.server.connections, "the connection is closed"
    )
    assert sum(each.is_going_away for each in native.server.connections) == LEAVING_MAX
    for peer in native.peers:
        peer.close()
    await stopping


async def test_stop_finishes_although_a_client_stays(
    native: NativeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_STEP_S", 0.01)
    monkeypatch.setattr(server, "_LEAVING_S_MAX", 3_600)
    native.node.peers = cast("PeerNodes", ReachablePeers())
    peer = await native.connect()

    await native.server.stop()

    await peer.receive(wire.GOING, 0)
    assert await peer.receives_eof()


async def test_rebalancing_notifies_a_moving_client_once(native: NativeHarness) -> None:
    peers = [await native.connect() for _ in range(2)]

    native.server.spread_clients(["10.0.0.7:8300"] * 2)
    native.server.spread_clients(["10.0.0.7:8300"] * 2)

    received = [wire.decode_text(await peer.receive(wire.GOING, 0)) for peer in peers]
    assert received == ["10.0.0.7:8300"] * 2
    assert all([await peer.register("orders", "o-1") for peer in peers])


async def test_rebalancing_waits_for_clients_that_are_still_moving(native: NativeHarness) -> None:
    for _ in range(3):
        await native.connect()

    def moving() -> int:
        return sum(each.is_going_away for each in native.server.connections)

    for _ in range(3):
        native.server.spread_clients(["10.0.0.7:8300"])
    assert moving() == 1

    next(each for each in native.server.connections if each.is_going_away).abort()
    await wait_until(lambda: len(native.server.connections) == 2, "the connection is closed")
    native.server.spread_clients(["10.0.0.7:8300"])
    assert moving() == 1


async def test_rebalancing_asks_a_client_again_after_it_has_stayed(native: NativeHarness) -> None:
    peer = await native.connect()
    native.server.spread_clients(["127.0.0.7:8300"])
    await peer.receive(wire.GOING, 0)

    for _ in range(server._SENT_HISTORY_MAX + 1):
        native.server.spread_clients(["127.0.0.8:8300"])

    assert wire.decode_text(await peer.receive(wire.GOING, 0)) == "127.0.0.8:8300"


async def test_client_over_the_file_limit_gets_overloaded(native: NativeHarness) -> None:
    before = await native.connect()
    native.features.registry.files.max = 0

    late, silent = [await native.connect(hello=False) for _ in range(2)]
    late.send_frame(wire.HELLO, 1, wire.Hello(1, "a test", ""))
    await native.idle()
    await native.advance(1, check_idle=True)

    for peer in (late, silent):
        fault = wire.decode_fault(await peer.receive(wire.FAULT, 0))
        assert (fault.code, "Try another node" in fault.message) == ("overloaded", True)
        assert await peer.receives_eof()
    assert await before.register("orders", "o-1") == 1


async def test_peer_is_accepted_over_the_file_limit(native: NativeHarness) -> None:
    native.node.peers = cast("PeerNodes", ReachablePeers())
    native.features.registry.files.max = 0

    peer = await native.connect(hello=False)
    peer.send_frame(BOOTSTRAP, 1)

    assert await peer.receive(BOOTSTRAP_RESPONSE, 1) == b"bootstrap"


async def test_going_waits_until_a_connection_has_sent_hello(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)
    peer.responds_to_pings = False
    await wait_until(lambda: native.server.connections, "the node has accepted the connection")

    native.server.move_clients()
    peer.send_frame(wire.HELLO, 1, wire.Hello(wire.PROTOCOL_VERSION))

    assert [(await peer.frame())[0] for _ in range(2)] == [wire.WELCOME, wire.GOING]


async def test_requests_are_served_after_going(
    native: NativeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_GOING_S", 3_600)
    peer = await native.connect()

    stopping = asyncio.ensure_future(native.server.stop())
    await peer.receive(wire.GOING, 0)

    assert await peer.register("orders", "o-1") == 1
    peer.close()
    await stopping


async def test_stop_finishes_when_the_last_client_leaves(
    native: NativeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_GOING_S", 3_600)
    peer = await native.connect()

    stopping = asyncio.ensure_future(native.server.stop())
    await peer.receive(wire.GOING, 0)
    peer.close()

    await stopping
    assert native.server.connections == []


@pytest.mark.slow
async def test_stop_does_not_wait_for_a_stalled_client(native: NativeHarness) -> None:
    other = await native.connect()
    await fill(other, 2_000)
    peer = await native.connect(receive_bytes=4_096)
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await wait_until(
        lambda: any(c.is_slow for c in native.server.connections), "the send buffer is full"
    )

    await native.server.stop()

    await wait_until(lambda: not native.server.connections, "all connections are closed")


async def test_stop_leaves_sessions_and_instances_unchanged(native: NativeHarness) -> None:
    graceful, abrupt = await native.connect(), await native.connect()
    await graceful.attach("graceful", grace_ms=2_000)
    await graceful.register("orders", "o-1", "graceful")
    await abrupt.attach("abrupt", grace_ms=0)
    await abrupt.register("orders", "o-2", "abrupt")

    await native.server.stop()
    await native.idle()

    assert not native.record("orders", "o-1").suspect
    assert not native.record("orders", "o-2").suspect
    assert len(native.node.catalog.sessions) == 2


@pytest.mark.parametrize(
    "loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
async def test_listener_pings_an_idle_client() -> None:
    async with native_harness() as native:
        peer = await native.connect()
        native.now_ns += 3_000_000_000

        assert await peer.receive(wire.PING, 0) == b""


async def test_idle_check_after_a_blocked_loop_closes_nothing(
    native: NativeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = await native.connect()
    peer.responds_to_pings = True
    monkeypatch.setattr(server, "pause", check_started := Mock(wraps=server.pause))
    native.now_ns += int(10e9)

    # The blocked loop is the input. It makes the next check late, with frames possibly unread.
    time.sleep(1.8 * server._IDLE_CHECK_S)
    await wait_until(lambda: check_started.called, "the idle check runs")

    assert len(native.server.connections) == 1
    await peer.fence()


@pytest.mark.slow
@pytest.mark.parametrize("event", ["close", "abort", "idle check"])
async def test_many_connections_are_handled_a_few_at_a_time(
    native: NativeHarness, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers, done = [await native.connect() for _ in range(40)], list[int]()

    def step(*_: object, **__: object) -> None:
        work(TIME_SLICE_S / 4)
        done.append(0)

    if event == "idle check":
        monkeypatch.setattr(NativeConnection, "check_idle", step)
    else:
        monkeypatch.setattr(RequestHandler, "end", step)
        for peer in peers:
            getattr(peer, event)()

    all_done = asyncio.gather(
        wait_until(lambda: len(done) >= len(peers), "all connections are handled")
    )
    assert await most_per_iteration(all_done, done) <= 15


async def test_idle_check_does_not_wait_behind_bulk_work(
    native: NativeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers, checked = [await native.connect() for _ in range(8)], set[NativeConnection]()
    backlog = list[Callback]()
    defer = Scheduler.defer

    def hold_bulk(
        self: Scheduler, callback: Callback, priority: Priority = Priority.BULK, account: str = ""
    ) -> None:
        if priority == Priority.BULK:
            backlog.append(callback)
        else:
            defer(self, callback, priority, account)

    def check_idle(connection: NativeConnection, _: int) -> None:
        work(TIME_SLICE_S)
        checked.add(connection)

    try:
        with monkeypatch.context() as patch:
            patch.setattr(Scheduler, "defer", hold_bulk)
            patch.setattr(NativeConnection, "check_idle", check_idle)
            await wait_until(lambda: len(checked) == len(peers), "all connections are checked")
    finally:
        for callback in backlog:
            scheduler().defer(callback)
