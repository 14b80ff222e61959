"""Tasks that work on the same key take turns."""

import asyncio
from contextlib import nullcontext

import pytest

from waypost._server.runtime.locks import KeyLocks


@pytest.mark.parametrize("has_turn", [False, True])
async def test_canceled_waiter_passes_the_lock_on(has_turn: bool) -> None:
    locks, events, may_end = KeyLocks(), list[str](), asyncio.Event()

    async def hold() -> None:
        await may_end.wait()
        events.append("holder")
        if has_turn:
            asyncio.get_running_loop().call_soon(canceled.cancel)
        else:
            canceled.cancel()

    async def note(name: str) -> None:
        events.append(name)

    holder = asyncio.create_task(locks.run("a", hold, nullcontext))
    canceled = asyncio.create_task(locks.run("a", lambda: note("canceled"), nullcontext))
    last = asyncio.create_task(locks.run("a", lambda: note("last"), nullcontext))
    await asyncio.create_task(locks.run("b", lambda: note("another key"), nullcontext))
    may_end.set()

    await asyncio.gather(holder, last)
    assert events == ["another key", "holder", "last"]
