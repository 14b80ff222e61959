"""Writes snapshots of this node's state, and loads those of other nodes, beside the event loop.

A snapshot is due when the log has grown by a fifth of the last snapshot.  The memory that the log
takes, the time for a start, and the amount that is written therefore stay in proportion to the
state.  Without a disk, the log is only cut.

Invariants: the log is cut only up to an intact snapshot.  Only one snapshot is written or loaded at
a time.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from waypost._consensus.core.contract import SnapshotMeta
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.driver import Driver
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost._server.catalog.state import Catalog
from waypost._server.engine.disk_thread import DiskThread
from waypost._server.registry.engine import Sink
from waypost.errors import CorruptData

log = logging.getLogger("waypost.consensus")

SNAPSHOT_LOG_BYTES_MIN: Final = 16 << 20
"""No snapshot is due before the log has grown by this."""
_REST_S: Final = 2.0
"""After a small snapshot, the next one waits this long, unless four times as much was written."""
_TURN_S_MAX: Final = 0.015
_TURN_BYTES_MAX: Final = 4 << 20
_LARGE_BYTES: Final = 32 << 20
COMPACT_ENTRIES: Final = 1024
COMPACT_BYTES: Final = 4 << 20
"""How much of its log a node without a disk keeps; nobody will ask for it again."""


class Storage:
    """The log and the snapshots of a node with a disk."""

    __slots__ = ("_shut", "snapshots", "wal")

    def __init__(self, wal: Wal, snapshots: SnapshotStore, shut: Callable[[], None]) -> None:
        self.wal = wal
        self.snapshots = snapshots
        self._shut = shut

    def close(self) -> None:
        """Close the files, and release the lock on their directory."""
        self.wal.close()
        self._shut()


class OwnSnapshots:
    """The snapshots of one node's state; without a disk, this only cuts the log in memory."""

    def __init__(
        self,
        driver: Driver,
        sink: Sink,
        storage: Storage | None,
        disk: DiskThread | None,
        run: Callable[[], None],
    ) -> None:
        """``run`` lets the driver perform what is due."""
        self._driver = driver
        self._sink = sink
        self._storage = storage
        self._disk = disk
        self._run = run
        self._task: asyncio.Task[None] | None = None
        self._size = 0
        self._rests_until_s = 0.0
        self._compacted = 0
        self._staged: list[bytes] | None = None

    @property
    def is_writing(self) -> bool:
        """Whether a snapshot is being written."""
        return self._task is not None or self._staged is not None

    def compact_memory(self) -> bool:
        """Cut the log of a node without a disk; returns whether anything was dropped."""
        driver = self._driver
        if (
            driver.applied - self._compacted < COMPACT_ENTRIES
            and driver.applied_bytes < COMPACT_BYTES
        ):
            return False
        self._compacted = driver.applied
        driver.applied_bytes = 0
        driver.member.compact(driver.capture()[0])
        return True

    @property
    def is_due(self) -> bool:
        """Whether it is time for a snapshot, and everything that was applied is durable."""
        driver = self._driver
        is_overdue = driver.applied_bytes >= 4 * SNAPSHOT_LOG_BYTES_MIN
        return (
            driver.applied_bytes >= max(SNAPSHOT_LOG_BYTES_MIN, self._size // 5)
            and (is_overdue or time.monotonic() >= self._rests_until_s)
            and self._storage is not None
            and not self.is_writing
            and driver.member.status.durable >= driver.applied
        )

    def begin(self) -> "asyncio.Task[None]":
        """Start to write a snapshot; the task ends when it is durable and the log is cut."""
        if self._task is None:
            self._driver.applied_bytes = 0
            # The position and the state must be taken together, because more entries may be applied
            # before the task runs.  The sink's revision may be lower than the position if the last
            # entries did not change its state.
            snap, epoch = self._driver.capture()
            _, chunks = self._sink.dump()
            self._task = asyncio.get_running_loop().create_task(self._write(snap, epoch, chunks))
            self._task.add_done_callback(self._done)
        return self._task

    def _done(self, task: "asyncio.Task[None]") -> None:
        self._task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            # The log still has everything, so a failed snapshot costs space but no data.
            log.error("snapshot failed, the log is kept: %s", error)

    async def _write(self, snap: SnapshotMeta, epoch: Epoch, chunks: Iterator[bytes]) -> None:
        storage, disk = self._storage, self._disk
        assert storage is not None
        assert disk is not None
        self._size = await _store(storage.snapshots, snap, epoch, chunks)
        self._driver.member.compact(snap)
        self._run()  # the disk thread must get the mark of the snapshot before it may cut the log
        await disk.run(lambda: storage.wal.drop_below(storage.snapshots.floor))
        if self._size >= _LARGE_BYTES:
            await asyncio.to_thread(_release_free_memory)
        else:
            self._rests_until_s = time.monotonic() + _REST_S

    async def stage(self, snap: SnapshotMeta, epoch: Epoch, chunks: list[bytes]) -> None:
        """Store a state from an external log until the driver loads it."""
        self._staged = chunks
        if self._storage is not None:
            try:
                await _store(self._storage.snapshots, snap, epoch, chunks)
            finally:
                self._staged = None

    async def load(self, snap: SnapshotMeta) -> Catalog:
        """Decode the state of a snapshot that has just been verified."""
        if self._storage is None:
            assert self._staged is not None, "without a disk, states come from an external log"
            chunks, self._staged = self._staged, None
            return await asyncio.to_thread(self._sink.load, iter(chunks))
        retained = await asyncio.to_thread(self._storage.snapshots.newest)
        if retained is None or retained.snap.index != snap.index:
            raise CorruptData(
                f"the snapshot at {snap.index}, which was just verified, cannot be read: "
                "check the disk, and start this node with an empty data directory"
            )
        return await asyncio.to_thread(self._sink.load, retained.chunks)

    async def close(self) -> None:
        """Stop writing."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)


async def _store(
    store: SnapshotStore, snap: SnapshotMeta, epoch: Epoch, chunks: Iterable[bytes]
) -> int:
    """Write a snapshot on another thread; returns its size once it is durable and verified."""
    writer = await asyncio.to_thread(store.begin, snap, epoch)
    left, size, turn_s = iter(chunks), 0, 0.0
    try:
        while chunk := _made_within(left, turn_s):
            size += len(chunk)
            paused_s = time.thread_time()
            await asyncio.to_thread(writer.add, chunk)
            # On a busy event loop it gets a share of the time.  With one chunk a turn, it would
            # fall behind the writes, and the log would grow in memory.
            turn_s = min((time.thread_time() - paused_s) / 2, _TURN_S_MAX)
        await asyncio.to_thread(writer.finish)
    except BaseException:
        await asyncio.shield(asyncio.to_thread(writer.abort))
        raise
    return size


def _made_within(chunks: Iterator[bytes], seconds: float) -> bytes:
    """The next chunk, and as many more as this much processor time makes.

    They become one, because the writer's thread waits for the GIL several times for each chunk.
    """
    some: list[bytes] = []
    until_s = time.thread_time() + seconds
    for chunk in chunks:
        some.append(chunk)
        if time.thread_time() >= until_s or sum(map(len, some)) >= _TURN_BYTES_MAX:
            break
    return b"".join(some)


def _release_free_memory() -> None:
    """Give back what the dropped entries took.  glibc keeps what lies between blocks in use."""
    with contextlib.suppress(AttributeError, ImportError, OSError, TypeError):  # there is no glibc
        import ctypes

        ctypes.CDLL(None).malloc_trim(0)
