"""Tests for the task that runs the handler of an HTTP request."""

import asyncio
import gc
import weakref
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any

import pytest

from waypost._server.api.http_server.eager_task import EagerTask

NAME: ContextVar[str] = ContextVar("name", default="")


async def start(work: Coroutine[Any, Any, None]) -> tuple[EagerTask, asyncio.Future[Any]]:
    """Start a task from a callback, and return it with a future for the error that ends it."""
    loop = asyncio.get_running_loop()
    ended = loop.create_future()
    task = EagerTask(loop, work, ended.set_result)
    loop.call_soon(task.start)
    await asyncio.sleep(0)
    return task, ended


async def test_synchronous_coroutine_ends_inline_in_its_own_context() -> None:
    async def work() -> None:
        assert NAME.get() == ""
        NAME.set("inner")

    NAME.set("outer")
    task, ended = await start(work())

    assert (task.done(), ended.result(), NAME.get()) == (True, None, "outer")


async def test_timeouts_and_task_groups_work() -> None:
    async def fail() -> None:
        raise KeyError

    async def work() -> None:
        NAME.set("inner")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        assert NAME.get() == "inner"
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            await asyncio.Event().wait()

    _, ended = await start(work())

    assert (await ended).subgroup(KeyError)


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_cancel_raises_inside_the_coroutine(*, is_waiting: bool) -> None:
    async def work() -> None:
        async with asyncio.timeout(60):
            while True:
                await (asyncio.Event().wait() if is_waiting else asyncio.sleep(0))

    task, ended = await start(work())
    task.cancel()

    assert isinstance(await ended, asyncio.CancelledError)


async def test_task_that_starts_inside_another_task_runs_later() -> None:
    loop = asyncio.get_running_loop()
    ended = loop.create_future()
    EagerTask(loop, asyncio.sleep(0), ended.set_result).start()

    assert await ended is None


async def test_failed_coroutine_is_freed_without_garbage_collection() -> None:
    async def work(held: asyncio.Event) -> None:
        raise KeyError(held)

    loop, held = asyncio.get_running_loop(), asyncio.Event()
    reference = weakref.ref(held)
    loop.call_soon(EagerTask(loop, work(held), lambda _: None).start)
    del held
    gc.disable()
    try:
        await asyncio.sleep(0)
        assert reference() is None
    finally:
        gc.enable()


async def test_callback_does_not_see_the_context_of_the_coroutine() -> None:
    async def work() -> None:
        NAME.set("inner")
        await asyncio.sleep(0)

    loop = asyncio.get_running_loop()
    ended = loop.create_future()
    EagerTask(loop, work(), lambda _: ended.set_result(NAME.get())).start()

    assert await ended == ""
