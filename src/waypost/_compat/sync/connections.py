"""Connect a sync's backend for a single operation, and handle the failures of its connection."""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import asynccontextmanager
from typing import TypeVar, cast

from waypost._compat.sync.backend import Backend
from waypost.errors import Unauthenticated, Unavailable, WaypostError

_T = TypeVar("_T")


@asynccontextmanager
async def connected(backend: Backend) -> AsyncGenerator[None]:
    """Keep a backend connected for the duration of the ``async with`` block.

    The block is entered after the backend has read all instances. If connecting fails, each server
    is tried once before an error is raised.
    """
    settled = asyncio.Event()  # Set once the backend is up to date or every server has failed.

    async def follow() -> WaypostError:
        while True:
            try:
                await in_own_task(backend.follow())
            except Exception as error:  # noqa: BLE001 - each library has its own exceptions
                backend.attempts += 1
                if backend.attempts >= len(backend.location.addresses):
                    settled.set()
                    return user_error(backend, error)

    def on_change(_: object) -> None:
        if backend.is_current:
            settled.set()

    backend.listeners.append(on_change)
    following = asyncio.create_task(follow())

    try:
        await settled.wait()
        if following.done():
            raise following.result()
        yield
    finally:
        following.cancel()
        await asyncio.wait([following])


async def in_own_task(work: Coroutine[None, None, _T]) -> _T:
    """Await ``work`` in a separate task, to isolate the caller from a ``TaskGroup`` failure.

    In Python 3.11.2, a failed ``TaskGroup`` leaves its parent task marked as being canceled. The
    next ``asyncio.timeout`` that expires in that task then raises ``CancelledError`` instead of
    ``TimeoutError``.
    """
    try:
        return await asyncio.create_task(work)
    except Exception as error:
        # If a TaskGroup fails while it is being canceled, it raises its own errors instead of
        # CancelledError. Restore the cancellation here, or the caller would retry and never stop.
        task = asyncio.current_task()
        if task and task.cancelling():
            raise asyncio.CancelledError from error
        raise


def user_error(backend: Backend, error: BaseException) -> WaypostError:
    """Convert a backend's exception, or the first one in a group, to an error for the user."""
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseException", error.exceptions[0])  # pyright: ignore[reportUnknownMemberType]
    if isinstance(error, Unauthenticated):
        return Unauthenticated(f"Registry {backend.name} denied access: {error}")
    return Unavailable(
        f"Registry {backend.name} is unavailable: {str(error) or type(error).__name__}"
    )
