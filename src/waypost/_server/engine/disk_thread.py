"""The thread that writes the log to disk, one fsync at a time.

Writes that arrive during an fsync are batched into the next one. This provides group commit without
timers, with a single hand-off to the event loop per commit.

The thread exits after any failure (rule D4 in ``_consensus.core.contract``), because a retried
fsync reports success for pages that the kernel has already dropped (Rebello et al., ATC 2020).
"""

import asyncio
import contextlib
import enum
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple

from waypost._consensus.core.contract import Write
from waypost._consensus.storage.wal import Wal
from waypost.errors import ReadOnly

# How long the log must be idle before `Wal.record_progress` records the commit index. A busy log
# does not need this extra record, because each new batch carries the same information. A killed
# node may forget the commits of this period, so it is barely longer than a commit takes.
_MARK_AFTER_SECONDS: Final = 0.005

# How long the log must be idle before the recorded commit index is synced. A write that arrives
# during this sync has to wait, so the delay is long enough to spare a busy log.
_SYNC_AFTER_SECONDS: Final = 1.0

# The interval between attempts while the disk is full or the next log segment is missing. It lets
# writes resume soon after space is freed, but avoids a busy loop.
_SPACE_CHECK_INTERVAL_S: Final = 0.5

# How long a failing node waits for its last writes. A hung disk must not keep it from exiting.
_WAIT_S: Final = 2.0

_Job = Callable[[], None]


class _Phase(enum.Enum):
    """What the thread did in its last step."""

    WROTE = enum.auto()  # A batch was written. If no write follows, the thread marks the log.

    # The commit index was recorded without a sync. If no work follows, the thread syncs it.
    MARKED = enum.auto()

    SYNCED = enum.auto()  # The commit index is durable, and nothing is left to do.

    # The commit index is durable, but the next log segment has yet to be preallocated.
    NEEDS_SEGMENT = enum.auto()

    DISK_FULL = enum.auto()  # A batch could not be written, and will be retried.


# How long the thread waits for work in each phase. None means without a limit.
_TIMEOUT_S: Final[dict[_Phase, float | None]] = {
    _Phase.WROTE: _MARK_AFTER_SECONDS,
    _Phase.MARKED: _SYNC_AFTER_SECONDS,
    _Phase.SYNCED: None,
    _Phase.NEEDS_SEGMENT: _SPACE_CHECK_INTERVAL_S,
    _Phase.DISK_FULL: _SPACE_CHECK_INTERVAL_S,
}


class _Work(NamedTuple):
    writes: list[Write]
    jobs: list[_Job]
    must_stop: bool
    timed_out: bool  # True if nothing at all was queued.
    applied: int  # The index to record as the commit index.


