"""Clients that hang up before their answer is complete."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from starlette.types import Receive


class ClientGone(Exception):
    """The client hung up and needs no answer."""


async def disconnected(receive: Receive) -> None:
    """Wait until the client has hung up; what is left of its body is thrown away."""
    while (await receive())["type"] != "http.disconnect":
        pass


async def run_until_disconnect(
    work: Coroutine[Any, Any, None], receive: Receive, *ends: Coroutine[Any, Any, object]
) -> None:
    """Run ``work`` to its end, or until the client hangs up or one of ``ends`` returns.

    Raises what ``work`` raises.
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
