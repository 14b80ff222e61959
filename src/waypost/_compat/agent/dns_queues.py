"""Limit the DNS queries that wait for the node, so that no client can crowd out the others.

Each query counts toward an *account*, which is normally its client's address. An account may have
only its fair share of a queue (see ``SharedLimit``).
"""

import asyncio
from typing import Final

from waypost._compat.agent.link import Link
from waypost._protocol.native import agent_wire, wire
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority
from waypost._server.runtime.slots import Slots
from waypost._server.tenants import SharedLimit

AT_ONCE_MAX: Final = 1_024
"""The number of queries that may wait for the node, in each queue."""
SENT_MAX: Final = 240
"""The number of those that are in flight. A node allows 256 slow requests per connection."""


class QueryQueue:
    """The queries that share one connection to the node."""

    def __init__(self, link: Link, priority: Priority, *, has_tenants: bool = False) -> None:
        """``has_tenants`` is True if the accounts are the identities of several tenants."""
        if has_tenants:
            # The tenants compete for the whole queue, and each must leave room for the others.
            self.waiting = SharedLimit(AT_ONCE_MAX)
            self._slots = Slots(SharedLimit(SENT_MAX))
        else:
            # All addresses belong to one tenant, which therefore may use the whole queue.
            self.waiting = SharedLimit(per_tenant=AT_ONCE_MAX)
            self._slots = Slots(SharedLimit(per_tenant=SENT_MAX))
        self.priority = priority
        self._link = link

    async def send(self, account: str, query: agent_wire.AgentQuery) -> agent_wire.AgentReply:
        """Return the node's response. A canceled query keeps its slot, as it does on the node."""

        def end(_: object) -> None:
            self._slots.release(account)
            if not task.cancelled():
                task.exception()  # Retrieve the error, in case the client has stopped waiting.

        await self._slots.take(account)
        task = asyncio.create_task(self._link.request(wire.AGENT_DNS, wire.encode(query)))
        task.add_done_callback(end)
        await asyncio.wait([task])
        await pause(self.priority)  # Many responses arrive together, and each may have a copy.
        return agent_wire.decode_agent_reply(task.result())


class QueuePlace:
    """The queue that a query is in, and the account that it counts toward there.

    A query counts toward the queue's limit only while a client waits for it, from ``take`` until
    ``leave``. A refresh of the cache never counts, and a query that continues after its client has
    received a cached reply no longer does.
    """

    def __init__(self, queue: QueryQueue, account: str) -> None:
        self.queue = queue
        self.account = account
        self._is_counted = False

    def take(self) -> bool:
        """Count the query and return True, unless its account has no room."""
        self._is_counted = self.queue.waiting.take(self.account)
        return self._is_counted

    def move(self, queue: QueryQueue, account: str) -> bool:
        """Change the queue and return True, unless the account has no room there."""
        if not queue.waiting.room(account):
            return False

        if self._is_counted:
            self.queue.waiting.add(self.account, -1)
            queue.waiting.add(account)
        self.queue = queue
        self.account = account
        return True

    def leave(self) -> None:
        if self._is_counted:
            self.queue.waiting.add(self.account, -1)
        self._is_counted = False