class DiskThread:
    """Performs all writes to the write-ahead log.

    In each step, the thread waits for work, writes one batch, and runs the queued jobs. If there is
    nothing to write, it marks the log with the commit index instead, without a sync. A log that
    becomes idle passes through the phases WROTE, MARKED and SYNCED.
    """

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
        """Start the thread.

        Args:
            loop: The event loop on which all callbacks except ``on_synced`` run.
            on_durable: Receives the last durable sequence number and the batch's number of writes.
            on_failed: Receives an error that must stop the node.
            on_space: Receives False when the disk becomes full, and True when it has space again.
            on_synced: Receives the duration of each sync in seconds, on the disk thread.
        """
        self._wal = wal
        self._loop = loop
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._on_space = on_space
        self._on_synced = on_synced

        # The writes and jobs for the thread. None tells the thread to stop.
        self._queue: SimpleQueue[Write | _Job | None] = SimpleQueue()

        # The writes that have left the queue, but are not on the disk yet.
        self._unwritten: list[Write] = []

        self._phase = _Phase.WROTE
        self._has_space = wal.has_room(1)
        self._applied = 0  # The index of the last applied entry, recorded as the commit index.

        # True if the thread last woke up without a write, so it may now wait for a long time.
        self._is_idle = False

        self._preallocating: threading.Thread | None = None

        self.syncs = 0  # The number of batches that have been written and synced.
        self.seconds = 0.0  # The total time that writing and syncing the batches took.

        self._stopped = asyncio.Event()
        self._thread = threading.Thread(
            target=self._run_until_stopped, name="waypost-disk", daemon=True
        )
        self._thread.start()

    def submit(self, write: Write) -> None:
        self._queue.put(write)

    def note_applied(self, index: int) -> None:
        """Record ``index`` as the commit index with the next write, or soon if there is none."""
        # No lock is needed. This method sets ``_applied`` and then reads ``_is_idle``, while the
        # thread does the opposite. Either the thread sees the new index, or this method sees that
        # the thread is idle. A thread that is not idle has a timeout, and reads the index after it.
        self._applied = index
        if self._is_idle:
            self._is_idle = False
            self._queue.put(lambda: None)  # An empty job wakes the thread.

    async def run_job(self, job: _Job) -> None:
        """Run ``job`` on the disk thread after all queued items, and wait for it to finish."""
        done: asyncio.Future[None] = self._loop.create_future()

        def perform() -> None:
            try:
                job()
            except Exception as error:  # noqa: BLE001 - raised in the awaiting task
                self._call_on_loop(done.set_exception, error)
            else:
                self._call_on_loop(done.set_result, None)

        self._queue.put(perform)
        await done

    def block_until_written(self) -> None:
        """Block the event loop until the queued writes are done, so that nothing else can run."""
        done = threading.Event()
        self._queue.put(done.set)
        done.wait(_WAIT_S)

    async def stop(self) -> None:
        """Flush the queued writes and stop the thread."""
        self._queue.put(None)
        await self._stopped.wait()

    def _run_until_stopped(self) -> None:
        while self._step():
            pass

    def _step(self) -> bool:
        """Wait for work and perform it. Return False once the thread has stopped or failed."""
        try:
            if self._perform(self._wait_for_work()):
                return True
        except BaseException as error:  # noqa: BLE001 - every failure must stop the node
            self._call_on_loop(self._on_failed, error)
        self._call_on_loop(self._stopped.set)
        return False

    def _wait_for_work(self) -> _Work:
        """Wait for at most the current phase's timeout, and take all queued items."""
        try:
            items = [self._queue.get(timeout=_TIMEOUT_S[self._phase])]
        except Empty:
            items = []
        # Set the flag before reading ``_applied`` (see ``note_applied``). A write may be further
        # back in the queue, but a flag that is wrongly True only causes an extra wake-up.
        was_woken_by_write = bool(items) and isinstance(items[0], Write)
        self._is_idle = not was_woken_by_write

        # Read the index before draining the queue, so that all writes up to that index are among
        # the items or on the disk. Otherwise, the disk could still have an older entry at that
        # index, which a queued write is about to replace, and that entry would count as committed.
        applied = self._applied
        while not self._queue.empty():  # No other thread takes items.
            items.append(self._queue.get_nowait())

        writes: list[Write] = []
        jobs: list[_Job] = []
        must_stop = False
        for item in items:
            if isinstance(item, Write):
                writes.append(item)
            elif item is None:
                must_stop = True
            else:
                jobs.append(item)
        return _Work(writes, jobs, must_stop, timed_out=not items, applied=applied)

    def _perform(self, work: _Work) -> bool:
        """Perform the writes and then the jobs. Return False if the thread was told to stop."""
        self._unwritten += work.writes
        if not self._unwritten:
            self._phase = self._mark_idle_log(work)
        elif self._write(self._unwritten, work.applied):
            self._unwritten = []
            self._phase = _Phase.WROTE
        else:
            self._phase = _Phase.DISK_FULL

        for job in work.jobs:
            job()

        if work.must_stop:
            # If a full disk has left writes undone, ``applied`` may refer to entries that are not
            # on the disk. Pass 0, which leaves the stored commit index unchanged.
            self._wal.record_progress(0 if self._unwritten else work.applied)
            self._wal.sync_commit()
            return False

        self._start_preallocation()
        return True

    def _mark_idle_log(self, work: _Work) -> _Phase:
        """Record the commit index of an idle log, sync it when due, and return the next phase."""
        self._wal.record_progress(work.applied)
        is_sync_due = self._phase is _Phase.MARKED and work.timed_out
        # A full disk skips MARKED, so that the thread checks for space at the shorter interval.
        if not is_sync_due and self._has_space:
            return _Phase.MARKED

        self._wal.sync_commit()
        return _Phase.NEEDS_SEGMENT if self._needs_segment else _Phase.SYNCED

    def _write(self, writes: list[Write], applied: int) -> bool:
        """Write and sync one batch. Return False if the disk is full."""
        begun = time.perf_counter()
        try:
            durable = self._wal.write(writes, applied)
        except ReadOnly:
            # The disk is full, and nothing was written. The consensus core expects every write to
            # succeed eventually, so the caller retries these writes when space is available.
            self._report_space(has_space=False)
            return False

        seconds = time.perf_counter() - begun
        self._on_synced(seconds)
        self.seconds += seconds
        self.syncs += 1
        self._call_on_loop(self._on_durable, durable, len(writes))
        return True

    @property
    def _needs_segment(self) -> bool:
        # Only a prepared segment shows that a full disk has space again.
        return self._wal.needs_segment or not self._has_space

    def _start_preallocation(self) -> None:
        """Preallocate the next log segment on a separate thread, so that writes are not delayed."""
        if not self._needs_segment:
            return
        if self._preallocating is None or not self._preallocating.is_alive():
            self._preallocating = threading.Thread(
                target=self._preallocate, name="waypost-segment", daemon=True
            )
            self._preallocating.start()

    def _preallocate(self) -> None:
        try:
            self._wal.prepare()
        except ReadOnly:
            self._report_space(has_space=False)
        except Exception as error:  # noqa: BLE001 - every failure must stop the node
            self._call_on_loop(self._on_failed, error)
        else:
            self._report_space(has_space=True)

    def _report_space(self, *, has_space: bool) -> None:
        if has_space != self._has_space:
            self._has_space = has_space
            self._call_on_loop(self._on_space, has_space)

    def _call_on_loop[*Ts](self, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        with contextlib.suppress(RuntimeError):  # The event loop may already be closed.
            self._loop.call_soon_threadsafe(callback, *args)
