"""Limit the DNS queries that wait for the node, so that no client can crowd out the others.

Each query counts toward an *account*, which is its client's address or an identity. An account may
hold no more of a queue than it leaves free. One busy account can thus fill half of a queue, the
next one a quarter, and so on (see ``SharedLimit``).
"""

import asyncio
from typing import Final

from waypost._compat.agent.link import Link
from waypost._protocol.native import agent_wire, wire
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import Priority
from waypost._server.tenants import SharedLimit

WAITING_MAX: Final = 1_024
"""The number of queries in a queue for which clients may wait, whether they are sent yet or not."""
IN_FLIGHT_MAX: Final = 240
"""The number of queries that a queue has sent. A node allows 256 slow requests per connection."""


class QueryQueue:
    """The queries that share one connection to the node.

    ``send`` enforces ``IN_FLIGHT_MAX``. The limit ``waiting`` is enforced by each query's
    ``QueuePlace``, which counts the query there.
    """

    def __init__(self, link: Link, priority: Priority, *, is_by_identity: bool = False) -> None:
        """Create a queue whose accounts are client addresses, or else identities."""
        if is_by_identity:
            # Identities belong to many *tenants*, which are groups of accounts. One tenant may take
            # half of the queue, and its accounts divide that half.
            self.waiting = SharedLimit(capacity=WAITING_MAX)
            self._in_flight = Slots(SharedLimit(capacity=IN_FLIGHT_MAX))
        else:
            # All addresses together form a single tenant. Giving it the whole queue lets one
            # address take half of the queue, instead of half of a half.
            self.waiting = SharedLimit(per_tenant=WAITING_MAX)
            self._in_flight = Slots(SharedLimit(per_tenant=IN_FLIGHT_MAX))
        self.priority = priority
        self._link = link

    async def send(self, account: str, query: agent_wire.AgentQuery) -> agent_wire.AgentReply:
        """Send a query as soon as its account has a free slot, and return the node's response."""

        def release_slot(request: "asyncio.Task[bytes]") -> None:
            self._in_flight.release(account)
            if not request.cancelled():
                request.exception()  # Retrieve the error, in case the client has stopped waiting.

        await self._in_flight.take(account)
        task = asyncio.create_task(self._link.request(wire.AGENT_DNS, wire.encode(query)))
        task.add_done_callback(release_slot)

        # Unlike ``await task``, this does not cancel the task if the caller is canceled. The node
        # still works on the query then, so the query must keep its slot.
        await asyncio.wait([task])

        # Many responses can arrive together, and decoding and caching each of them takes time. Let
        # the scheduler spread that work over several iterations of the event loop.
        await pause(self.priority)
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
