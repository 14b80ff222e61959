"""The handle of a lock, and the ``with`` blocks that hold one in asyncio and in blocking code."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary

from waypost._base.os.client_thread import client_loop_of
from waypost._client.keys.lock_attempt import LockAttempt
from waypost.errors import Invalid, LockBusy

# The open blocks of this context, each with its task or thread. Neither would suffice alone: a new
# task inherits the context, and a pool's thread can begin blocks for several requests.
_Blocks = WeakKeyDictionary[LockAttempt, int]
_BLOCKS: Final = ContextVar[_Blocks]("waypost locks")


class Lock:
    """A lock that this process holds, in the ``with`` block of ``Registry.lock``."""

    def __init__(self, attempt: LockAttempt) -> None:
        self._attempt = attempt

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._attempt.name

    @property
    def token(self) -> int:
        """The fencing token, a 64-bit integer that is higher than that of every earlier holder."""
        return self._attempt.token

    def check(self) -> None:
        """Return if the lock is still held. This sends no request, so it may be called often.

        Raises:
            LockLost: The lock was lost or released, or this process is a fork of its holder.
        """
        if (loss := self._attempt.loss) is not None:
            raise loss

    def __repr__(self) -> str:
        return f"Lock(name={self.name!r}, token={self.token})"


def hold(attempt: LockAttempt) -> AbstractAsyncContextManager[Lock]:
    """Hold a lock during a block, and cancel the block if the lock is lost."""
    return _AsyncBlock(_hold(attempt))


def hold_blocking(attempt: LockAttempt) -> AbstractContextManager[Lock]:
    """Hold a lock during a block, and raise ``LockLost`` at its end if the lock was lost."""
    return _Block(_hold_blocking(attempt))


class _SingleUse[T]:
    """Refuses a second block, which the user of a ``threading.Lock`` would expect to work."""

    def __init__(self, manager: T) -> None:
        self._manager = manager
        self._is_used = False

    def _use(self) -> T:
        if self._is_used:
            raise Invalid(
                "The result of lock() serves only one 'with' block. Call lock() for each block.",
                field="lock",
            )
        self._is_used = True
        return self._manager


class _AsyncBlock(_SingleUse[AbstractAsyncContextManager[Lock]]):
    async def __aenter__(self) -> Lock:
        return await self._use().__aenter__()

    async def __aexit__(self, *error: Any) -> bool | None:
        return await self._manager.__aexit__(*error)


class _Block(_SingleUse[AbstractContextManager[Lock]]):
    def __enter__(self) -> Lock:
        return self._use().__enter__()

    def __exit__(self, *error: Any) -> bool | None:
        return self._manager.__exit__(*error)


def _refuse_nesting(attempt: LockAttempt, owner: int) -> None:
    """Raise ``LockBusy`` if a task or thread would wait for its own lock."""
    blocks = _Blocks({attempt: owner})
    for earlier, earlier_owner in _BLOCKS.get(_Blocks()).items():
        if earlier_owner != owner or earlier.loss is not None:
            continue
        if earlier.wants_same_lock(attempt):
            raise LockBusy(
                f"The lock {attempt.name!r} is held by an enclosing block, and is not reentrant. "
                "Take it only once."
            )
        blocks[earlier] = owner
    _BLOCKS.set(blocks)


@asynccontextmanager
async def _hold(attempt: LockAttempt) -> AsyncGenerator[Lock]:
    _refuse_nesting(attempt, id(asyncio.current_task()))
    lock = Lock(attempt)
    loop = asyncio.get_running_loop()
    scope = asyncio.timeout(None)

    def cancel_block() -> None:
        with suppress(RuntimeError):  # The block has not begun, or has ended.
            scope.reschedule(0)

    def on_change() -> None:
        if attempt.loss is not None:
            with suppress(RuntimeError):  # The program's loop may be closed.
                loop.call_soon_threadsafe(cancel_block)

    attempt.on_change = on_change
    try:
        await attempt.acquire()
        try:
            async with scope:
                lock.check()
                yield lock
        except TimeoutError:
            if not scope.expired():
                raise
        lock.check()
    finally:
        await attempt.release()


@contextmanager
def _hold_blocking(attempt: LockAttempt) -> Generator[Lock]:
    _refuse_nesting(attempt, threading.get_ident())
    lock = Lock(attempt)
    try:
        client_loop_of(attempt).wait(attempt.acquire())
        lock.check()
        yield lock
        lock.check()
    finally:
        if (releasing := attempt.start_release()) is not None:
            releasing.wait()  # An interrupt does not end the release.
