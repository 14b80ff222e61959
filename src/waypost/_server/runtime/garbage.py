"""Run the cyclic garbage collector in pauses that are too short to stall the event loop.

Python starts a collection when allocations exceed deallocations by a threshold. Blocking queries
free as many objects as they allocate, so the young generations can grow to a million objects
unnoticed, and collecting them takes most of a second. A node therefore collects them whenever it
has used a certain amount of CPU time, which an idle node rarely does.

A full collection cannot be split, so it runs only in these cases:

- It is expected to be short, and the heap has grown noticeably.
- The heap has doubled, not counting the memory of the open connections.
- The heap has grown by more than the open connections explain, and ``FULL_S`` has passed since the
  last full collection.

The heap is measured in memory blocks, as counted by ``sys.getallocatedblocks``.
"""

import gc
import sys
from collections import deque
from collections.abc import Callable
from time import monotonic, thread_time
from typing import Final, NamedTuple

from waypost._server.runtime.scheduler import scheduler

# The CPU time between collections of the young generations. Collecting objects takes less time than
# creating them, so the interval bounds the pause.
YOUNG_S: Final = 0.025

# The minimum interval between expensive full collections on a heap that grows slowly. Closed
# connections leave reference cycles behind. Without these collections, a node with short-lived
# clients would grow for hours, until its heap had doubled.
FULL_S: Final = 300.0

# The threshold for automatic collections, which only matters during one long callback.
_YOUNG_THRESHOLD: Final = 10_000

_NEVER: Final = 2**31 - 1  # The highest threshold, which disables automatic full collections.
_CHECK_EVERY: Final = 5  # The fewest young collections between two checks of the heap's size.

# The minimum time between two checks of the heap's size. A check can end in a cheap full
# collection, so this limits such collections to 1% of the time.
_CHECK_S: Final = 2.5

_CHEAP_S: Final = 0.02  # The expected pause below which a full collection counts as cheap.

# The time that a full collection takes for each new memory block, on a slow machine.
_BLOCK_S: Final = 0.3e-6

# The growth of the heap below which a full collection cannot free much. It is about 500 KB.
_GROWTH_BLOCKS: Final = 5_000

# The number of measurements over which the peak number of connections is taken. Requests can
# briefly outlive their connection, so the current number would be too low.
_PEAK_CHECKS: Final = 60

# A generous estimate of the memory blocks of one connection with a request in progress.
_CONNECTION_BLOCKS: Final = 400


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
    expected_pause_s = last_s + growth * _BLOCK_S
    if expected_pause_s < _CHEAP_S:
        return growth > _GROWTH_BLOCKS

    unexplained_growth = growth - connections * _CONNECTION_BLOCKS
    if since_s >= FULL_S:
        return unexplained_growth > _GROWTH_BLOCKS
    return unexplained_growth > last_blocks  # The heap has doubled.


class _FullCollection(NamedTuple):
    blocks_left: int
    cpu_s: float  # The CPU time that the collection took.
    ended_at_s: float


class Collector:
    """Collects the garbage of the running event loop."""

    def __init__(self, connections: Callable[[], int]) -> None:
        """Create the collector. ``connections`` returns the number of open connections."""
        self._connections = connections
        # The number of open connections at each recent check of the heap.
        self._connection_counts = deque[int](maxlen=_PEAK_CHECKS)
        self._young_collected_at_cpu_s = thread_time()
        self._young_collections_since_check = 0
        self._heap_checked_at_s = monotonic()
        self._last_full = _FullCollection(
            blocks_left=sys.getallocatedblocks(), cpu_s=0.0, ended_at_s=monotonic()
        )

    def start(self) -> None:
        """Collect from now on, whenever the scheduler measures the CPU time."""
        scheduler().stall_meter.on_measured = self._collect_if_due

    def _collect_if_due(self, cpu_s: float) -> None:
        """Collect the young generations if it is time. ``cpu_s`` is the thread's CPU time."""
        if cpu_s - self._young_collected_at_cpu_s < YOUNG_S:
            return

        gc.collect(1)  # Generations 0 and 1 are the young ones.
        self._young_collections_since_check += 1

        has_enough_collections = self._young_collections_since_check >= _CHECK_EVERY
        if has_enough_collections and monotonic() - self._heap_checked_at_s >= _CHECK_S:
            self._young_collections_since_check = 0
            self._heap_checked_at_s = monotonic()
            self._check_heap()
        self._young_collected_at_cpu_s = thread_time()

    def _check_heap(self) -> None:
        """Run a full collection if the heap has grown enough."""
        self._connection_counts.append(self._connections())
        is_due = is_full_collection_due(
            blocks=sys.getallocatedblocks(),
            last_blocks=self._last_full.blocks_left,
            last_s=self._last_full.cpu_s,
            connections=max(self._connection_counts),
            since_s=monotonic() - self._last_full.ended_at_s,
        )
        if not is_due:
            return

        began_s = thread_time()
        gc.collect()
        self._last_full = _FullCollection(
            blocks_left=sys.getallocatedblocks(),
            cpu_s=thread_time() - began_s,
            ended_at_s=monotonic(),
        )
