"""Stop the work for a response when its client disconnects."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from waypost._server.api.http_server.request import Request


async def run_until_disconnect(
    work: Coroutine[Any, Any, None], request: Request, *ends: Coroutine[Any, Any, object]
) -> None:
    """Run ``work`` until it finishes, the client disconnects, or one of ``ends`` returns.

    Exceptions from ``work`` propagate to the caller.
    """
    tasks: list[asyncio.Future[Any]] = [
        asyncio.create_task(coroutine) for coroutine in (work, *ends)
    ]
    tasks.append(request.disconnected())

    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        work_result, *_ = await asyncio.gather(*tasks, return_exceptions=True)

    if isinstance(work_result, Exception):
        raise work_result
