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

_MARK_AFTER_SECONDS: Final = 0.05
"""How long the log must be idle before ``Wal.mark`` records that all writes are durable.

A busy log does not need this extra record, because each new batch carries the same information.
"""
_SPACE_CHECK_INTERVAL_S: Final = 0.5
"""The interval between attempts to write while the disk is full.

The interval is short enough for writes to resume soon after space is freed, but avoids a busy loop.
"""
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
    ) -> None:
        self._wal = wal
        self._loop = loop
        self._on_durable = on_durable
        self._on_failed = on_failed
        self._on_space = on_space
        self._queue: SimpleQueue[Write | _Job | None] = SimpleQueue()
        self._has_space = True
        self._preparing: threading.Thread | None = None
        self.syncs = 0
        self.on_synced: Callable[[float], None] = lambda _: None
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

    async def stop(self) -> None:
        """Flush the queued writes and stop the thread."""
        self._queue.put(None)
        await self._stopped.wait()

    def _run(self) -> None:
        try:
            self._work()
        except BaseException as error:  # noqa: BLE001 - every failure must stop the node
            self._call(self._on_failed, error)
        finally:
            self._call(self._stopped.set)

    def _work(self) -> None:
        is_marked = True
        held_back: list[Write] = []
        while True:
            items = self._take(self._wait_timeout(is_marked))
            if not items:
                if not is_marked:
                    self._wal.mark()
                    is_marked = True
                self._prepare()
            writes = held_back + [item for item in items if isinstance(item, Write)]
            if writes and self._write(writes):
                is_marked = False
                held_back = []
            else:
                held_back = writes
            for item in items:
                if item is not None and not isinstance(item, Write):
                    item()
            if any(item is None for item in items):
                return

    def _take(self, timeout: float | None) -> list[Write | _Job | None]:
        """Wait up to ``timeout`` seconds for an item, then remove and return all queued items."""
        items: list[Write | _Job | None] = []
        with contextlib.suppress(Empty):
            items.append(self._queue.get(timeout=timeout))
            while True:
                items.append(self._queue.get_nowait())
        return items

    def _write(self, writes: list[Write]) -> bool:
        begun = time.perf_counter()
        try:
            durable = self._wal.write(writes)
        except ReadOnly:
            # The disk is full, and nothing was written. The consensus core expects every write to
            # succeed eventually, so the caller retries these writes when space is available.
            self._found_space(False)
            return False
        self.on_synced(seconds := time.perf_counter() - begun)
        self.seconds += seconds
        self.syncs += 1
        self._call(self._on_durable, durable, len(writes))
        self._prepare()
        return True

    def _wait_timeout(self, is_marked: bool) -> float | None:
        if not is_marked:
            return _MARK_AFTER_SECONDS
        return None if self._has_space else _SPACE_CHECK_INTERVAL_S

    def _prepare(self) -> None:
        """Preallocate the next log segment on a separate thread, so that writes are not delayed."""
        if self._wal.needs_segment and (self._preparing is None or not self._preparing.is_alive()):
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
