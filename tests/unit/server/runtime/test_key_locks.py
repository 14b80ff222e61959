"""Tasks that work on the same key take turns."""

import asyncio

import pytest

from waypost._server.runtime.key_locks import KeyLocks


@pytest.mark.parametrize("has_turn", [False, True])
async def test_canceled_waiter_passes_the_lock_on(has_turn: bool) -> None:
    locks = KeyLocks()
    await locks.acquire("a")
    canceled, second, third = (asyncio.create_task(locks.acquire("a")) for _ in range(3))
    await asyncio.create_task(locks.acquire("b"))

    if has_turn:
        locks.release("a")
    canceled.cancel()
    if not has_turn:
        locks.release("a")

    await second
    assert not third.done()
    locks.release("a")
    await third
