"""Tests for the handshake, requests and keep-alive of one connection to a node."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from tests.support.ports import free_port
from tests.support.scripted_node import Peer, ScriptedNode, scripted
from tests.virtual.world import stall
from waypost._base.net import host_names
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.frames import encode_frame
from waypost._client.link.connection import (
    UNDER_WAY_MAX,
    ClientOrigin,
    NodeConnection,
    open_connection,
)
from waypost.errors import Invalid, Overloaded, Superseded, Unavailable, WaypostError

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def scenario(
    prepare: Callable[[ScriptedNode], None] = lambda _: None,
) -> AsyncIterator[tuple[ScriptedNode, NodeConnection]]:
    async with scripted() as node:
        prepare(node)
        connection = await open_connection(node.address, 1.0, ClientOrigin())
        try:
            yield node, connection
        finally:
            connection.abort("the test is over")
            await connection.closed


async def test_handshake_exchanges_hello_and_welcome() -> None:
    async with scenario() as (node, connection):
        _, body = await node.expect(wire.HELLO)

        assert wire.decode_hello(body).version == wire.PROTOCOL_VERSION
        assert wire.decode_hello(body).agent.startswith("waypost-python/")
        assert connection.welcome.cluster == "c1"


async def test_local_host_outlasts_the_connection() -> None:
    async with scenario() as (_, connection):
        connection.abort("lost")
        await connection.closed

        assert connection.local_host == "127.0.0.1"


async def test_connections_of_a_client_share_its_name_and_frame_ids() -> None:
    async with scripted() as node:
        identity = ClientOrigin()
        connections = [await open_connection(node.address, 1.0, identity) for _ in range(2)]
        sent = [await node.expect(wire.HELLO) for _ in connections]

        assert {wire.decode_hello(body).client for _, body in sent} == {identity.client}
        assert len({frame_id for frame_id, _ in sent}) == 2
        for connection in connections:
            connection.abort("the test is over")
            await connection.closed


async def test_responses_are_matched_to_requests_by_id() -> None:
    async with scenario() as (node, connection):
        tasks = [asyncio.create_task(connection.request(wire.STATUS)) for _ in range(3)]
        ids = [(await node.expect(wire.STATUS))[0] for _ in range(3)]

        for number in (2, 0, 1):
            node.peer.send(wire.STATE, ids[number], f"response {number}")

        assert [wire.decode_text(await task) for task in tasks] == [
            "response 0",
            "response 1",
            "response 2",
        ]
        assert 0 not in ids


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("invalid", Invalid),
        ("overloaded", Overloaded),
        ("superseded", Superseded),
        ("unavailable", Unavailable),
        ("from-the-future", WaypostError),
    ],
)
async def test_fault_is_raised_as_the_error_for_its_code(code: str, kind: type) -> None:
    def refuse(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.fault(frame_id, code, "because", field="port", retry_after=2.5)

    async with scenario() as (node, connection):
        node.responders[wire.STATUS] = refuse
        with pytest.raises(WaypostError, match="because") as caught:
            await connection.request(wire.STATUS)

        assert type(caught.value) is kind
        assert getattr(caught.value, "field", "port") == "port"
        assert getattr(caught.value, "retry_after", 2.5) == 2.5


async def test_ping_gets_a_pong_with_the_same_id() -> None:
    async with scenario() as (node, _):
        node.peer.send(wire.PING, 77)

        frame_id, _ = await node.expect(wire.PONG)

        assert frame_id == 77


async def test_idle_connection_sends_pings() -> None:
    def with_short_intervals(node: ScriptedNode) -> None:
        node.ping_ms, node.deadline_ms = 20, 10_000

    async with scenario(with_short_intervals) as (node, connection):
        for _ in range(3):
            await node.pings.acquire()

        assert connection.is_open


async def test_requests_fail_when_the_node_is_silent_past_the_deadline() -> None:
    def with_short_intervals(node: ScriptedNode) -> None:
        node.ping_ms, node.deadline_ms = 20, 100

    async with scenario(with_short_intervals) as (node, connection):
        node.is_silent = True

        with pytest.raises(Unavailable, match="no data received"):
            await connection.request(wire.STATUS)
        with pytest.raises(Unavailable, match="no data received"):
            await connection.request(wire.STATUS)


async def test_broken_connection_fails_all_pending_requests() -> None:
    async with scenario() as (node, connection):
        waiting = [
            asyncio.create_task(connection.request(wire.STATUS)),
            asyncio.create_task(connection.request(wire.LIST)),
        ]
        await node.expect(wire.STATUS)

        node.peer.close()
        errors = await asyncio.gather(*waiting, return_exceptions=True)

        assert [type(error) for error in errors] == [Unavailable, Unavailable]
        assert str(node.address) in str(errors[0])


async def test_requests_beyond_the_in_flight_limit_wait() -> None:
    async with scenario() as (node, connection):
        tasks = [
            asyncio.create_task(connection.request(wire.STATUS)) for _ in range(UNDER_WAY_MAX + 5)
        ]
        for _ in range(UNDER_WAY_MAX):
            frame_id, _ = await node.expect(wire.STATUS)
        await round_trip(connection)
        assert node.received.empty()

        node.peer.send(wire.STATE, frame_id, "done")
        await node.expect(wire.STATUS)

        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def round_trip(connection: NodeConnection) -> None:
    """Wait until the node has read all frames. Unlike a request, this bypasses the queue."""
    await connection.start_request(wire.PING)


async def test_response_to_a_canceled_request_is_ignored() -> None:
    async with scenario() as (node, connection):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await connection.request(wire.STATUS)
        frame_id, _ = await node.expect(wire.STATUS)

        node.peer.send(wire.STATE, frame_id, "late")
        await connection.fence()

        assert connection.is_open


@pytest.mark.parametrize(
    ("garbage", "cause"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "^That is an HTTP port"),
        (b"\xff" * 64, "violated the protocol"),
    ],
)
async def test_port_of_another_protocol_is_reported(garbage: bytes, cause: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(garbage)
        await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
        with pytest.raises(Unavailable, match=cause):
            await open_connection(address, 1.0, ClientOrigin())


async def test_fault_without_an_id_is_the_close_reason() -> None:
    async with scenario() as (node, connection):
        node.peer.send(wire.FAULT, 0, wire.Fault("unknown-session", "its lease is over"))

        assert await connection.closed == "its lease is over"


async def test_handshake_with_a_silent_node_times_out() -> None:
    async with scripted() as node:
        node.is_silent = True
        with pytest.raises(Unavailable, match="no handshake response within"):
            await open_connection(node.address, 0.1, ClientOrigin())


async def test_client_stall_does_not_time_out_the_handshake() -> None:
    async with scripted() as node:
        loop = asyncio.get_running_loop()

        def stall_then_welcome(peer: Peer, frame_id: int, body: bytes) -> None:
            stall(0.25)
            loop.call_soon(ScriptedNode.welcome, peer, frame_id, body)

        node.responders[wire.HELLO] = stall_then_welcome

        connection = await open_connection(node.address, 0.2, ClientOrigin())

        connection.abort("the test is over")
        await connection.closed


async def test_client_stall_does_not_close_the_connection() -> None:
    def with_short_intervals(node: ScriptedNode) -> None:
        node.ping_ms, node.deadline_ms = 20, 100

    async with scenario(with_short_intervals) as (_, connection):
        for _ in range(3):
            stall(0.15)
            await connection.fence()

        assert connection.is_open


async def test_closed_port_is_reported_as_connection_refused() -> None:
    address = Address("127.0.0.1", free_port())
    with pytest.raises(Unavailable, match=r"^connection refused$"):
        await open_connection(address, 1.0, ClientOrigin())


async def test_unknown_host_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    # Virtual time does not wait for the lookup's thread, so the lookup would always time out.
    monkeypatch.setattr(host_names, "start_thread", lambda run, _: run())
    for host in ("does-not-exist.invalid", "x" * 100 + ".invalid"):
        with pytest.raises(Unavailable):
            await open_connection(Address(host, 1), 5.0, ClientOrigin())


async def test_duplicate_write_response_is_delivered_once() -> None:
    def responds_twice(peer: Peer, frame_id: int, body: bytes) -> None:
        for _ in range(2):
            peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(1, [1]))

    async with scenario() as (node, connection):
        node.responders[wire.WRITE] = responds_twice
        received: list[tuple[int, int]] = []
        connection.on_written = lambda _, kind, write_id, body: received.append((kind, write_id))

        write_id = connection.next_id()
        connection.send_write(write_id, b"")
        await connection.fence()

        assert received == [(wire.OUTCOMES, write_id)]


async def test_retired_connection_waits_for_pending_writes() -> None:
    async with scenario() as (node, connection):
        connection.send_write(connection.next_id(), b"")
        frame_id, _ = await node.expect(wire.WRITE)
        connection.retire(10)
        assert connection.is_open

        node.peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(1, []))

        assert await connection.closed == "switched to another node"


async def test_retired_connection_waits_for_pending_requests() -> None:
    async with scenario() as (node, connection):
        task = asyncio.create_task(connection.request(wire.STATUS))
        frame_id, _ = await node.expect(wire.STATUS)

        connection.retire(10)
        assert connection.is_open
        node.peer.send(wire.STATE, frame_id, "last")

        assert wire.decode_text(await task) == "last"
        assert await connection.closed == "switched to another node"


class ClockedConnection:
    """A connection without a socket, on an event loop whose clock the test moves."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, lease_ms: int = 10_000) -> None:
        self.now = 0.0
        self.pinged_at: list[float] = []
        self.silent_at: list[float] = []
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: self.now)
        self.transport = Mock(write=self._write, is_closing=lambda: False)
        self.connection = connection = NodeConnection(Address("node", 1), ClientOrigin())
        connection.connection_made(self.transport)
        connection.welcome = wire.Welcome(1, "n", "c", 1, wire.PING_MS, wire.DEADLINE_MS)
        connection.on_silent = lambda: self.silent_at.append(self.now)
        connection.lease_ms = lease_ms
        connection.keep_alive()

    def _write(self, data: bytes) -> None:
        if data == encode_frame(wire.PING, 0):
            self.pinged_at.append(self.now)

    async def run_until(self, end: float) -> None:
        while self.now < end:
            self.now += 0.25
            for _ in range(3):
                await asyncio.sleep(0)


