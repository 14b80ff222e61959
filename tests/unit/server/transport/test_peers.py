"""Tests for the connections between cluster members, over loopback."""

import asyncio
import contextlib
import random
import time
from typing import cast

import msgspec
import pytest

from tests.support.ports import free_port
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost._base.protocol.versions import NEWEST, Build
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    MEMBER,
    PEER_BYTES_MAX,
    PEER_HELLO,
    PEER_VERSION,
    PeerHello,
)
from waypost._server.transport.peer_inbound import UNFINISHED_BYTES_MAX
from waypost._server.transport.peer_link import UNSENT_BYTES_MAX
from waypost._server.transport.peers import Peers


class PeerHarness:
    """One node's ``Peers`` with a listening port. It records the events on its connections."""

    def __init__(
        self,
        nid: int,
        *,
        cluster: str = "c1",
        nonce: int = 1,
        lineage: int = 7,
        discarding: bool = False,
    ) -> None:
        self.nid = nid
        self.received: list[tuple[int, bytes]] = []
        self.connected: list[int] = []
        self.left: list[int] = []
        self.unreachable: list[int] = []
        self.gone: list[int] = []
        self.hellos: list[PeerHello] = []
        self.discarding = discarding
        self._hello = PeerHello(
            PEER_VERSION, cluster, lineage, nid, f"n{nid}", nonce, "", Build("test", NEWEST)
        )
        self.peers: Peers
        self.server: asyncio.Server

    async def start(self, port: int = 0) -> PeerHarness:
        loop = asyncio.get_running_loop()
        self.server = await loop.create_server(lambda: Listener(self), "127.0.0.1", port)
        address = f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        self._hello = msgspec.structs.replace(self._hello, address=address)
        random_fraction = random.Random(self.nid).random
        self.peers = Peers(self._hello, self, clock=time.monotonic_ns, random=random_fraction)
        return self

    @property
    def address(self) -> str:
        return self._hello.address

    @property
    def port(self) -> int:
        return int(self.address.rsplit(":", 1)[1])

    async def stop(self) -> None:
        self.server.close()
        await self.peers.close()
        await self.server.wait_closed()

    async def wait_for_link(self, nid: int) -> None:
        await wait_until(lambda: self.connected == [nid], f"{self.nid} is connected to {nid}")

    # PeerListener

    @property
    def takes_plain(self) -> bool:
        return False

    def validate_peer(self, nid: int, key: bytes) -> None:
        pass

    def on_peer_frames(self, src: int, frames: list[tuple[int, int, bytes]]) -> None:
        self.received += [(src, body) for kind, _, body in frames if kind == MEMBER]

    def peer_came(self, src: int) -> None:
        self.connected.append(src)

    def peer_disconnected(self, src: int) -> None:
        self.left.append(src)

    def peer_exited(self, src: int) -> None:
        self.gone.append(src)

    def peer_link_lost(self, src: int) -> None:
        self.unreachable.append(src)


class Listener(asyncio.Protocol):
    def __init__(self, harness: PeerHarness) -> None:
        self._harness = harness
        self._reader = FrameReader(1 << 20)
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        for kind, _, body in self._reader.feed(data):
            assert kind == PEER_HELLO
            self._harness.hellos.append(peer_frames.decode_peer_hello(body))
            self._harness.peers.accept(self._transport, body)
        if self._harness.discarding:
            self._transport.pause_reading()


async def test_one_dial_gives_ordered_delivery_in_both_directions() -> None:
    one, two = await PeerHarness(1).start(), await PeerHarness(2).start()
    one.peers.want({2: two.address})
    await one.wait_for_link(2)
    await two.wait_for_link(1)  # The hello included the address, so node 2 connects back.

    for number in range(100):
        assert one.peers.send(2, MEMBER, b"%d" % number)
    assert two.peers.send(1, MEMBER, b"back")

    await wait_until(lambda: len(two.received) == 100, "the messages have arrived")
    await wait_until(lambda: len(one.received) == 1, "the messages have arrived")
    assert two.received == [(1, b"%d" % number) for number in range(100)]
    assert one.received == [(2, b"back")]
    await one.stop()
    await two.stop()


async def test_peer_of_another_cluster_is_rejected() -> None:
    one, other = await PeerHarness(1).start(), await PeerHarness(2, cluster="c2").start()

    fault = await _dial_as(one, _hello(2, cluster="c2"))

    assert "c2" in fault.message
    assert "c1" in fault.message
    other.peers.want({1: one.address})
    await wait_until(lambda: len(one.hellos) >= 3, "the other cluster's node has retried")
    assert one.connected == []
    await one.stop()
    await other.stop()


async def test_peers_that_keep_retrying_are_logged_once_each(
    caplog: pytest.LogCaptureFixture,
) -> None:
    one = await PeerHarness(1).start()

    for nid in (2, 3, 2, 3):
        await _dial_as(one, _hello(nid, cluster="c2"))

    assert caplog.text.count("Rejected a peer connection") == 2
    await one.stop()


async def test_peer_of_another_lineage_is_rejected() -> None:
    one = await PeerHarness(1).start()

    fault = await _dial_as(one, _hello(2, lineage=8))

    assert "lineage" in fault.message
    await one.stop()


