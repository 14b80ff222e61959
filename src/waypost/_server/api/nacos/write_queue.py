"""Keeps the registrations and deregistrations of one connection in the order of their arrival.

Most registrations are offered to the log at once, which keeps their order.  Every other write reads
the catalog first, so it must wait until the earlier ones are applied, and later ones wait for it.
"""

import asyncio
from collections.abc import Awaitable, Callable


class WriteQueue:
    """The writes of one connection that are not done yet."""

    __slots__ = ("_all_completed", "offers", "waiting")

    def __init__(self) -> None:
        self.waiting: list[Callable[[], Awaitable[None]]] = []
        """The first one is running.  An empty deque would cost each connection 600 bytes."""
        self.offers = 0
        """How many the log has yet to answer."""
        self._all_completed: asyncio.Event | None = None

    async def run(self) -> None:
        """Run until none is waiting.  Each write handles its own errors."""
        while self.waiting:
            await self.waiting[0]()
            del self.waiting[0]

    def offer_completed(self) -> None:
        self.offers -= 1
        if self._all_completed is not None and not self.offers:
            self._all_completed.set()
            self._all_completed = None

    async def wait_for_offers(self) -> None:
        if self.offers:
            self._all_completed = asyncio.Event()
            await self._all_completed.wait()
