"""Tests for framing, backpressure and the closing of native connections."""

import asyncio
import random
import socket
import tracemalloc

import pytest
import uvloop

from tests.support.native_harness import NativeHarness, native_harness
from tests.support.native_peer import number
from tests.support.tcp import reset_on_close
from tests.support.waiting import wait_until
from tests.unit.server.api.native.large_instances import fill, large_registration
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Register
from waypost._base.protocol.native.frames import encode_frame
from waypost._server.api.native.framed_connection import WRITES_UNDER_WAY_MAX
from waypost.errors import Unavailable
from waypost.model import Instance
from waypost.model._limits import REQUEST_BYTES_MAX

pytestmark = pytest.mark.slow

MEGABYTE = 1 << 20


# Frames


async def test_fragmented_frames_are_reassembled(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)
    data = encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1)))
    data += encode_frame(wire.WRITE, 2, wire.encode([large_registration(1)]))
    data += encode_frame(wire.PING, 3)

    at = 0
    rng = random.Random(7)
    while at < len(data):
        step = rng.randint(1, 40)
        peer.raw(data[at : at + step])
        at += step
        await asyncio.sleep(0)

    await peer.receive(wire.WELCOME, 1)
    received = [(await peer.frame())[:2] for _ in range(2)]
    assert sorted(received) == [(wire.PONG, 3), (wire.OUTCOMES, 2)]


@pytest.mark.parametrize("length", [0, 4, REQUEST_BYTES_MAX + 1, 2**32 - 1])
async def test_invalid_frame_length_gets_a_fault_and_closes(
    native: NativeHarness, length: int
) -> None:
    peer = await native.connect()

    peer.raw(length.to_bytes(4, "big"), bytes(MEGABYTE * 2))

    fault = await peer.fault(0)
    assert fault.code == "protocol-violation"
    assert (
        f"frame length {length} is outside the range of 5 to {REQUEST_BYTES_MAX}" in fault.message
    )
    assert await peer.receives_eof()


async def test_large_frame_before_hello_closes_the_connection(native: NativeHarness) -> None:
    established, unauthenticated = await native.connect(), await native.connect(hello=False)
    unfinished = encode_frame(wire.WRITE, 1, bytes(MEGABYTE - 5))[:-1]

    established.raw(unfinished)
    unauthenticated.raw(unfinished)

    assert "Send HELLO first" in (await unauthenticated.fault(0)).message
    assert await unauthenticated.receives_eof()
    established.raw(b"\0")
    assert (await established.fault(1)).code == "invalid"


