"""Detect clients that disconnect before their response is complete."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from starlette.types import Receive


class ClientGone(Exception):
    """The client disconnected, so no response is needed."""


async def disconnected(receive: Receive) -> None:
    """Wait until the client disconnects, discarding the rest of the request body."""
    while (await receive())["type"] != "http.disconnect":
        pass


async def run_until_disconnect(
    work: Coroutine[Any, Any, None], receive: Receive, *ends: Coroutine[Any, Any, object]
) -> None:
    """Run ``work`` until it finishes, the client disconnects, or one of ``ends`` returns.

    Exceptions from ``work`` propagate to the caller.
    """
    tasks = [asyncio.create_task(each) for each in (work, disconnected(receive), *ends)]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        result, *_ = await asyncio.gather(*tasks, return_exceptions=True)
    if isinstance(result, Exception):
        raise result
