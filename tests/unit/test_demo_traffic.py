"""The background tasks of the demo cannot fail unnoticed."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from waypost._cli.demo.traffic import Traffic

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("failing", ["call", "display"])
async def test_error_in_background_task_is_raised(failing: str) -> None:
    has_failed = asyncio.Event()

    async def run(task: str) -> None:
        if task == failing:
            has_failed.set()
            raise LookupError(task)
        await asyncio.Future()

    class Call:
        async def __aenter__(self) -> None:
            await run("call")

        async def __aexit__(self, *_: object) -> None:
            pass

    service: Any = SimpleNamespace(call=Call)

    with pytest.raises(LookupError, match=failing):
        async with Traffic(service).running(run("display")):
            await has_failed.wait()