async def test_slow_hello_is_dropped_at_the_handshake_deadline(native: NativeHarness) -> None:
    unauthenticated = await native.connect(hello=False)
    hello = encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1, "a slow one")))

    reader = native.connection._reader

    for sent in range(wire.DEADLINE_MS // 1000 + 1):
        unauthenticated.raw(hello[sent : sent + 1])
        await wait_until(
            lambda sent=sent: reader.unfinished_bytes > sent, "the server has read the byte"
        )
        await native.advance(1, check_idle=True)

    assert await unauthenticated.receives_eof()


async def test_frame_at_the_size_limit_is_accepted(native: NativeHarness) -> None:
    peer = await native.connect()
    body = b"\xdb" + (REQUEST_BYTES_MAX - 10).to_bytes(4, "big")
    body += b"s" * (REQUEST_BYTES_MAX - 10)
    frame = encode_frame(wire.DETACH, 7, body)
    assert len(frame) - 4 == REQUEST_BYTES_MAX

    peer.raw(frame)

    assert (await peer.fault(7)).field == "session"


async def test_client_that_stays_after_a_fault_is_dropped(native: NativeHarness) -> None:
    peer = await native.connect()

    peer.raw(bytes(9))

    assert (await peer.fault(0)).code == "protocol-violation"
    peer.send_frame(wire.WRITE, 7, [large_registration(1)])  # The server discards this frame.
    await wait_until(lambda: not native.server.connections, "the connection is closed")
    assert native.node.revision == 0


@pytest.mark.parametrize(
    "loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
async def test_hanging_up_on_a_reset_connection_is_safe() -> None:
    async with native_harness() as native:
        with socket.create_connection(native.address) as client:
            await wait_until(
                lambda: len(native.server.connections) == 1, "the connection is accepted"
            )
            reset_on_close(client)

        native.connection.hang_up(Unavailable("Test."))  # The server has not seen the reset yet.

        await wait_until(lambda: not native.server.connections, "the connection is closed")


async def test_disconnect_during_a_frame_leaves_no_state(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s", grace_ms=0)
    await peer.register("orders", "o-1", "s")

    peer.raw(encode_frame(wire.WRITE, 7, wire.encode([large_registration(1)]))[:100])
    peer.close()

    await wait_until(lambda: not native.server.connections, "the connection is closed")
    await wait_until(lambda: native.find("orders", "o-1") is None, "the instance is removed")
    assert native.node.catalog.services.instance_count == 0


async def test_disconnect_with_pending_writes_blocks_no_other_write(native: NativeHarness) -> None:
    peer, other = await native.connect(), await native.connect()

    for n in range(100):
        peer.send_frame(wire.WRITE, n, [large_registration(n)])
    peer.close()

    await wait_until(lambda: len(native.server.connections) == 1, "the connection is closed")
    await native.idle()
    assert number((await other.write(large_registration(1_000))).outcomes[0]) > 0


# Clients that do not read


async def test_reading_pauses_while_the_client_does_not_read(native: NativeHarness) -> None:
    other = await native.connect()
    await fill(other, 400)  # A request of 17 bytes gets a response of 800 KB.
    greedy = await native.connect(receive_bytes=4_096)
    request = encode_frame(wire.RESOLVE, 7, wire.encode(wire.Resolve("orders")))
    tracemalloc.start()

    greedy.raw(request * 10_000)  # The responses would take 8 GB.
    await wait_until(
        lambda: any(c.is_slow for c in native.server.connections), "the send buffer is full"
    )
    for _ in range(20):
        assert len((await other.resolve("orders")).records) == 400

    grown, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    (slow,) = [c for c in native.server.connections if c.is_slow]
    assert slow.transport is not None
    assert slow.transport.get_write_buffer_size() < 4 * MEGABYTE
    assert grown < 16 * MEGABYTE


async def test_responses_resume_in_order_when_the_client_reads(native: NativeHarness) -> None:
    other = await native.connect()
    await fill(other, 200)
    peer = await native.connect(receive_bytes=65_536)

    frame_ids = [peer.request(wire.RESOLVE, wire.Resolve("orders")) for _ in range(100)]
    frame_ids.append(peer.request(wire.PING))
    await wait_until(
        lambda: any(c.is_slow for c in native.server.connections), "the send buffer is full"
    )

    for request in frame_ids[:-1]:
        await peer.receive(wire.RESOLVED, request)
    await peer.receive(wire.PONG, frame_ids[-1])


async def test_thousands_of_pipelined_writes_get_responses(
    native: NativeHarness,
) -> None:
    peer = await native.connect()
    count = 3 * WRITES_UNDER_WAY_MAX

    peer.raw(
        *(
            encode_frame(wire.WRITE, n + 10, wire.encode([large_registration(n % 50, n)]))
            for n in range(count)
        )
    )

    for n in range(count):
        number(provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, n + 10)).outcomes[0])
    assert native.record("orders", f"o-{(count - 1) % 50}").instance.version == f"{count - 1}"


async def test_read_queued_behind_writes_sees_their_results(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")
    await peer.resolve("orders")  # The response is now cached.
    native.gate.hold()

    writes = WRITES_UNDER_WAY_MAX + 1
    instances = [Instance("orders", "o-1", "h", 80, version=str(n)) for n in range(writes)]
    peer.raw(
        *(
            encode_frame(wire.WRITE, n + 10, wire.encode([Register(each)]))
            for n, each in enumerate(instances)
        ),
        encode_frame(wire.RESOLVE, 9, wire.encode(wire.Resolve("orders"))),
    )
    await wait_until(  # Each write begins with a command that names its identity.
        lambda: native.node.replica.waiting_commands == 2 * writes, "all writes are queued"
    )
    native.gate.release()

    completed = 0
    while (frame := await peer.frame())[0] == wire.OUTCOMES:
        completed += 1
    (record,) = wire.decode_resolved(frame[2]).records
    assert completed
    assert record.instance.version == str(completed - 1)


async def test_many_watches_of_a_slow_client_share_one_buffer_limit(
    native: NativeHarness,
) -> None:
    writer = await native.connect()
    peer = await native.connect(receive_bytes=65_536)
    watches = range(1_000, 1_030)
    for watch in watches:
        peer.send_frame(wire.WATCH, watch, wire.Watch("orders"))
        await peer.receive(wire.SNAPSHOT, watch)
    for generation in range(3):
        await fill(writer, 400, generation)
    (slow,) = [c for c in native.server.connections if c.is_slow]

    views: dict[int, dict[str, str]] = {watch: {} for watch in watches}
    while any(set(view.values()) != {"2"} for view in views.values()):
        kind, watch, body = await peer.frame()
        if kind == wire.SNAPSHOT:
            records = list(wire.decode_snapshot(body).records)
        else:
            records = [change.record for change in wire.decode_changes(body).changes]
        views[watch] |= {each.instance.id: each.instance.version for each in records}
        assert slow.transport is not None
        assert slow.transport.get_write_buffer_size() < 4 * MEGABYTE

    assert all(len(view) == 400 for view in views.values())


async def test_slow_watcher_uses_little_memory_and_gets_latest_state(
    native: NativeHarness,
) -> None:
    writer, fast = await native.connect(), await native.connect()
    slow = await native.connect(receive_bytes=4_096)
    for watcher in (slow, fast):
        watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
        await watcher.receive(wire.SNAPSHOT, 7)
    seen: list[tuple[int, str]] = []

    async def write(generation: int) -> None:
        revision = await fill(writer, 400, generation)
        while not seen or seen[-1][0] < revision:
            changes = wire.decode_changes(await fast.receive(wire.CHANGES, 7))
            seen.extend((c.revision, c.record.instance.id) for c in changes.changes)

    await write(0)
    tracemalloc.start()
    for generation in range(1, 50):  # 20,000 changes of 2 KB in all
        await write(generation)
    grown, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    # The fast watcher has received every change in order.
    assert seen == [(r, f"o-{n}") for r in range(1, 51) for n in range(400)]
    (lagging,) = [c for c in native.server.connections if c.is_slow]
    assert lagging.transport is not None
    assert lagging.transport.get_write_buffer_size() < 4 * MEGABYTE
    assert grown < 25 * MEGABYTE, "only the history may grow, and no queue for the slow watcher"

    # The slow watcher gets the buffered changes, and then the latest state of each instance.
    view: dict[str, str] = {}
    revision = 0
    while revision < native.node.revision:
        kind, _, body = await slow.frame()
        if kind == wire.SNAPSHOT:
            snapshot = wire.decode_snapshot(body)
            view = {r.instance.id: r.instance.version for r in snapshot.records}
            revision = snapshot.revision
        elif kind == wire.CHANGES:
            changes = wire.decode_changes(body)
            assert changes.revision > revision
            view |= {c.record.instance.id: c.record.instance.version for c in changes.changes}
            revision = changes.revision
    assert view == {f"o-{n}": "49" for n in range(400)}
    assert native.node.observers.watches.coalesced >= 1


async def test_client_reading_a_large_response_keeps_its_session(
    native: NativeHarness,
) -> None:
    other = await native.connect()
    await fill(other, 4_000)  # 8 MB
    peer = await native.connect(receive_bytes=65_536)
    await peer.attach("s", ttl_ms=6_000, grace_ms=0)
    await peer.register("slow-link", "l-1", "s")
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await wait_until(
        lambda: any(c.is_slow for c in native.server.connections), "the send buffer is full"
    )

    received_bytes = 0
    while any(c.is_slow for c in native.server.connections):
        received_bytes += len(await peer.some_bytes())
        await native.advance(0.25, check_idle=True)  # Each read takes this long on a slow link.
        await other.fence()
    assert native.now_ns > 12e9, f"reading {received_bytes} bytes must outlast the lease"

    assert native.find("slow-link", "l-1") is not None
    assert not native.record("slow-link", "l-1").suspect


async def test_client_that_stops_reading_is_dropped_as_idle(
    native: NativeHarness,
) -> None:
    other = await native.connect()
    await fill(other, 4_000)
    peer = await native.connect(receive_bytes=4_096)
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await wait_until(
        lambda: any(c.is_slow for c in native.server.connections), "the send buffer is full"
    )

    for _ in range(8):
        await native.advance(1, check_idle=True)
        await other.fence()

    assert len(native.server.connections) == 1
