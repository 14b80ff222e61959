"""Tests for sending a snapshot to another node."""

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

pytestmark = pytest.mark.slow

SNAP = SnapshotMeta(40, Ballot(1, 2, 3), 0, 77)
EPOCH = Epoch(9, 1, "raft", {1: Peer("a", "h:1"), 2: Peer("b", "h:2")}, 1, 1)


class TransferHarness:
    """A snapshot sender and a receiver, with a connection that can lose frames."""

    def __init__(self, chunks: list[bytes]) -> None:
        self.store = SnapshotStore(SimDisk(), cluster=9, node=2)
        self.outcome: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.staged: list[tuple[int, SnapshotMeta, Epoch]] = []
        self.chunks_sent = 0
        self.is_lost: Callable[[int, bytes], bool] = lambda kind, body: False
        self.is_allowed: Callable[[], bool] = lambda: True
        self.set_sender(1, chunks)
        self.receiver = SnapshotReceiver(
            self.store,
            self._to_sender,
            lambda *output: self.staged.append(output),
            str,
            is_allowed=lambda: self.is_allowed(),  # noqa: PLW0108
        )

    def set_sender(self, nid: int, chunks: list[bytes]) -> None:
        """Replace the sender with a node whose file for ``SNAP`` consists of ``chunks``."""
        store = SnapshotStore(SimDisk(), cluster=9, node=nid)
        writer = store.begin(SNAP, EPOCH)
        for chunk in chunks:
            writer.add(chunk)
        writer.finish()
        self.src, self.content = nid, b"".join(chunks)
        self.sender = SnapshotSender(store, self._to_receiver, self._sent, pytest.fail, str)

    async def send_part(self, chunks: int) -> None:
        """Start a transfer, and break the connection after the given number of chunks."""
        last = self.chunks_sent + chunks

        def breaks(kind: int, body: bytes) -> bool:
            if self.chunks_sent > last:
                asyncio.get_running_loop().call_soon(self.sender.lost, 2)
            return self.chunks_sent > last

        self.is_lost = breaks
        assert not await self.send()
        assert self.store.newest() is None
        self.is_lost = lambda kind, body: False

    @property
    def received(self) -> bytes:
        snapshot = self.store.newest()
        assert snapshot is not None
        return b"".join(snapshot.chunks)

    def _to_receiver(self, nid: int, kind: int, body: bytes) -> bool:
        assert nid == 2
        assert kind in (STREAM_BEGIN, STREAM_CHUNK, STREAM_END)
        self.chunks_sent += kind == STREAM_CHUNK
        if not self.is_lost(kind, body):
            self.receiver.take(self.src, kind, body)
        return True

    def _to_sender(self, nid: int, kind: int, body: bytes) -> bool:
        if nid == self.src:
            self.sender.take(2, kind, body)
        return True

    def _sent(self, nid: int, index: int, ok: bool) -> None:
        assert (nid, index) == (2, 40)
        self.outcome.set_result(ok)

    async def send(self) -> bool:
        self.outcome = asyncio.get_running_loop().create_future()
        self.sender.begin(2, 40, EPOCH)
        return await self.outcome

    async def close(self) -> None:
        await self.sender.close()
        await self.receiver.close()


def chunks_of(count: int, size: int) -> list[bytes]:
    rng = random.Random(count)
    return [rng.randbytes(size) for _ in range(count)]


async def test_snapshot_arrives_with_its_metadata() -> None:
    transfer = TransferHarness(chunks_of(7, CHUNK_BYTES + 1000))

    assert await transfer.send()

    retained = transfer.store.newest()
    assert retained is not None
    assert retained.snap == SNAP
    assert retained.epoch == EPOCH
    assert b"".join(retained.chunks) == transfer.content
    assert transfer.staged == [(1, SNAP, EPOCH)]
    await transfer.close()


