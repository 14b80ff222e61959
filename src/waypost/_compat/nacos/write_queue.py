"""Apply one connection's registrations and deregistrations in the order they arrive.

Most registrations are submitted to the replicated log immediately, which preserves their order.
Such a write is called an *offer*. Any other write has to read the catalog first. It is queued until
all earlier writes have been applied, and later writes are queued behind it.
"""

import asyncio
from collections.abc import Awaitable, Callable

from waypost._compat.nacos.names import NacosName
from waypost._server.registry.auth.principals import Principal


class WriteQueue:
    """The unfinished writes of one connection.

    ``ClientInstances.offer`` records an offer by incrementing ``offers`` and adding it to
    ``offered_names`` and ``offered_by``. It does so inline, because it runs for every registration.
    ``offer_completed`` reverses these three changes.
    """

    __slots__ = ("_all_completed", "offered_by", "offered_names", "offers", "waiting")

    def __init__(self) -> None:
        self.waiting: list[Callable[[], Awaitable[None]]] = []
        """The queued writes. The first entry is the write that is currently running.

        A list is used instead of a deque, because an empty deque would take 600 bytes per
        connection.
        """
        self.offers = 0
        """The number of writes that were submitted to the log and have not completed."""
        self.offered_names: dict[int, NacosName] = {}
        """The service of each of those writes, by the id of its call."""
        self.offered_by: dict[int, Principal | None] = {}
        """The principal of each of those writes, by the id of its call."""
        self._all_completed: asyncio.Event | None = None

    async def run(self) -> None:
        """Run the queued writes until none remain. Each write handles its own errors."""
        while self.waiting:
            await self.waiting[0]()
            del self.waiting[0]

    def offer_completed(self, call: int) -> Principal | None:
        """Forget a submitted write that has completed or failed, and return its principal."""
        self.offered_names.pop(call, None)
        self.offers -= 1
        if self._all_completed is not None and not self.offers:
            self._all_completed.set()
            self._all_completed = None
        return self.offered_by.pop(call, None)

    async def wait_for_offers(self) -> None:
        if self.offers:
            self._all_completed = asyncio.Event()
            await self._all_completed.wait()
