"""Does long work in pieces, between which the event loop serves everybody else.

The catalog goes on changing between two pieces.  So a long answer names the revision at which it
began: everything in it is at least that new.
"""

import asyncio
import heapq
from collections.abc import AsyncIterator, Iterable, Iterator
from time import thread_time
from typing import Any, Final, TypeVar

TIME_SLICE_S: Final = 0.002
"""Of processor time, so that a short answer is one piece however busy the machine is."""
CHUNK_BYTES: Final = 65_536
_SORTED_AT_ONCE: Final = 4_096
_T = TypeVar("_T")


async def cooperatively(items: Iterable[_T]) -> AsyncIterator[_T]:
    """Go through items, and pause whenever making and using them has taken ``TIME_SLICE_S``."""
    until_s = thread_time() + TIME_SLICE_S
    for item in items:
        yield item
        if thread_time() > until_s:
            await asyncio.sleep(0)
            until_s = thread_time() + TIME_SLICE_S


async def sorted_cooperatively(items: Iterable[_T]) -> Iterable[_T]:
    """Sort short runs of items.  They are merged as the result is read."""
    runs: list[list[Any]] = [[]]
    async for item in cooperatively(items):
        if len(runs[-1]) == _SORTED_AT_ONCE:
            runs[-1].sort()
            runs.append([])
        runs[-1].append(item)
    runs[-1].sort()
    return heapq.merge(*runs)


async def json_array(items: Iterable[bytes]) -> list[bytes]:
    """Make an array of values that are encoded as they are read, as the pieces of a body.

    An empty value is left out.  It lets a filter that finds nothing for a while pause, too.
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
    """Join small parts of a body, so that each write is worth its while."""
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
