"""Helpers that use CPU time and count the steps in each iteration of the event loop."""

import asyncio
from time import thread_time


def work(seconds: float) -> None:
    until_s = thread_time() + seconds
    while thread_time() < until_s:
        pass


async def most_per_iteration(tasks: asyncio.Future[list[None]], done: list[int]) -> int:
    most = 0
    while not tasks.done():
        before = len(done)
        await asyncio.sleep(0)
        most = max(most, len(done) - before)
    return most
