"""Transfer snapshots between nodes in verified, resumable chunks.

The sender offers a snapshot, and the receiver responds with the offset to start from. The receiver
acknowledges each chunk by requesting the next one. After a broken connection, the sender repeats
the offer and the receiver resumes at its last offset. The receiver writes to a temporary file,
which becomes valid only after it has been read back in full. An incomplete file is deleted at the
next startup or when the sender gives up.

Only the node that began a transfer can resume it, because the snapshots that two nodes write for
the same index may differ in their bytes. Another node has to start from the beginning, and may do
so once the first sender has fallen silent.

Every frame carries the number of its attempt in the field ``stream``, so that both sides can ignore
the frames of an earlier attempt.

Invariants: A node receives at most one snapshot at a time and sends at most one to each peer, with
at most ``WINDOW`` chunks in flight. Each chunk is verified with CRC-32, and the whole snapshot with
SHA-256. File I/O runs on threads, so the event loop never blocks on the disk.
"""

import asyncio
import contextlib
import hashlib
import logging
import time
import zlib
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from waypost._consensus.core.contract import Ballot, SnapshotMeta
from waypost._consensus.core.epoch import Epoch, decode_epoch, encode_epoch
from waypost._consensus.storage.snapshots import SnapshotStore, SnapshotWriter, StoredSnapshot
from waypost._server.cluster.peer_calls import Send
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    STREAM_BEGIN,
    STREAM_CHUNK,
    STREAM_DONE,
    STREAM_END,
    STREAM_WANT,
    StreamBegin,
    StreamChunk,
    StreamDone,
    StreamEnd,
    StreamWant,
)
from waypost.errors import CorruptData, Unavailable, WaypostError

log = logging.getLogger("waypost.cluster")

# The size of a snapshot chunk. Snapshots share a connection with consensus messages, and large
# chunks would delay those messages.
CHUNK_BYTES: Final = 256 << 10

# The maximum number of unacknowledged chunks. Four chunks are enough to overlap network and disk
# I/O, and need only 1 MiB of buffer space.
WINDOW: Final = 4

# How often the sender repeats its request to start a transfer. The request may have to be repeated,
# because frames are dropped until the connection is ready.
OFFER_RETRY_S: Final = 0.5

# The time without progress after which the sender aborts, and the receiver accepts another sender.
# A healthy node needs much less time to read or write a chunk.
SILENT_S: Final = 5.0

# How long the receiver keeps an incomplete file, so that the sender can reconnect and resume.
RETENTION_S: Final = 30.0

# The delay before each attempt to send the same snapshot to a peer. The last value repeats. A peer
# that cannot store or install a snapshot requests it again at once, and every attempt reads and
# sends the whole file. The limit keeps the wait short after the peer has been repaired.
RESEND_DELAYS_S: Final = (0.0, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0)

_SEND_RETRY_S: Final = 0.05  # How often a frame is sent again while the connection is not ready.
_NOT_ACCEPTED: Final = -1  # The requested offset until the receiver has accepted the offer.

# A callback that receives the peer's id, the snapshot index, and whether the transfer succeeded.
Sent = Callable[[int, int, bool], None]

# Called with the sender's id when a snapshot is stored, but not installed yet.
Staged = Callable[[int, SnapshotMeta, Epoch], None]


class _Attempts(NamedTuple):
    """How often the snapshot that a peer requested last has been sent to that peer."""

    snapshot_index: int
    made: int


