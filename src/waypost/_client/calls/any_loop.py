"""Waiting that works on asyncio and on Trio.

AnyIO is imported only outside asyncio. The client libraries that support Trio depend on it.
"""

import asyncio
from collections.abc import Callable

lazy import anyio
lazy import anyio.to_thread


def asyncio_loop() -> asyncio.AbstractEventLoop | None:
    """Return the running asyncio event loop, or None on Trio."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def sleep(seconds: float) -> None:
    if asyncio_loop() is not None:
        return await asyncio.sleep(seconds)
    return await anyio.sleep(seconds)


async def to_thread[T](function: Callable[[], T]) -> T:
    if asyncio_loop() is not None:
        return await asyncio.to_thread(function)
    return await anyio.to_thread.run_sync(function)
