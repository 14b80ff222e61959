"""Run the cyclic garbage collector in pauses that are too short to stall the event loop.

Python starts a collection when allocations exceed deallocations by a threshold. Blocking queries
free as many objects as they allocate, so the young generations can grow to a million objects
unnoticed, and collecting them takes most of a second. A node therefore collects them whenever it
has used a certain amount of CPU time, which an idle node rarely does.

A full collection cannot be split. It runs while it is cheap, and otherwise only when the heap has
grown more than the open connections can explain. It then runs at once if the heap has doubled, and
at most every ``FULL_S`` if the growth is smaller.
"""

import gc
import sys
from collections import deque
from collections.abc import Callable
from time import monotonic, thread_time
from typing import Final

from waypost._server.runtime.scheduler import scheduler

YOUNG_S: Final = 0.025
"""The CPU time between collections of the young generations.

Collecting objects takes less time than creating them, so the interval bounds the pause.
"""
FULL_S: Final = 300.0
"""The minimum interval between expensive full collections on a heap that grows slowly.

Closed connections leave reference cycles behind. Without these collections, a node with short-lived
clients would grow for hours, until its heap had doubled.
"""
_YOUNG_THRESHOLD: Final = 10_000
"""The threshold for automatic collections, which only matters during one long callback."""
_NEVER: Final = 2**31 - 1
_CHECK_S: Final = 2.5
_CHECK_EVERY: Final = 5
"""The time and the young collections between checks of the heap.

A check can end in a cheap full collection, so this limits those to 1% of the time.
"""
_CHEAP_S: Final = 0.02
"""The expected pause below which a full collection counts as cheap."""
_BLOCK_S: Final = 0.3e-6
"""The time that a full collection takes for each new memory block, on a slow machine."""
_GROWTH_BLOCKS: Final = 5_000
"""The growth of the heap below which a full collection cannot free much. It is about 500 KB."""
_PEAK_CHECKS: Final = 60
"""The number of measurements over which the peak number of connections is taken.

Requests can briefly outlive their connection, so the current number would be too low.
"""
_CONNECTION_BLOCKS: Final = 400
"""A generous estimate of the memory blocks of one connection with a request in progress."""


def tune_gc() -> None:
    """Exclude all existing objects from collections, and disable automatic full collections.

    The code and the data that are loaded at startup are long-lived and contain no garbage.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_THRESHOLD, 1, _NEVER)
    gc.enable()


def is_full_collection_due(
    blocks: int, last_blocks: int, last_s: float, connections: int, since_s: float
) -> bool:
    """Return True if a full collection should run on a heap of ``blocks`` memory blocks.

    The previous one ran ``since_s`` seconds ago, took ``last_s`` seconds, and left ``last_blocks``.
    """
    growth = blocks - last_blocks
    if last_s + growth * _BLOCK_S < _CHEAP_S:
        return growth > _GROWTH_BLOCKS
    unexplained = growth - connections * _CONNECTION_BLOCKS
    return unexplained > (_GROWTH_BLOCKS if since_s >= FULL_S else last_blocks)


class Collector:
    """Collects the garbage of the running event loop, once it has been created."""

    def __init__(self, connections: Callable[[], int]) -> None:
        """``connections`` returns the number of open connections."""
        self._connections = connections
        self._counts = deque[int](maxlen=_PEAK_CHECKS)
        """The number of open connections at each recent check of the heap."""
        self._young_cpu_s = thread_time()
        self._young_count = 0
        """The number of young collections since the heap was checked at ``_checked_s``."""
        self._checked_s = monotonic()
        self._full_blocks = sys.getallocatedblocks()
        self._full_s = 0.0
        """The CPU time of the last full collection, which left ``_full_blocks`` blocks."""
        self._full_at_s = monotonic()
        scheduler().on_measured = self._collect_if_due

    def _collect_if_due(self, cpu_s: float) -> None:
        if cpu_s - self._young_cpu_s < YOUNG_S:
            return
        gc.collect(1)
        self._young_count += 1
        if self._young_count >= _CHECK_EVERY and monotonic() - self._checked_s >= _CHECK_S:
            self._young_count = 0
            self._checked_s = monotonic()
            self._check_heap()
        self._young_cpu_s = thread_time()

    def _check_heap(self) -> None:
        self._counts.append(self._connections())
        blocks = sys.getallocatedblocks()
        since_s = monotonic() - self._full_at_s
        if is_full_collection_due(
            blocks, self._full_blocks, self._full_s, max(self._counts), since_s
        ):
            began_s = thread_time()
            gc.collect()
            self._full_blocks = sys.getallocatedblocks()
            self._full_s = thread_time() - began_s
            self._full_at_s = monotonic()