class SnapshotSender:
    def __init__(
        self,
        store: SnapshotStore,
        send: Send,
        on_sent: Sent,
        on_damaged: Callable[[str], None],
        name_of: Callable[[int], str],
    ) -> None:
        """Create a sender. ``on_damaged`` receives the reason if the snapshot cannot be read."""
        self._name_of = name_of
        self._store = store
        self._send = send
        self._on_sent = on_sent
        self._on_damaged = on_damaged

        # Held while a thread verifies the snapshots, because the store is not thread-safe.
        self._verifying = asyncio.Lock()

        self._transfers: dict[int, _OutgoingSnapshot] = {}
        self._last_stream = 0
        self._attempts: dict[int, _Attempts] = {}

    def begin(self, nid: int, index: int, epoch: Epoch) -> None:
        """Start sending the newest snapshot to a peer. The outcome is reported to ``on_sent``.

        ``epoch`` is the newest epoch that this node knows.
        """
        if nid in self._transfers:
            return
        self._last_stream += 1
        transfer = _OutgoingSnapshot(self._send, nid, self._name_of(nid), self._last_stream)
        self._transfers[nid] = transfer
        transfer.task = asyncio.get_running_loop().create_task(self._run(transfer, index, epoch))

    async def _run(self, transfer: _OutgoingSnapshot, index: int, epoch: Epoch) -> None:
        delay_s = self._count_attempt(transfer.nid, index)

        ok = False
        try:
            await transfer.pause(delay_s)
            ok = await transfer.run(await self._newest(index), epoch)
        except (WaypostError, OSError) as error:
            log.warning(
                "Failed to send a snapshot to node %s: %s", self._name_of(transfer.nid), error
            )
        finally:
            del self._transfers[transfer.nid]

        if transfer.is_unanswered:
            # The peer is down. Do not delay it when it returns.
            self._attempts.pop(transfer.nid, None)
        self._on_sent(transfer.nid, index, ok)

    def _count_attempt(self, nid: int, index: int) -> float:
        """Count an attempt to send a snapshot to a peer, and return the delay before that attempt.

        A successful transfer also counts, because the peer may fail to install the snapshot and
        request it again.
        """
        earlier = self._attempts.get(nid)
        made = 0
        if earlier is not None and earlier.snapshot_index == index:
            made = min(earlier.made, len(RESEND_DELAYS_S) - 1)
        self._attempts[nid] = _Attempts(index, made + 1)
        return RESEND_DELAYS_S[made]

    async def _newest(self, index: int) -> StoredSnapshot:
        """Return the newest snapshot, or report damage and raise if it does not cover ``index``.

        An older snapshot would not help the peer, because the entries after it are no longer sent.
        """
        try:
            async with self._verifying:
                stored = await asyncio.to_thread(self._store.newest)
        except WaypostError as error:
            why = error.message
        else:
            if stored is not None and stored.snap.index >= index:
                return stored
            why = f"the file for index {index} is damaged"

        self._on_damaged(why)
        raise CorruptData("This node's snapshot is unreadable. The node will send a new one.")

    def take(self, src: int, kind: int, body: bytes) -> None:
        transfer = self._transfers.get(src)
        if kind == STREAM_WANT:
            want = peer_frames.decode_stream_want(body)
            if transfer is not None and transfer.stream == want.stream:
                transfer.on_request(want.offset)
        else:
            done = peer_frames.decode_stream_done(body)
            if transfer is not None and transfer.stream == done.stream:
                transfer.on_done(done)

    def lost(self, nid: int) -> None:
        """Abort the transfer to a peer that has disconnected. The transfer can be resumed later."""
        self._attempts.pop(nid, None)
        transfer = self._transfers.get(nid)
        if transfer is not None:
            transfer.on_done(StreamDone(transfer.stream, ok=False, why="The connection was lost."))

    async def close(self) -> None:
        await cancel_all([transfer.task for transfer in self._transfers.values()])