async def test_interrupted_transfer_resumes() -> None:
    transfer = TransferHarness(chunks_of(20, CHUNK_BYTES))
    await transfer.send_part(11)
    before = transfer.chunks_sent

    assert await transfer.send()

    assert transfer.received == transfer.content
    assert transfer.chunks_sent - before < 20
    await transfer.close()


async def test_second_sender_does_not_interrupt_a_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SILENT_S", 3600)
    first = chunks_of(8, 1000)
    transfer = TransferHarness(first)
    await transfer.send_part(3)

    transfer.set_sender(3, chunks_of(9, 700))
    assert not await transfer.send()

    transfer.set_sender(1, first)
    assert await transfer.send()
    assert transfer.received == b"".join(first)
    await transfer.close()


async def test_second_sender_replaces_a_silent_one() -> None:
    transfer = TransferHarness(chunks_of(8, 1000))
    await transfer.send_part(3)
    transfer.set_sender(3, chunks_of(9, 700))
    assert not await transfer.send()
    assert transfer.receiver._incoming is not None

    transfer.receiver._incoming.requested_s -= snapshot_transfer.SILENT_S

    assert await transfer.send()
    assert transfer.received == transfer.content
    await transfer.close()


async def test_transfer_starts_again_if_the_senders_file_has_changed() -> None:
    transfer = TransferHarness(chunks_of(8, CHUNK_BYTES))
    await transfer.send_part(1)

    transfer.set_sender(1, chunks_of(9, CHUNK_BYTES - 1000))

    assert [await transfer.send(), await transfer.send()] == [False, True]
    assert transfer.received == transfer.content
    await transfer.close()


async def test_aborted_transfer_is_not_marked_complete() -> None:
    transfer = TransferHarness(chunks_of(3, CHUNK_BYTES))
    kinds: list[int] = []

    def reconnects(kind: int, body: bytes) -> bool:
        kinds.append(kind)
        if kind == STREAM_CHUNK:
            transfer.sender.lost(2)
        return False

    transfer.is_lost = reconnects

    assert not await transfer.send()

    assert STREAM_END not in kinds
    await transfer.close()


async def test_corrupt_chunk_fails_the_transfer() -> None:
    transfer = TransferHarness(chunks_of(3, 1000))
    take = transfer.receiver.take

    def damage(src: int, kind: int, body: bytes) -> None:
        if kind == STREAM_CHUNK:
            body = body[:-1] + bytes([body[-1] ^ 1])
        take(src, kind, body)

    transfer.receiver.take = damage  # type: ignore[method-assign]

    assert not await transfer.send()

    assert transfer.staged == []
    assert transfer.store.newest() is None
    await transfer.close()


async def test_busy_receiver_refuses_a_transfer() -> None:
    transfer = TransferHarness(chunks_of(1, 1000))
    transfer.is_allowed = lambda: False

    assert not await transfer.send()
    await transfer.close()


@pytest.mark.parametrize("is_accepted", [True, False])
async def test_sending_the_same_snapshot_again_backs_off(
    monkeypatch: pytest.MonkeyPatch, is_accepted: bool
) -> None:
    monkeypatch.setattr(snapshot_transfer, "RESEND_DELAYS_S", (0.0, 0.05, 0.1))
    transfer = TransferHarness(chunks_of(1, 1000))
    transfer.is_allowed = lambda: is_accepted
    clock = asyncio.get_running_loop().time

    for delay in (0.0, 0.05, 0.1, 0.1):
        started = clock()
        assert await transfer.send() == is_accepted
        assert clock() - started >= 0.9 * delay
    await transfer.close()


async def test_reconnected_peer_gets_the_snapshot_without_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_transfer, "RESEND_DELAYS_S", (0.0, 3600.0))
    transfer = TransferHarness(chunks_of(1, 1000))
    assert await transfer.send()

    transfer.sender.lost(2)

    assert await transfer.send()
    await transfer.close()
