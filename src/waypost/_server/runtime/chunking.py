"""Split long-running work into chunks, so that the event loop can serve other requests.

These helpers share the current time slice, so any of them may yield after a single item.

The catalog may change between chunks. A long response therefore reports the catalog revision from
when the response was started. All data in the response is at least as recent as that revision.
"""

import heapq
import itertools
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator
from typing import Any, Final

from waypost._server.catalog.rows import Row
from waypost._server.runtime.scheduler import Priority, Wakeup, scheduler

# The target size of a response chunk, which matches asyncio's default write buffer limit.
CHUNK_BYTES: Final = 65_536

# The number of items to sort at a time. Sorting this many items takes about one slice.
_SORTED_AT_ONCE: Final = 4_096

# The number and the total size of rows that the slowest API renders in about 25 ms.
_LARGE_ROWS: Final = 1_000
_LARGE_BYTES: Final = 256 << 10

# The total size of the rows in one step, which makes the overhead of a step negligible.
_BATCH_BYTES: Final = 16 << 10

# A computation that yields wherever it may be paused, and returns its result.
type Steps[T] = Generator[None, None, T]


def at_once[T](steps: Steps[T]) -> T:
    """Run a computation without pausing, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result


async def in_slices[T](steps: Steps[T]) -> T:
    """Run a computation in time slices, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        await pause()


def is_large(rows: list[Row]) -> bool:
    """Return True if a service has too many or too large instances to render in one step."""
    return len(rows) > _LARGE_ROWS or sum(map(len, rows)) > _LARGE_BYTES


def batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Group rows into lists that are small enough to be processed in one step."""
    batch = list[Row]()
    size = 0
    for row in rows:
        batch.append(row)
        size += len(row)
        if size >= _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


async def pause(priority: Priority = Priority.BULK) -> None:
    """Wait for a later slice if the current one is spent."""
    slices = scheduler()
    if not slices.has_time():
        await Wakeup(slices, priority).wake()


async def cooperatively[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over items, waiting for a later slice whenever the current one is spent."""
    slices = scheduler()
    for item in items:
        yield item
        if not slices.has_time():
            await Wakeup(slices).wake()


def in_groups[T](items: Iterable[T]) -> AsyncIterator[tuple[T, ...]]:
    """Iterate in time slices over items that each cost less than a look at the clock."""
    return cooperatively(itertools.batched(items, 128))


async def list_cooperatively[T](items: Iterable[T]) -> list[T]:
    """Collect the items of a lazy iterable in time slices."""
    return [item async for item in cooperatively(items)]


async def sorted_cooperatively[T](
    items: Iterable[T], key: Callable[[T], Any] | None = None
) -> Iterable[T]:
    """Sort items in short runs, and return an iterator that merges the runs lazily."""
    runs: list[list[Any]] = [[]]
    async for item in cooperatively(items):
        if len(runs[-1]) == _SORTED_AT_ONCE:
            runs[-1].sort(key=key)
            runs.append([])
        runs[-1].append(item)
    runs[-1].sort(key=key)
    return heapq.merge(*runs, key=key)


async def json_array(items: Iterable[bytes], start: bytes = b"[", end: bytes = b"]") -> list[bytes]:
    """Build a JSON array from lazily encoded values, and return it as a list of chunks.

    Empty values are skipped. A filter can yield an empty value for each item that it rejects, so
    that this function still yields to the event loop during a long run of rejected items. ``start``
    and ``end`` replace the brackets, to build an object or an array inside another value.
    """
    chunks = list[bytes]()
    chunk = bytearray(start)
    separator = b""
    async for item in cooperatively(items):
        if item:
            chunk += separator + item
            separator = b","
        if len(chunk) >= CHUNK_BYTES:
            chunks.append(bytes(chunk))
            chunk.clear()
    return [*chunks, bytes(chunk) + end]


def joined(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Combine small parts of a body into larger chunks to reduce the number of writes."""
    pending: list[bytes] = []
    size = 0
    for part in parts:
        pending.append(part)
        size += len(part)
        if size >= CHUNK_BYTES:
            yield b"".join(pending)
            pending.clear()
            size = 0
    if pending:
        yield b"".join(pending)
