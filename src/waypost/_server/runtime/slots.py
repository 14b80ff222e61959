"""Let tasks wait for their account's share of a limited resource."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator

from waypost._server.tenants import FairQueue, SharedLimit


class Slots:
    """A semaphore on which an account that has used up its share delays only itself."""

    def __init__(self, limit: SharedLimit) -> None:
        self._limit = limit
        self._waiting = FairQueue[tuple[str, asyncio.Future[None]]]()

    @contextlib.asynccontextmanager
    async def hold(self, account: str) -> AsyncGenerator[None]:
        """Hold one slot for the duration of the ``with`` block."""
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