async def test_dial_for_the_wrong_node_keeps_the_existing_connection() -> None:
    one, two = await PeerHarness(1).start(), await PeerHarness(2).start()
    two.peers.want({1: one.address})
    await one.wait_for_link(2)
    await two.wait_for_link(1)

    two.peers.want({1: one.address, 9: one.address})  # Node 9's entry is stale.
    fault = await _dial_as(one, msgspec.structs.replace(_hello(2), wants=9))
    await wait_until(
        lambda: sum(hello.wants == 9 for hello in one.hellos) >= 3, "node 2 has retried node 9"
    )
    for number in range(50):
        assert two.peers.send(1, MEMBER, b"%d" % number)

    assert fault.field == "wants"
    await wait_until(lambda: len(one.received) == 50, "the messages have arrived")
    assert one.left == []
    assert two.connected == [1]
    await one.stop()
    await two.stop()


async def test_second_process_with_the_same_node_id_is_rejected() -> None:
    one, two = await PeerHarness(1).start(), await PeerHarness(2).start()
    two.peers.want({1: one.address})
    await two.wait_for_link(1)

    fault = await _dial_as(one, _hello(2, nonce=99))

    assert "copied" in fault.message
    assert fault.field == "nid"
    await one.stop()
    await two.stop()


async def test_link_reconnects_when_the_peer_restarts() -> None:
    one, two = await PeerHarness(1).start(), await PeerHarness(2).start(free_port())
    one.peers.want({2: two.address})
    await one.wait_for_link(2)
    await two.wait_for_link(1)
    port = two.port

    await two.stop()
    await wait_until(lambda: one.left == [2] and one.unreachable == [2], "the connection is lost")
    await wait_until(lambda: one.gone == [2], "the peer is reported as ended")
    assert not one.peers.send(2, MEMBER, b"lost")
    again = await PeerHarness(2, nonce=5).start(port)
    await wait_until(lambda: one.connected == [2, 2], "the link is restored")
    assert one.peers.send(2, MEMBER, b"delivered")
    await wait_until(lambda: again.received == [(1, b"delivered")], "the messages have arrived")
    await one.stop()
    await again.stop()


async def test_peer_that_still_listens_is_not_reported_as_ended() -> None:
    one, two = await PeerHarness(1).start(), await PeerHarness(2).start()
    one.peers.want({2: two.address})
    await one.wait_for_link(2)

    await two.peers.close()
    two.discarding = True
    await wait_until(lambda: one.unreachable == [2], "the connection is lost")
    await wait_until(lambda: one.connected == [2, 2], "the link is restored")

    assert one.gone == []
    await one.stop()
    await two.stop()


async def test_messages_to_a_stalled_peer_are_dropped_beyond_a_limit() -> None:
    one, two = await PeerHarness(1).start(), await PeerHarness(2, discarding=True).start()
    one.peers.want({2: two.address})
    await one.wait_for_link(2)

    accepted = 0
    while accepted < 64 and one.peers.send(2, MEMBER, bytes(1 << 20)):
        accepted += 1
        await asyncio.sleep(0)

    assert accepted < 64
    assert accepted >= UNSENT_BYTES_MAX >> 20
    assert one.peers.send(2, MEMBER, b"a heartbeat")
    await one.stop()
    await two.stop()


# On a busy machine, the large frame would delay the pings behind it until the link counts as dead.
@pytest.mark.slow
@pytest.mark.virtual_time
async def test_unfinished_frames_of_unexpected_peers_are_limited() -> None:
    head = encode_frame(MEMBER, 0, bytes(PEER_BYTES_MAX - 5))[:9]
    partial_body = bytes(UNFINISHED_BYTES_MAX // 4)

    one, two = await PeerHarness(1).start(), await PeerHarness(2).start()
    one.peers.want({2: two.address})
    await one.wait_for_link(2)
    await two.wait_for_link(1)
    unauthenticated_clients: list[asyncio.StreamWriter] = []
    for nid in range(10, 16):
        reader, writer = await asyncio.open_connection("127.0.0.1", one.port)
        writer.write(encode_frame(PEER_HELLO, 0, peer_frames.encode(_hello(nid))))
        await reader.read(1)  # The handshake is accepted.
        unauthenticated_clients.append(writer)

    assert two.peers.send(1, MEMBER, bytes(UNFINISHED_BYTES_MAX))
    for writer in unauthenticated_clients:
        with contextlib.suppress(ConnectionError):
            writer.writelines([head, partial_body])
            await writer.drain()
    await wait_until(
        lambda: (
            bool(one.left and one.received)
            and one.peers._inbound._unfinished_bytes <= UNFINISHED_BYTES_MAX
        ),
        "an unexpected peer is disconnected and the member's frame has arrived",
    )

    assert 2 not in one.left
    assert len(one.received[0][1]) == UNFINISHED_BYTES_MAX
    for writer in unauthenticated_clients:
        writer.transport.abort()
    await one.stop()
    await two.stop()


def _hello(nid: int, *, cluster: str = "c1", lineage: int = 7, nonce: int = 1) -> PeerHello:
    return PeerHello(
        PEER_VERSION, cluster, lineage, nid, f"n{nid}", nonce, "", Build("test", NEWEST)
    )


async def _dial_as(harness: PeerHarness, hello: PeerHello) -> wire.Fault:
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    writer.write(encode_frame(PEER_HELLO, 0, peer_frames.encode(hello)))
    frames = FrameReader(1 << 20)
    while not (response := frames.feed(await reader.read(65_536))):
        pass
    writer.close()
    await writer.wait_closed()
    kind, _, body = response[0]
    assert kind == wire.FAULT
    return wire.decode_fault(body)