class _OutgoingSnapshot:
    """The sender's side of one transfer."""

    def __init__(self, send: Send, nid: int, name: str, stream: int) -> None:
        self.nid = nid
        self._name = name
        self.stream = stream
        self.task: asyncio.Task[None]
        self._send = send

        # Set when the receiver requests a chunk, or when the transfer ends.
        self._progress = asyncio.Event()

        # The offset that the receiver requested last. It has all bytes before that offset.
        self._wanted_offset = _NOT_ACCEPTED

        # The outcome, or None while the transfer is in progress.
        self._outcome: StreamDone | None = None

        self.is_unanswered = False  # True if the receiver did not respond to the offer in time.

    def on_request(self, offset: int) -> None:
        self._wanted_offset = offset
        self._progress.set()

    def on_done(self, done: StreamDone) -> None:
        self._outcome = done
        self._progress.set()

    async def pause(self, seconds: float) -> None:
        """Wait for ``seconds``, or until the receiver responds or disconnects."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._progress.wait()

    async def run(self, stored: StoredSnapshot, epoch: Epoch) -> bool:
        """Send the snapshot and wait until the receiver acknowledges it.

        Return False if the receiver declines the offer, and raise an error if the transfer fails.
        """
        offer = self._encode_offer(stored, epoch)
        reader = _ChunkReader(stored.chunks)
        await self._offer(offer)
        was_accepted = self._wanted_offset > _NOT_ACCEPTED
        if not was_accepted and self._outcome is not None:
            # This is normal, because a joining node asks several members in turn.
            log.info("Not sending a snapshot to node %s. %s", self._name, self._outcome.why)
            return False

        log.info("Sending the snapshot at index %d to node %s.", stored.snap.index, self._name)
        await self._send_chunks(reader)

        # Do not send the end after an abort. Its size and digest cover only the bytes that were
        # read, so the receiver could take an incomplete snapshot for a complete one.
        if self._outcome is None:
            end = StreamEnd(self.stream, reader.size, reader.sha.digest())
            await self._send_frame(STREAM_END, peer_frames.encode(end))

        while self._outcome is None:
            await self._wait()
        if not self._outcome.ok:
            raise Unavailable(f"The receiver did not accept the snapshot. {self._outcome.why}")
        return True

    def _encode_offer(self, stored: StoredSnapshot, newest_epoch: Epoch) -> bytes:
        snap = stored.snap
        ballot = (snap.ballot.epoch, snap.ballot.round, snap.ballot.node)
        # A disaster recovery gives the log a new history id (lineage). An earlier snapshot is still
        # valid, but the receiver would reject its epoch, which has the old lineage.
        epoch = stored.epoch if stored.epoch.lineage == newest_epoch.lineage else newest_epoch
        begin = StreamBegin(
            self.stream, snap.index, ballot, snap.kind, snap.chain, encode_epoch(epoch)
        )
        return peer_frames.encode(begin)

    async def _send_chunks(self, reader: _ChunkReader) -> None:
        """Send the chunks from the requested offset to the end, or until the transfer aborts."""
        offset = await asyncio.to_thread(reader.skip_to, self._wanted_offset)
        while self._outcome is None:
            data = await asyncio.to_thread(reader.read)
            if not data:
                break
            # Wait while the receiver has not acknowledged a whole window of chunks.
            while offset - self._wanted_offset >= WINDOW * CHUNK_BYTES and self._outcome is None:
                await self._wait()
            chunk = StreamChunk(self.stream, offset, zlib.crc32(data), data)
            await self._send_frame(STREAM_CHUNK, peer_frames.encode(chunk))
            offset += len(data)

    async def _offer(self, offer: bytes) -> None:
        """Repeat the offer until the receiver accepts or declines it, or raise ``Unavailable``."""
        for _ in range(round(SILENT_S / OFFER_RETRY_S)):
            self._progress.clear()
            self._send(self.nid, STREAM_BEGIN, offer)
            await self.pause(OFFER_RETRY_S)
            if self._wanted_offset > _NOT_ACCEPTED or self._outcome is not None:
                return
        self.is_unanswered = True
        raise Unavailable(f"The receiver did not respond within {SILENT_S:g} s.")

    async def _send_frame(self, kind: int, body: bytes) -> None:
        """Send a frame, retrying until the connection is ready to accept data."""
        for _ in range(round(SILENT_S / _SEND_RETRY_S)):
            if self._send(self.nid, kind, body):
                return
            await asyncio.sleep(_SEND_RETRY_S)
        raise Unavailable(f"The connection accepted no data for {SILENT_S:g} s.")

    async def _wait(self) -> None:
        """Wait for the next frame from the receiver."""
        self._progress.clear()
        before = self._wanted_offset
        try:
            async with asyncio.timeout(SILENT_S):
                await self._progress.wait()
        except TimeoutError:
            raise Unavailable(
                f"The receiver made no progress for {SILENT_S:g} s after {before} bytes."
            ) from None


class _ChunkReader:
    """Reads a snapshot in chunks of at most ``CHUNK_BYTES``, and computes the snapshot's hash."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._rest = memoryview(b"")
        self.sha = hashlib.sha256()
        self.size = 0

    def read(self, size_max: int = CHUNK_BYTES) -> bytes:
        """Return the next chunk, or empty bytes at the end."""
        while not self._rest:
            chunk = next(self._chunks, None)
            if chunk is None:
                return b""
            self._rest = memoryview(chunk)

        part = bytes(self._rest[:size_max])
        self._rest = self._rest[size_max:]
        self.sha.update(part)
        self.size += len(part)
        return part

    def skip_to(self, offset: int) -> int:
        """Skip the bytes that the receiver already has, and return the new position."""
        while self.size < offset and self.read(min(CHUNK_BYTES, offset - self.size)):
            pass
        return self.size


