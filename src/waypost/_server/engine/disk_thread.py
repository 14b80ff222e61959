"""The thread that writes the log to disk, one fsync at a time.

Writes that arrive during an fsync are batched into the next one. This provides group commit without
timers, with a single hand-off to the event loop per commit.

The thread exits after any failure (rule D4 in ``_consensus.core.contract``), because a retried
fsync reports success for pages that the kernel has already dropped (Rebello et al., ATC 2020).
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final, TypeVarTuple

from waypost._consensus.core.contract import Write
from waypost._consensus.storage.wal import Wal
from waypost.errors import ReadOnly

_MARK_AFTER_SECONDS: Final = 0.005
"""How long the log must be idle before ``Wal.mark`` records the commit index.

A busy log does not need this extra record, because each new batch carries the same information. A
killed node may forget the commits of this period, so it is barely longer than a commit takes.
"""
_SYNC_AFTER_SECONDS: Final = 1.0
"""How long the log must be idle before the recorded commit index is synced.

A write that arrives during this sync has to wait, so the delay is long enough to spare a busy log.
"""
_SPACE_CHECK_INTERVAL_S: Final = 0.5
"""The interval between attempts to write while the disk is full.

The interval is short enough for writes to resume soon after space is freed, but avoids a busy loop.
"""
_WAIT_S: Final = 2.0
"""How long a failing node waits for its last writes. A hung disk must not keep it from exiting."""
_Job = Callable[[], None]
Ts = TypeVarTuple("Ts")


class DiskThread:
    """A thread that performs all writes to the write-ahead log."""

    def __init__(
        self,
        wal: Wal,
        loop: asyncio.AbstractEventLoop,
        *,
        on_durable: Callable[[int, int], None],
        on_failed: Callable[[BaseException], None],
        on_space: Callable[[bool], None],
        on_synced: Callable[[float], None],
    ) -> None:
        self._wal = wal
        self._loop = loop
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._on_space = on_space

        self._queue: SimpleQueue[Write | _Job | None] = SimpleQueue()
        """The writes and jobs for the thread. None tells the thread to stop."""
        self._writes: list[Write] = []
        """The writes that have left the queue, but are not on the disk yet."""
        self._timeout: float | None = _MARK_AFTER_SECONDS
        """How long the next step waits for work, in seconds. None means without a limit."""
        self._has_space = wal.has_room(1)
        self._applied = 0
        self._is_idle = False
        """True if the thread last woke up without a write, so it may now wait for a long time."""
        self._preparing: threading.Thread | None = None

        self.syncs = 0
        self._on_synced = on_synced
        """Called on the disk thread with the duration of each sync, in seconds."""
        self.seconds = 0.0

        self._stopped = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="waypost-disk", daemon=True)
        self._thread.start()

    def submit(self, write: Write) -> None:
        """Queue a write for the disk thread.

        When the write is durable, the ``on_durable`` callback is called on the event loop.
        """
        self._queue.put(write)

    def note_applied(self, index: int) -> None:
        """Record ``index`` as the commit index with the next write, or soon if there is none."""
        self._applied = index
        if self._is_idle:
            self._is_idle = False
            self._queue.put(lambda: None)  # An empty job wakes the thread.

    async def run(self, job: _Job) -> None:
        """Run ``job`` on the disk thread after all queued items, and wait for it to finish."""
        done: asyncio.Future[None] = self._loop.create_future()

        def perform() -> None:
            try:
                job()
            except Exception as error:  # noqa: BLE001 - raised in the awaiting task
                self._call(done.set_exception, error)
            else:
                self._call(done.set_result, None)

        self._queue.put(perform)
        await done

    def wait(self) -> None:
        """Block the event loop until the queued writes are done, so that nothing else can run."""
        done = threading.Event()
        self._queue.put(done.set)
        done.wait(_WAIT_S)

    async def stop(self) -> None:
        """Flush the queued writes and stop the thread."""
        self._queue.put(None)
        await self._stopped.wait()

    def _run(self) -> None:
        while self._step():
            pass

    def _step(self) -> bool:
        """Wait for work and perform it. Return False once the thread has stopped or failed."""
        try:
            if self._work():
                return True
        except BaseException as error:  # noqa: BLE001 - every failure must stop the node
            self._call(self._on_failed, error)
        self._call(self._stopped.set)
        return False

    def _work(self) -> bool:
        """Wait for queued items, and perform the writes and then the jobs.

        Return False if the thread was told to stop.
        """
        items, applied = self._take(self._timeout)
        self._writes += [item for item in items if isinstance(item, Write)]
        if not self._writes:
            # The log counts as idle only if the wait ended with a timeout.
            waited = 0 if items or self._timeout is None else self._timeout
            self._timeout = self._rest(applied, waited=waited)
        elif self._write(self._writes, applied):
            self._writes = []
            self._timeout = _MARK_AFTER_SECONDS
        else:
            self._timeout = _SPACE_CHECK_INTERVAL_S

        for item in items:
            if item is not None and not isinstance(item, Write):
                item()

        if any(item is None for item in items):
            # If a full disk has left writes undone, ``applied`` may refer to entries that are not
            # on the disk. Pass 0, which leaves the stored commit index unchanged.
            self._wal.mark(0 if self._writes else applied)
            self._wal.sync_commit()
            return False

        self._prepare()
        return True

    def _take(self, timeout: float | None) -> tuple[list[Write | _Job | None], int]:
        """Wait up to ``timeout`` seconds, and return all queued items and the applied index."""
        items: list[Write | _Job | None] = []
        with contextlib.suppress(Empty):
            items.append(self._queue.get(timeout=timeout))
        has_write = bool(items) and isinstance(items[0], Write)
        self._is_idle = not has_write

        # Read the index before draining the queue. Otherwise, it could refer to an entry whose
        # write is still queued, and mark the entry that this write replaces as committed.
        applied = self._applied
        with contextlib.suppress(Empty):
            while True:
                items.append(self._queue.get_nowait())
        return items, applied

    def _rest(self, applied: int, *, waited: float) -> float | None:
        """Record the commit index of an idle log, and return how long to wait for more work."""
        self._wal.mark(applied)
        if waited < _SYNC_AFTER_SECONDS and self._has_space:
            return _SYNC_AFTER_SECONDS
        self._wal.sync_commit()
        return _SPACE_CHECK_INTERVAL_S if self._needs_segment else None

    def _write(self, writes: list[Write], applied: int) -> bool:
        """Write and sync one batch. Return False if the disk is full."""
        begun = time.perf_counter()
        try:
            durable = self._wal.write(writes, applied)
        except ReadOnly:
            # The disk is full, and nothing was written. The consensus core expects every write to
            # succeed eventually, so the caller retries these writes when space is available.
            self._found_space(False)
            return False

        seconds = time.perf_counter() - begun
        self._on_synced(seconds)
        self.seconds += seconds
        self.syncs += 1
        self._call(self._on_durable, durable, len(writes))
        return True

    @property
    def _needs_segment(self) -> bool:
        # Only a prepared segment shows that a full disk has space again.
        return self._wal.needs_segment or not self._has_space

    def _prepare(self) -> None:
        """Preallocate the next log segment on a separate thread, so that writes are not delayed."""
        if self._needs_segment and (self._preparing is None or not self._preparing.is_alive()):
            self._preparing = threading.Thread(
                target=self._reserve, name="waypost-segment", daemon=True
            )
            self._preparing.start()

    def _reserve(self) -> None:
        try:
            self._wal.prepare()
        except ReadOnly:
            self._found_space(False)
        except Exception as error:  # noqa: BLE001 - every failure must stop the node
            self._call(self._on_failed, error)
        else:
            self._found_space(True)

    def _found_space(self, has_space: bool) -> None:
        if has_space != self._has_space:
            self._has_space = has_space
            self._call(self._on_space, has_space)

    def _call(self, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        with contextlib.suppress(RuntimeError):  # The event loop may already be closed.
            self._loop.call_soon_threadsafe(callback, *args)