@pytest.fixture
def clocked(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., ClockedConnection]]:
    connections: list[ClockedConnection] = []

    def make(**options: int) -> ClockedConnection:
        connections.append(ClockedConnection(monkeypatch, **options))
        return connections[-1]

    yield make
    for each in connections:
        each.connection.connection_lost(None)


@pytest.mark.parametrize("is_leading", [True, False])
async def test_leader_is_late_only_if_it_reports_its_role(
    clocked: Callable[..., ClockedConnection], is_leading: bool
) -> None:
    # A leader that has stalled recently still names itself, but does not report its role.
    link = clocked()
    link.connection.welcome = wire.Welcome(
        1, "n", "c", 1, wire.PING_MS, wire.DEADLINE_MS, ("n:1", "m:1"), "n", is_leading=is_leading
    )
    link.connection.keep_alive()

    link.connection.send_write(1, b"")
    await link.run_until(1)

    assert link.connection.is_late is is_leading


async def test_idle_connection_has_no_timer_or_ping_while_the_node_pings(
    clocked: Callable[..., ClockedConnection], monkeypatch: pytest.MonkeyPatch
) -> None:
    link = clocked()
    monkeypatch.setattr(link.connection, "_check_liveness", look := Mock())

    for end in range(3, 30, 3):
        await link.run_until(end)
        link.connection.data_received(encode_frame(wire.PING, 0))

    assert (look.call_count, link.pinged_at) == (0, [])


