"""Split long-running work into chunks, so that the event loop can serve other requests.

These helpers share the time budget in ``scheduler``, so any of them may yield after a single item.
The catalog may change between chunks. A long response therefore reports the catalog revision from
when the response was started. All data in the response is at least as recent as that revision.
"""

import heapq
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

from waypost._server.registry.scheduler import Wakeup, scheduler

CHUNK_BYTES: Final = 65_536
"""The target size of a response chunk. It matches asyncio's default write buffer limit."""
_SORTED_AT_ONCE: Final = 4_096
"""The number of items to sort at a time. Sorting this many items takes about one slice."""
_T = TypeVar("_T")


async def pause(*, is_input: bool = False) -> None:
    """Wait for a later slice if the current one is spent. See ``Scheduler.defer``."""
    slices = scheduler()
    if not slices.has_time():
        await Wakeup(slices, is_input=is_input).wake()


async def cooperatively(items: Iterable[_T]) -> AsyncIterator[_T]:
    """Iterate over items, waiting for a later slice whenever the current one is spent."""
    slices = scheduler()
    for item in items:
        yield item
        if not slices.has_time():
            await Wakeup(slices).wake()


async def sorted_cooperatively(
    items: Iterable[_T], key: Callable[[_T], Any] | None = None
) -> Iterable[_T]:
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
    chunks, chunk, separator = list[bytes](), bytearray(start), b""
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
    held: list[bytes] = []
    size = 0
    for part in parts:
        held.append(part)
        size += len(part)
        if size >= CHUNK_BYTES:
            yield b"".join(held)
            held.clear()
            size = 0
    if held:
        yield b"".join(held)
