"""Split long-running work into chunks, so that the event loop can serve other requests.

The catalog may change between chunks. A long response therefore reports the catalog revision from
when the response was started. All data in the response is at least as recent as that revision.
"""

import asyncio
import heapq
from collections.abc import AsyncIterator, Iterable, Iterator
from time import thread_time
from typing import Any, Final, TypeVar

TIME_SLICE_S: Final = 0.002
"""How long a task may run before it yields to the event loop.

The time slice is measured in CPU time, so a busy machine does not cause short responses to be
split.
"""
CHUNK_BYTES: Final = 65_536
"""The target size of a response chunk. It matches asyncio's default write buffer limit."""
_SORTED_AT_ONCE: Final = 4_096
"""The number of items to sort at a time. Sorting this many items takes about ``TIME_SLICE_S``."""
_T = TypeVar("_T")


async def cooperatively(items: Iterable[_T]) -> AsyncIterator[_T]:
    """Iterate over items, yielding to the event loop after every ``TIME_SLICE_S`` of work."""
    until_s = thread_time() + TIME_SLICE_S
    for item in items:
        yield item
        if thread_time() > until_s:
            await asyncio.sleep(0)
            until_s = thread_time() + TIME_SLICE_S


async def sorted_cooperatively(items: Iterable[_T]) -> Iterable[_T]:
    """Sort items in short runs, and return an iterator that merges the runs lazily."""
    runs: list[list[Any]] = [[]]
    async for item in cooperatively(items):
        if len(runs[-1]) == _SORTED_AT_ONCE:
            runs[-1].sort()
            runs.append([])
        runs[-1].append(item)
    runs[-1].sort()
    return heapq.merge(*runs)


async def json_array(items: Iterable[bytes]) -> list[bytes]:
    """Build a JSON array from lazily encoded values, and return it as a list of chunks.

    Empty values are skipped. A filter can yield an empty value for each item that it rejects, so
    that this function still yields to the event loop during a long run of rejected items.
    """
    chunks, chunk, separator = list[bytes](), bytearray(b"["), b""
    async for item in cooperatively(items):
        if item:
            chunk += separator + item
            separator = b","
        if len(chunk) >= CHUNK_BYTES:
            chunks.append(bytes(chunk))
            chunk.clear()
    return [*chunks, bytes(chunk) + b"]"]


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
