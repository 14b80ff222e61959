"""Let tasks wait for their turn at a key, or for their account's share of a limited resource."""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable
from contextlib import AbstractContextManager

from waypost._server.tenants import FairQueue, SharedLimit


class KeyLocks:
    """A lock for each key. Unlike an ``asyncio.Lock`` per key, a free lock costs almost nothing."""

    def __init__(self) -> None:
        # The waiters for each locked key, or None if no task has had to wait for it yet.
        self._waiting: dict[Hashable, deque[asyncio.Future[None]] | None] = {}

    async def run(
        self,
        key: Hashable,
        work: Callable[[], Awaitable[None]],
        while_waiting: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """Perform some work after all earlier work on the same key has ended.

        ``while_waiting`` returns a context manager that is entered only while the task waits.
        """
        if key in self._waiting:
            with while_waiting():
                await self._wait(key)
        else:
            self._waiting[key] = None

        try:
            await work()
        finally:
            self._release(key)

    async def _wait(self, key: Hashable) -> None:
        waiting = self._waiting[key] or deque()
        self._waiting[key] = waiting
        turn = asyncio.get_running_loop().create_future()
        waiting.append(turn)

        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():  # The lock has already been passed to this task.
                self._release(key)
            raise

    def _release(self, key: Hashable) -> None:
        """Pass the lock to the oldest waiter, if there is one."""
        waiting = self._waiting[key]
        while waiting:
            turn = waiting.popleft()
            if not turn.done():
                turn.set_result(None)
                return
        del self._waiting[key]


class Slots:
    """A semaphore on which an account that has used up its share delays only itself."""

    def __init__(self, limit: SharedLimit) -> None:
        self._limit = limit
        self._waiting = FairQueue[tuple[str, asyncio.Future[None]]]()

    @contextlib.asynccontextmanager
    async def hold(self, account: str) -> AsyncGenerator[None]:
        await self.take(account)
        try:
            yield
        finally:
            self.release(account)

    async def take(self, account: str) -> None:
        """Wait for a slot. The caller must release it, unless this call is canceled."""
        if self._limit.take(account):
            return

        granted = asyncio.get_running_loop().create_future()
        self._waiting.push(account, (account, granted))
        try:
            await asyncio.wait([granted])
        except asyncio.CancelledError:
            if granted.done():
                self.release(account)
            else:
                self._waiting.remove(account, (account, granted))
            raise

    def release(self, account: str) -> None:
        self._limit.add(account, -1)
        while (waiter := self._waiting.pop(self._limit)) is not None:
            next_account, granted = waiter
            self._limit.add(next_account)
            granted.set_result(None)