class SnapshotReceiver:
    def __init__(
        self,
        store: SnapshotStore,
        send: Send,
        on_staged: Staged,
        name_of: Callable[[int], str],
        *,
        is_allowed: Callable[[], bool],
    ) -> None:
        self._name_of = name_of
        self._store = store
        self._send = send
        self._on_staged = on_staged
        self._incoming: _IncomingSnapshot | None = None
        self._inbox: asyncio.Queue[tuple[int, int, bytes]] = asyncio.Queue(4 * WINDOW)
        self.task = asyncio.get_running_loop().create_task(self._work())

        # A callback that returns whether a snapshot may be received now. The callback returns False
        # while this node is writing a local snapshot.
        self._is_allowed = is_allowed

    @property
    def is_busy(self) -> bool:
        return self._incoming is not None

    def take(self, src: int, kind: int, body: bytes) -> None:
        """Queue a frame from the sending node, or drop the frame if the queue is full."""
        with contextlib.suppress(asyncio.QueueFull):
            self._inbox.put_nowait((src, kind, body))

    async def close(self) -> None:
        """Stop receiving and delete any incomplete file."""
        await cancel_all([self.task])
        await self._drop()

    async def _work(self) -> None:
        while True:
            incoming = self._incoming
            try:
                timeout_s = RETENTION_S - incoming.idle_s if incoming else None
                async with asyncio.timeout(timeout_s):
                    src, kind, body = await self._inbox.get()
            except TimeoutError:
                log.warning("Discarding an incomplete snapshot because its sender has stopped.")
                await self._drop()
                continue

            try:
                await self._take(src, kind, body)
            except (WaypostError, OSError) as error:
                log.warning(
                    "Failed to receive a snapshot from node %s: %s", self._name_of(src), error
                )
                await self._drop(str(error))

    async def _take(self, src: int, kind: int, body: bytes) -> None:
        incoming = self._incoming
        if kind == STREAM_BEGIN:
            await self._begin(src, peer_frames.decode_stream_begin(body))
        elif incoming is None or incoming.src != src:
            return
        elif kind == STREAM_CHUNK:
            chunk = peer_frames.decode_stream_chunk(body)
            if chunk.stream == incoming.stream and chunk.offset == incoming.offset:
                await asyncio.to_thread(incoming.add, chunk)
                self._request_chunk(incoming)
        else:
            end = peer_frames.decode_stream_end(body)
            if end.stream == incoming.stream:
                snap = await asyncio.to_thread(incoming.finish, end)
                self._incoming = None
                self._send_done(src, end.stream, why="")
                self._on_staged(src, snap, incoming.epoch)

    async def _begin(self, src: int, begin: StreamBegin) -> None:
        """Respond to an offer by resuming the current transfer, declining, or starting anew."""
        snap = SnapshotMeta(begin.index, Ballot(*begin.ballot), begin.kind, begin.chain)
        incoming = self._incoming
        if incoming is not None and incoming.src == src and incoming.snap == snap:
            # The sender has reconnected, so resume at the current offset.
            incoming.stream = begin.stream
            self._request_chunk(incoming)
            return

        if incoming is not None and incoming.src != src and incoming.idle_s < SILENT_S:
            self._send_done(
                src, begin.stream, "The receiver is already receiving another snapshot."
            )
            return

        await self._drop()
        if not self._is_allowed():
            self._send_done(src, begin.stream, "The receiver is writing or installing a snapshot.")
            return

        epoch = decode_epoch(begin.epoch)
        writer = await asyncio.to_thread(self._store.begin, snap, epoch)
        self._incoming = _IncomingSnapshot(src, begin.stream, snap, epoch, writer)
        log.info("Receiving the snapshot at index %d from node %s.", snap.index, self._name_of(src))
        self._request_chunk(self._incoming)

    def _request_chunk(self, incoming: _IncomingSnapshot) -> None:
        """Request the next chunk, which also acknowledges all earlier ones."""
        incoming.requested_s = time.monotonic()
        want = StreamWant(incoming.stream, incoming.offset)
        self._send(incoming.src, STREAM_WANT, peer_frames.encode(want))

    def _send_done(self, src: int, stream: int, why: str) -> None:
        """Tell a sender that its transfer has ended. An empty ``why`` means that it succeeded."""
        self._send(src, STREAM_DONE, peer_frames.encode(StreamDone(stream, not why, why)))

    async def _drop(self, why: str = "") -> None:
        """Abort the current transfer, if there is one, and tell its sender."""
        incoming = self._incoming
        self._incoming = None
        if incoming is not None:
            with contextlib.suppress(WaypostError, OSError):
                await asyncio.to_thread(incoming.writer.abort)
            self._send_done(
                incoming.src, incoming.stream, why or "The receiver aborted the transfer."
            )


class _IncomingSnapshot:
    """The receiver's side of one transfer."""

    def __init__(
        self, src: int, stream: int, snap: SnapshotMeta, epoch: Epoch, writer: SnapshotWriter
    ) -> None:
        self.src = src
        self.stream = stream
        self.snap = snap
        self.epoch = epoch
        self.writer = writer
        self.offset = 0
        self.requested_s = time.monotonic()
        self._sha = hashlib.sha256()

    @property
    def idle_s(self) -> float:
        """How long the receiver has been waiting for the sender."""
        return time.monotonic() - self.requested_s

    def add(self, chunk: StreamChunk) -> None:
        if zlib.crc32(chunk.data) != chunk.crc:
            raise CorruptData(f"The chunk at offset {chunk.offset} does not match its checksum.")
        self.writer.add(chunk.data)
        self._sha.update(chunk.data)
        self.offset += len(chunk.data)

    def finish(self, end: StreamEnd) -> SnapshotMeta:
        if (end.size, end.digest) != (self.offset, self._sha.digest()):
            raise CorruptData(
                f"The snapshot is incomplete or does not match its checksum ({self.offset} of "
                f"{end.size} bytes received)."
            )
        return self.writer.finish()
