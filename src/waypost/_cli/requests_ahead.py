"""Sends a command's independent requests together, so that they cost one round trip."""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import asynccontextmanager
from typing import Any


class RequestsAhead:
    def __init__(self) -> None:
        self.tasks: list[asyncio.Task[Any]] = []

    def start[T](self, request: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(request)
        self.tasks.append(task)
        return task


@asynccontextmanager
async def requests_ahead() -> AsyncGenerator[RequestsAhead]:
    """Let a block start its reads first, and await their results later.

    Unlike in a ``TaskGroup``, an error is raised only where its request is awaited. The order of
    the code therefore decides which error the user sees, and not the order of the responses. The
    requests that the block has not awaited are canceled, and their errors are dropped.
    """
    ahead = RequestsAhead()
    try:
        yield ahead
    finally:
        for task in ahead.tasks:
            task.cancel()
        await asyncio.gather(*ahead.tasks, return_exceptions=True)
