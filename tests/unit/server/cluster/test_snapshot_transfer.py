import asyncio
import random
from collections.abc import Callable

import pytest

from simulator.simdisk import SimDisk
from waypost._consensus.core.contract import Ballot, SnapshotMeta
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._server.cluster import snapshot_transfer
from waypost._server.cluster.snapshot_transfer import CHUNK_BYTES, SnapshotReceiver, SnapshotSender
from waypost._server.transport.peer_frames import STREAM_BEGIN, STREAM_CHUNK, STREAM_END

SNAP = SnapshotMeta(40, Ballot(1, 2, 3), 0, 77)
EPOCH = Epoch(9, 1, "raft", {1: Peer("a", "h:1"), 2: Peer("b", "h:2")}, 1, 1)


class World:
    """A node with a snapshot, one without, and a connection between them that can lose frames."""

    def __init__(self, chunks: list[bytes]) -> None:
        self.ours = SnapshotStore(SimDisk(), cluster=9, node=2)
        self.outcome: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.staged: list[tuple[int, SnapshotMeta, Epoch]] = []
        self.chunks_sent = 0
        self.is_lost: Callable[[int, bytes], bool] = lambda kind, body: False
        self.set_sender(1, chunks)
        self.taking = SnapshotReceiver(
            self.ours, self._to_sender, lambda *output: self.staged.append(output), str
        )

    def set_sender(self, nid: int, chunks: list[bytes]) -> None:
        """Replace the sender with a node whose file for ``SNAP`` consists of ``chunks``."""
        store = SnapshotStore(SimDisk(), cluster=9, node=nid)
        writer = store.begin(SNAP, EPOCH)
        for chunk in chunks:
            writer.add(chunk)
        writer.finish()
        self.src, self.content = nid, b"".join(chunks)
        self.sending = SnapshotSender(store, self._to_taker, self._sent, pytest.fail, str)

    async def send_part(self, chunks: int) -> None:
        """Start a transfer, and break the connection after the given number of chunks."""
        last = self.chunks_sent + chunks

        def breaks(kind: int, body: bytes) -> bool:
            if self.chunks_sent > last:
                asyncio.get_running_loop().call_soon(self.sending.lost, 2)
            return self.chunks_sent > last

        self.is_lost = breaks
        assert not await self.send()
        assert self.ours.newest() is None
        self.is_lost = lambda kind, body: False

    @property
    def received(self) -> bytes:
        snapshot = self.ours.newest()
        assert snapshot is not None
        return b"".join(snapshot.chunks)

    def _to_taker(self, nid: int, kind: int, body: bytes) -> bool:
        assert nid == 2
        assert kind in (STREAM_BEGIN, STREAM_CHUNK, STREAM_END)
        self.chunks_sent += kind == STREAM_CHUNK
        if not self.is_lost(kind, body):
            self.taking.take(self.src, kind, body)
        return True

    def _to_sender(self, nid: int, kind: int, body: bytes) -> bool:
        if nid == self.src:
            self.sending.take(2, kind, body)
        return True

    def _sent(self, nid: int, index: int, ok: bool) -> None:
        assert (nid, index) == (2, 40)
        self.outcome.set_result(ok)

    async def send(self) -> bool:
        self.outcome = asyncio.get_running_loop().create_future()
        self.sending.begin(2, 40, EPOCH)
        async with asyncio.timeout(10):
            return await self.outcome

    async def close(self) -> None:
        await self.sending.close()
        await self.taking.close()


def chunks_of(count: int, size: int) -> list[bytes]:
    rng = random.Random(count)
    return [rng.randbytes(size) for _ in range(count)]


async def test_a_snapshot_arrives_whole_with_what_it_stands_for() -> None:
    world = World(chunks_of(7, CHUNK_BYTES + 1000))

    assert await world.send()

    retained = world.ours.newest()
    assert retained is not None
    assert retained.snap == SNAP
    assert retained.epoch == EPOCH
    assert b"".join(retained.chunks) == world.content
    assert world.staged == [(1, SNAP, EPOCH)]
    await world.close()


async def test_a_transfer_that_breaks_goes_on_where_it_was() -> None:
    world = World(chunks_of(20, CHUNK_BYTES))
    await world.send_part(11)
    before = world.chunks_sent

    assert await world.send()

    assert world.received == world.content
    assert world.chunks_sent - before < 20
    await world.close()


async def test_second_sender_does_not_interrupt_a_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SILENT_S", 3600)
    first = chunks_of(8, 1000)
    world = World(first)
    await world.send_part(3)

    world.set_sender(3, chunks_of(9, 700))
    assert not await world.send()

    world.set_sender(1, first)
    assert await world.send()
    assert world.received == b"".join(first)
    await world.close()


async def test_second_sender_replaces_a_silent_one() -> None:
    world = World(chunks_of(8, 1000))
    await world.send_part(3)
    world.set_sender(3, chunks_of(9, 700))
    assert not await world.send()
    assert world.taking._incoming is not None

    world.taking._incoming.requested_s -= snapshot_transfer.SILENT_S

    assert await world.send()
    assert world.received == world.content
    await world.close()


async def test_transfer_starts_again_if_the_senders_file_has_changed() -> None:
    world = World(chunks_of(8, CHUNK_BYTES))
    await world.send_part(1)

    world.set_sender(1, chunks_of(9, CHUNK_BYTES - 1000))

    assert [await world.send(), await world.send()] == [False, True]
    assert world.received == world.content
    await world.close()


async def test_a_transfer_that_is_aborted_by_a_brief_disconnect_is_not_marked_complete() -> None:
    world = World(chunks_of(3, CHUNK_BYTES))
    kinds: list[int] = []

    def reconnects(kind: int, body: bytes) -> bool:
        kinds.append(kind)
        if kind == STREAM_CHUNK:
            world.sending.lost(2)
        return False

    world.is_lost = reconnects

    assert not await world.send()

    assert STREAM_END not in kinds
    await world.close()


async def test_a_damaged_chunk_makes_no_snapshot_and_leaves_no_file() -> None:
    world = World(chunks_of(3, 1000))
    take = world.taking.take

    def damage(src: int, kind: int, body: bytes) -> None:
        if kind == STREAM_CHUNK:
            body = body[:-1] + bytes([body[-1] ^ 1])
        take(src, kind, body)

    world.taking.take = damage  # type: ignore[method-assign]

    assert not await world.send()

    assert world.staged == []
    assert world.ours.newest() is None
    await world.close()


async def test_a_node_that_writes_a_snapshot_of_its_own_takes_none() -> None:
    world = World(chunks_of(1, 1000))
    world.taking.is_allowed = lambda: False

    assert not await world.send()
    await world.close()


@pytest.mark.parametrize("is_accepted", [True, False])
async def test_sending_the_same_snapshot_again_backs_off(
    monkeypatch: pytest.MonkeyPatch, is_accepted: bool
) -> None:
    monkeypatch.setattr(snapshot_transfer, "RESEND_DELAYS_S", (0.0, 0.05, 0.1))
    world = World(chunks_of(1, 1000))
    world.taking.is_allowed = lambda: is_accepted
    clock = asyncio.get_running_loop().time

    for delay in (0.0, 0.05, 0.1, 0.1):
        started = clock()
        assert await world.send() == is_accepted
        assert clock() - started >= 0.9 * delay
    await world.close()


async def test_a_peer_that_reconnects_gets_the_snapshot_without_delay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_transfer, "RESEND_DELAYS_S", (0.0, 3600.0))
    world = World(chunks_of(1, 1000))
    assert await world.send()

    world.sending.lost(2)

    assert await world.send()
    await world.close()
