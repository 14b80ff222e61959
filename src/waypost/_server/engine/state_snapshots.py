"""Writing and loading state snapshots without blocking the event loop.

A snapshot is due when the log has grown by a fifth of the previous snapshot's size. This keeps the
log's memory use, the startup time and the write volume proportional to the size of the state. A
node without a disk writes no snapshots and only truncates its log.

Invariants:

- The log is only truncated up to an intact snapshot.
- At most one snapshot is being written or loaded at any time.
- A snapshot that failed or is found damaged is written again, even if the log has not grown.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.core.contract import SnapshotMeta
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.driver import Driver
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost._server.catalog.state import Catalog
from waypost._server.engine.disk_thread import DiskThread
from waypost._server.registry.engine import Sink
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import CorruptData

log = logging.getLogger("waypost.consensus")

# How much the log must grow between snapshots. A smaller log can be replayed quickly at startup, so
# a snapshot would not be worth the cost.
SNAPSHOT_LOG_BYTES_MIN: Final = 16 << 20

# The time after which `QUIET_LOG_BYTES_MIN` of log growth is enough for a snapshot. The log stays
# in memory until the next snapshot, so at a low write rate, memory use would otherwise rise for
# hours.
QUIET_S: Final = 300.0

# The log growth below which a snapshot would free too little memory to be worth writing.
QUIET_LOG_BYTES_MIN: Final = 256 << 10

# The minimum time between two small snapshots, which a high write rate would otherwise cause back
# to back.
_PAUSE_S: Final = 2.0

# A pause ends early once the log has grown by this multiple of `SNAPSHOT_LOG_BYTES_MIN`.
_OVERDUE_FACTOR: Final = 4

# The minimum delay before a failed snapshot is retried, so that a repair is noticed quickly.
RETRY_S: Final = 5.0

# The retry delay as a multiple of the failed attempt's duration. Retries use at most 5% CPU.
_RETRY_FACTOR: Final = 20

# The maximum CPU time to spend encoding a snapshot before yielding to the event loop. This limits
# the latency that a snapshot adds to requests.
_TURN_S_MAX: Final = 0.015

# The maximum number of snapshot bytes to encode before yielding to the event loop. This limits the
# size of the write buffer.
_TURN_BYTES_MAX: Final = 4 << 20

# After a snapshot of this size, the node always returns unused memory to the operating system.
# After smaller ones, it does so at most once in `_RELEASE_S`, because a busy node would soon need
# the same memory again. Never returning it would make the process grow with every new peak in load.
_LARGE_BYTES: Final = 32 << 20

# The minimum time between two releases of unused memory after small snapshots.
_RELEASE_S: Final = 300.0

# The number of applied entries after which a node without a disk truncates its in-memory log.
# Truncating in batches is cheaper than truncating after every entry.
COMPACT_ENTRIES: Final = 1024

# The number of applied bytes after which a node without a disk truncates its in-memory log. This
# bounds memory use when entries are large.
COMPACT_BYTES: Final = 4 << 20


class Storage:
    """The write-ahead log and the snapshot store of a node with a disk."""

    def __init__(self, wal: Wal, snapshots: SnapshotStore, shut: Callable[[], None]) -> None:
        self.wal = wal
        self.snapshots = snapshots
        self._shut = shut

    def close(self) -> None:
        """Close the files and unlock the data directory."""
        self.wal.close()
        self._shut()


class OwnSnapshots:
    """Writes and loads a node's snapshots.

    The engine calls ``begin`` whenever ``is_due`` is true. A small or failed snapshot is followed
    by a pause. A snapshot from an external log arrives through ``stage``, and is then decoded by
    ``load``. A node without a disk only calls ``compact_memory``.
    """

    def __init__(
        self,
        driver: Driver,
        sink: Sink,
        storage: Storage | None,
        disk: DiskThread | None,
        run: Callable[[], None],
    ) -> None:
        """Set up the snapshots. The ``run`` callback runs the driver's pending work."""
        self._driver = driver
        self._sink = sink
        self._storage = storage
        self._disk = disk
        self._run = run
        self._task: asyncio.Task[None] | None = None
        self._size = 0  # The size in bytes of the last snapshot that this process wrote.
        self._began_s = time.monotonic()
        self._paused_until_s = 0.0  # The end of the pause that follows a small or failed snapshot.

        # The start of the last snapshot after which memory was returned to the system.
        self._released_s = self._began_s

        self._retry: asyncio.TimerHandle | None = None
        self._compacted = 0  # The index up to which a node without a disk has truncated its log.

        # The chunks of an external log's snapshot, until they are on disk or being loaded.
        self._staged: list[bytes] | None = None

        self._failure = ""  # Why a new snapshot is needed, or "" if none is needed.

    def problems(self) -> Iterator[NodeProblem]:
        if self._failure:
            yield NodeProblem("SnapshotFailing", "error", self._failure)

    def mark_damaged(self, why: str) -> None:
        """Make a new snapshot due, because the latest one can no longer be read."""
        if not self._failure:
            self._failure = (
                "The latest snapshot is unreadable, so other nodes cannot catch up from this node "
                f"until it has written a new one ({why}). Check the disk."
            )
            # The problem often ends before the list of problems would log it.
            log.error("%s", self._failure)

    @property
    def is_writing(self) -> bool:
        return self._task is not None or self._staged is not None

    def compact_memory(self) -> bool:
        """Truncate a diskless node's log if it is large enough, and return True in that case."""
        driver = self._driver
        new_entries = driver.applied - self._compacted
        if new_entries < COMPACT_ENTRIES and driver.applied_bytes < COMPACT_BYTES:
            return False

        self._compacted = driver.applied
        driver.applied_bytes = 0
        snap, _ = driver.capture()
        driver.member.compact(snap)
        return True

    @property
    def is_due(self) -> bool:
        """True if a snapshot should start now. All applied entries must be on the disk first."""
        driver = self._driver
        growth = driver.applied_bytes  # The size of the entries since the previous snapshot
        is_old = time.monotonic() >= self._began_s + QUIET_S
        growth_min = QUIET_LOG_BYTES_MIN if is_old else SNAPSHOT_LOG_BYTES_MIN
        has_grown = growth >= max(growth_min, self._size // 5)
        if not has_grown and not self._failure:
            return False

        is_overdue = growth >= _OVERDUE_FACTOR * SNAPSHOT_LOG_BYTES_MIN
        if not is_overdue and time.monotonic() < self._paused_until_s:
            return False

        if self._storage is None or self.is_writing:
            return False
        return driver.member.status.durable >= driver.applied

    def begin(self) -> asyncio.Task[None]:
        """Return a task that writes a durable snapshot and then truncates the log."""
        if self._task is None:
            self._driver.applied_bytes = 0
            self._began_s = time.monotonic()
            # Capture the log position and the state now, because more entries may be applied before
            # the task runs. The position must come from the driver. The state's revision can lag
            # behind, because entries that change nothing do not increase it.
            snap, epoch = self._driver.capture()
            _, chunks = self._sink.dump()
            self._task = asyncio.get_running_loop().create_task(self._write(snap, epoch, chunks))
            self._task.add_done_callback(self._done)
        return self._task

    def _done(self, task: asyncio.Task[None]) -> None:
        """Record the result of a snapshot task, and schedule a retry if it failed."""
        self._task = None
        if task.cancelled():
            return

        # The log is still complete, so a failed snapshot wastes space but loses no data.
        error = task.exception()
        self._failure = ""
        if error is not None:
            self._failure = (
                "The latest snapshot failed, so the log keeps growing "
                f"({str(error) or repr(error)}). Check the free space and the permissions of the "
                "data directory."
            )
            delay_s = max(RETRY_S, _RETRY_FACTOR * (time.monotonic() - self._began_s))
            self._paused_until_s = time.monotonic() + delay_s
            if self._retry is not None:
                self._retry.cancel()
            # An idle single node has no other timer. Add a margin, because timers can fire early.
            self._retry = asyncio.get_running_loop().call_later(delay_s + 0.1, self._run)

    async def _write(self, snap: SnapshotMeta, epoch: Epoch, chunks: Iterator[bytes]) -> None:
        storage = self._storage
        disk = self._disk
        assert storage is not None
        assert disk is not None

        self._size = await _store(storage.snapshots, snap, epoch, chunks)
        self._driver.member.compact(snap)
        self._run()  # Record the snapshot in the log before old segments are deleted.
        await disk.run_job(lambda: storage.wal.drop_below(storage.snapshots.floor))

        is_release_due = self._began_s >= self._released_s + _RELEASE_S
        if self._size >= _LARGE_BYTES or is_release_due:
            self._released_s = self._began_s
            await asyncio.to_thread(_release_free_memory)
        if self._size < _LARGE_BYTES:
            self._paused_until_s = time.monotonic() + _PAUSE_S

    async def stage(self, snap: SnapshotMeta, epoch: Epoch, chunks: list[bytes]) -> None:
        """Store a snapshot from an external log until the driver loads it."""
        # Without a disk, the chunks stay here until ``load`` takes them. With a disk, they stay
        # only during the write, to make ``is_writing`` true.
        self._staged = chunks
        if self._storage is not None:
            try:
                await _store(self._storage.snapshots, snap, epoch, chunks)
            finally:
                self._staged = None

    async def load(self, snap: SnapshotMeta) -> Catalog:
        """Decode the catalog from a snapshot that has just been verified."""
        if self._storage is None:
            assert self._staged is not None, (
                "A diskless node must stage a snapshot before loading it."
            )
            chunks = self._staged
            self._staged = None
            return await asyncio.to_thread(self._sink.load, iter(chunks))

        retained = await asyncio.to_thread(self._storage.snapshots.newest)
        if retained is None or retained.snap.index != snap.index:
            raise CorruptData(
                f"The snapshot at index {snap.index} was just verified but can no longer be read. "
                "Check the disk, then start this node with an empty data directory."
            )
        return await asyncio.to_thread(self._sink.load, retained.chunks)

    async def close(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
        if self._task is not None:
            await cancel_all([self._task])


async def _store(
    store: SnapshotStore, snap: SnapshotMeta, epoch: Epoch, chunks: Iterable[bytes]
) -> int:
    """Write a snapshot on a worker thread, and return its size once it is durable and verified.

    ``chunks`` encodes the state lazily. Encoding on the event loop alternates with writing on the
    thread, and the event loop serves requests during each write.
    """
    writer = await asyncio.to_thread(store.begin, snap, epoch)
    remaining = iter(chunks)
    size = 0
    # The CPU time for the next encoding step. The first step encodes a single chunk.
    turn_s = 0.0
    try:
        while chunk := _encode_for(remaining, turn_s):
            size += len(chunk)
            cpu_before_s = time.thread_time()
            await asyncio.to_thread(writer.add, chunk)
            # Give the next encoding step more CPU time if the event loop was busy during this
            # write. With a fixed time slice, the snapshot would progress too slowly on a busy node,
            # and the in-memory log would keep growing.
            other_work_s = time.thread_time() - cpu_before_s
            turn_s = min(other_work_s / 2, _TURN_S_MAX)
        await asyncio.to_thread(writer.finish)
    except BaseException:
        await asyncio.shield(asyncio.to_thread(writer.abort))
        raise
    return size


def _encode_for(chunks: Iterator[bytes], seconds: float) -> bytes:
    """Encode chunks for up to ``seconds`` of CPU time, and return them as one byte string.

    At least one chunk is encoded if any remain. Joining the chunks reduces overhead, because the
    writer thread must wait for the GIL several times per write.
    """
    encoded: list[bytes] = []
    until_s = time.thread_time() + seconds
    for chunk in chunks:
        encoded.append(chunk)
        if time.thread_time() >= until_s or sum(map(len, encoded)) >= _TURN_BYTES_MAX:
            break
    return b"".join(encoded)


def _release_free_memory() -> None:
    """Return unused heap memory to the operating system. The glibc allocator often retains it."""
    # Ignore errors, because only glibc provides malloc_trim.
    with contextlib.suppress(AttributeError, ImportError, OSError, TypeError):
        import ctypes

        ctypes.CDLL(None).malloc_trim(0)
