import asyncio

import pytest

from waypost._cli.requests_ahead import requests_ahead
from waypost.errors import Denied, Unavailable


async def test_first_awaited_error_wins_and_ends_the_other_requests() -> None:
    has_failed = asyncio.Event()

    async def fail_early() -> None:
        has_failed.set()
        raise Unavailable("early")

    async def fail_late() -> None:
        await has_failed.wait()
        raise Denied("late")

    async def read() -> None:
        async with requests_ahead() as ahead:
            late = ahead.start(fail_late())
            early = ahead.start(fail_early())
            endless = ahead.start(asyncio.Event().wait())
            await late
            await early
            await endless

    # The runner also fails a test that leaves a task or an unretrieved error.
    with pytest.raises(Denied, match="late"):
        await read()