@pytest.mark.parametrize(
    ("lease_ms", "delay_s"), [(0, 2.5), (10_000, 2.5), (9_999, 0), (500, 0)], ids=str
)
async def test_hung_node_is_detected_sooner_with_a_short_lease(
    clocked: Callable[..., ClockedConnection], lease_ms: int, delay_s: float
) -> None:
    link = clocked(lease_ms=lease_ms)

    await link.run_until(4.75 + delay_s)
    assert (link.pinged_at[0], link.silent_at[0]) == (1 + delay_s, 2 + delay_s)
    link.transport.abort.assert_not_called()
    await link.run_until(5 + delay_s)
    link.transport.abort.assert_called_once()


@pytest.mark.parametrize(("lease_ms", "pinged_at"), [(0, [3.5]), (10_000, [3.5, 7])], ids=str)
async def test_unanswered_ping_is_repeated_only_for_a_lease(
    clocked: Callable[..., ClockedConnection], lease_ms: int, pinged_at: list[float]
) -> None:
    link = clocked(lease_ms=lease_ms)

    await link.run_until(7.25)

    assert link.pinged_at == pinged_at


async def test_request_on_an_idle_connection_detects_a_hung_node(
    clocked: Callable[..., ClockedConnection],
) -> None:
    link = clocked()
    await link.run_until(0.5)

    link.connection.send_write(7, b"")
    await link.run_until(3)

    assert link.silent_at[0] == 2.5


async def test_connection_is_not_idle_while_a_response_is_outstanding(
    clocked: Callable[..., ClockedConnection],
) -> None:
    link = clocked()
    link.connection.send_write(7, b"")
    await link.run_until(1)

    link.connection.data_received(encode_frame(wire.PONG, 0))
    await link.run_until(4)

    assert link.silent_at[0] == 3


async def test_client_that_only_receives_still_pings(
    clocked: Callable[..., ClockedConnection],
) -> None:
    link = clocked()

    for end in range(1, 5):
        await link.run_until(end)
        link.connection.data_received(encode_frame(wire.WEIGHTS, 1))

    assert link.pinged_at[0] == 3.5


async def test_idle_connection_that_cannot_finish_closing_is_aborted(
    clocked: Callable[..., ClockedConnection],
) -> None:
    link = clocked()

    link.connection.close()
    await link.run_until(5)

    link.transport.abort.assert_called_once()
