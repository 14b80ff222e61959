"""Run the cyclic garbage collector in pauses that are too short to stall the event loop.

Python starts a collection when allocations exceed deallocations by a threshold. Blocking queries
free as many objects as they allocate, so the young generations can grow to a million objects
unnoticed, and collecting them takes most of a second. A node therefore collects them on a timer.

A full collection cannot be split. It runs while it is cheap, and otherwise only when the heap has
grown more than the open connections can explain. It then runs at once if the heap has doubled, and
at most every ``FULL_S`` if the growth is smaller.
"""

import asyncio
import gc
import sys
from collections import deque
from collections.abc import Callable
from time import monotonic, thread_time
from typing import Final

YOUNG_S: Final = 0.025
"""The interval between collections of the young generations.

Collecting objects takes less time than creating them, so the interval bounds the pause.
"""
FULL_S: Final = 300.0
"""The minimum interval between expensive full collections on a heap that grows slowly.

Closed connections leave reference cycles behind. Without these collections, a node with short-lived
clients would grow for hours, until its heap had doubled.
"""
_YOUNG_THRESHOLD: Final = 10_000
"""The threshold for automatic collections, which only matters while the timer cannot fire."""
_NEVER: Final = 2**31 - 1
_CHECK_EVERY: Final = 40
"""The number of young collections after which the heap is measured, which takes a millisecond."""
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


async def collect_garbage(connections: Callable[[], int]) -> None:
    """Collect garbage until canceled. ``connections`` returns the number of open connections."""
    last_blocks, last_s, last_at_s = sys.getallocatedblocks(), 0.0, monotonic()
    counts = deque[int](maxlen=_PEAK_CHECKS)
    while True:
        for _ in range(_CHECK_EVERY):
            await asyncio.sleep(YOUNG_S)
            gc.collect(1)
        counts.append(connections())
        blocks, since_s = sys.getallocatedblocks(), monotonic() - last_at_s
        if is_full_collection_due(blocks, last_blocks, last_s, max(counts), since_s):
            began_s = thread_time()
            gc.collect()
            last_blocks, last_s = sys.getallocatedblocks(), thread_time() - began_s
            last_at_s = monotonic()
