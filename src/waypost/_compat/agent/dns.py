"""Serve DNS by forwarding each query to a node over a native connection.

The node answers as it would on its own DNS port. If it does not answer in time, the agent builds
a reply from its cache (see ``dns_cache``), which RFC 8767 calls serving stale data.

For some names, the node must wait for an upstream DNS server. Such slow queries must not delay the
others, so there are three queues, each with its own connection:

1. Every query starts in the queue for internal names. If the node would need an upstream server, it
   says so instead of answering, and the agent sends the query again in one of the other two queues.
2. The second queue has the queries for names outside the registry.
3. The third queue has the queries for services whose instances were registered with a host name
   instead of an IP address.

An account may hold no more of a queue than it leaves free. One busy account can thus fill half of a
queue, the next one a quarter, and so on (see ``SharedLimit``). The account is the client's address,
except in the third queue. There it is the identity that registered the service, so that one
tenant's slow host names do not block the services of the others. A query's ``QueuePlace`` records
which queue and account it currently counts toward.

The methods that fetch a reply return None if the client should get a reply from the cache instead.
"""

import asyncio
import time
from functools import partial
from typing import Final

from msgspec import structs

from waypost._base.os.rng import random
from waypost._base.protocol.native import agent_wire, wire
from waypost._compat.agent.cache import Entry
from waypost._compat.agent.connections import ExtraConnection
from waypost._compat.agent.dns_cache import DnsCache, Exchange, Query, digest_of
from waypost._compat.agent.lookups import STALE_AFTER_S, Lookups, NodeSnapshot
from waypost._compat.agent.session import AgentSession
from waypost._server.api.dns.forwarder import may_forward_for
from waypost._server.api.dns.message import RD, Bad, Question, read_query, write_bad
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.tcp import DnsConnection
from waypost._server.api.dns.udp import Address, Datagrams, ReplyRate, Send
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.tenants import SharedLimit, account_at
from waypost._server.transport.tls_listener import listen, listen_on_loopback
from waypost.errors import Unavailable, WaypostError

# The maximum number of queries in a queue for which clients wait, whether sent yet or not.
WAITING_MAX: Final = 1_024

# The maximum number of queries that a queue has in flight. A node allows 256 slow requests per
# connection.
IN_FLIGHT_MAX: Final = 240

# How long an uncached query waits. The node may try two upstream servers, and glibc waits 5 s.
TIMEOUT_S: Final = 4.5

# The maximum size of a forwarded query, which the cache stores too. It is the usual limit of EDNS.
QUERY_BYTES_MAX: Final = 1_232

# The CPU time for reading queries in one iteration of the event loop, which suffices for hundreds.
# The socket's queue is shared by all clients, so queries must quickly move to per-account queues.
READING_S: Final = 0.02

# The account of the agent's own queries, which share the queues' limits like one more client.
_REFRESHES: Final = account_at("")


class QueryQueue:
    """The queries that share one connection to the node.

    ``send`` enforces ``IN_FLIGHT_MAX``. The limit ``waiting`` is enforced by each query's
    ``QueuePlace``, which counts the query there.
    """

    def __init__(
        self, connection: ExtraConnection, priority: Priority, *, is_by_identity: bool = False
    ) -> None:
        """Create a queue whose accounts are client addresses, or else identities."""
        if is_by_identity:
            # One tenant may take half of the queue, and its accounts divide that half.
            self.waiting = SharedLimit(capacity=WAITING_MAX)
            self._in_flight = Slots(SharedLimit(capacity=IN_FLIGHT_MAX))
        else:
            # All addresses together form a single tenant. Giving it the whole queue lets one
            # address take half of the queue, instead of half of a half.
            self.waiting = SharedLimit(per_tenant=WAITING_MAX)
            self._in_flight = Slots(SharedLimit(per_tenant=IN_FLIGHT_MAX))
        self.priority = priority
        self._connection = connection

    async def send(self, account: str, query: agent_wire.AgentQuery) -> agent_wire.AgentReply:
        """Send a query as soon as its account has a free slot, and return the node's response."""

        def release_slot(request: asyncio.Task[bytes]) -> None:
            self._in_flight.release(account)
            if not request.cancelled():
                request.exception()  # Retrieve the error, in case the client has stopped waiting.

        await self._in_flight.take(account)
        task = asyncio.create_task(self._connection.request(wire.AGENT_DNS, wire.encode(query)))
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


class DnsProxy:
    def __init__(
        self, session: AgentSession, lookups: Lookups, connection_tracker: ConnectionTracker
    ) -> None:
        self._session = session
        self._internal = QueryQueue(session.connections.add_extra(), Priority.INPUT)
        self._external = QueryQueue(session.connections.add_extra(), Priority.BULK)
        self._host_names = QueryQueue(
            session.connections.add_extra(), Priority.BULK, is_by_identity=True
        )
        self._cache = DnsCache(lookups)
        self._connection_tracker = connection_tracker
        self._counts = DnsMetrics()
        self._lookups = lookups
        self._servers: list[asyncio.Server] = []
        self._datagrams: list[Datagrams[Question]] = []
        self._connections: set[DnsConnection] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Listen on TCP and UDP, and return the bound host and port."""
        loop = asyncio.get_running_loop()
        listener = listen(host, port)
        address: tuple[str, int] = listener.getsockname()[:2]
        rate = ReplyRate(time.monotonic, random)

        for sock in (listener, *listen_on_loopback(*address)):
            self._servers.append(await loop.create_server(self._connected, sock=sock))
            udp = Datagrams(
                sock.family,
                sock.getsockname(),
                lambda data, _: _parse(data),
                self._forward,
                self._counts,
                rate,
            )
            self._datagrams.append(udp)
            loop.add_reader(udp, _read_all, udp)
        return address

    def stop(self) -> None:
        for udp in self._datagrams:
            asyncio.get_running_loop().remove_reader(udp)
            udp.close()
        for server in self._servers:
            server.close()
        for connection in list(self._connections):
            connection.abort()
        for task in self._tasks:
            task.cancel()

    def _connected(self) -> DnsConnection:
        return DnsConnection(
            self._connections, self._on_tcp, self._counts, self._connection_tracker
        )

    def _on_tcp(self, connection: DnsConnection, data: bytes) -> None:
        parsed = _parse(data)
        if isinstance(parsed, bytes):
            connection.send(parsed)
        elif parsed is not None:
            self._forward(data, parsed, connection.peer, connection.send, over_tcp=True)

    def _forward(
        self,
        data: bytes,
        question: Question,
        client: Address,
        send: Send,
        *,
        over_tcp: bool = False,
    ) -> None:
        """Start a task that answers a query, or answer from the cache if the query cannot wait."""
        host = client[0]
        if not may_forward_for(host):
            # The node sees only the agent's address, so it would resolve any name for anybody.
            data = _without_recursion(data)
            question = structs.replace(question, flags=question.flags & ~RD)

        account = account_at(self._connection_tracker.accounts.network_of(host))
        query = Query(data, question, over_tcp, account)
        place = QueuePlace(self._internal, account)
        if len(data) > QUERY_BYTES_MAX or not place.take():
            send(self._cache.reply_to(query))
            return

        async def answer() -> None:
            ACCOUNT.set(account)
            await pause(place.queue.priority)
            send(await self._reply(query, place))

        task = asyncio.get_running_loop().create_task(answer())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: place.leave())

    async def _reply(self, query: Query, place: QueuePlace) -> bytes:
        """Return the node's reply if it arrives in time, and otherwise one from the cache."""
        cached = self._cache.find(query)
        try:
            if cached is None:
                reply = await self._fetch_uncached(query, place)
            else:
                fetch = partial(self._fetch, query, place, cached)
                reply = await self._lookups.fetch_with_short_timeout(cached.key, fetch)
        except TimeoutError, WaypostError:
            reply = None

        if reply is not None:
            return reply
        await pause(place.queue.priority)  # Many queries time out together.
        return self._cache.reply_to(query)

    async def _fetch_uncached(self, query: Query, place: QueuePlace) -> bytes | None:
        """Fetch the reply to a query that the cache cannot answer. Retry once after a failover."""
        session = self._session
        async with asyncio.timeout(TIMEOUT_S):
            if session.connections.main is None:
                await session.wait_for_change(STALE_AFTER_S)

            first_connection = session.connections.main
            try:
                reply = await self._fetch(query, place, None)
            except Unavailable:
                reply = None

            has_failed_over = session.connections.main is not first_connection
            if reply is None and has_failed_over:
                reply = await self._fetch(query, place, None)
            return reply

    async def refresh(self, entry: Entry) -> None:
        question = read_query(entry.request)
        assert isinstance(question, Question)
        query = Query(entry.request, question, over_tcp=False, account=_REFRESHES)
        await self._fetch(query, QueuePlace(self._internal, _REFRESHES), None)

    async def _fetch(self, query: Query, place: QueuePlace, cached: Entry | None) -> bytes | None:
        """Return the node's reply and cache its answer, or return None to use the cache."""
        session = self._session
        connection = session.connections.main
        if connection is None:
            return None

        # The cache needs the node's state from before the query, so record it now.
        node = NodeSnapshot(
            connection.welcome.cluster,
            session.reporter.change_counters,
            session.reporter.is_node_up_to_date,
        )
        # The digest of the cached answer lets the node omit an answer that the agent already has.
        response = await self._ask_node(query, digest_of(cached), place)
        if response is None:
            return None

        is_usable = self._cache.update(Exchange(query, response, cached, node))
        return response.reply if is_usable else None

    async def _ask_node(
        self, query: Query, digest: bytes, place: QueuePlace
    ) -> agent_wire.AgentReply | None:
        """Send a query, and repeat it in a slow queue if it needs an upstream server.

        Return None if that queue has no room.
        """
        message = agent_wire.AgentQuery(
            self._session.name,
            query.data,
            query.over_tcp,
            digest,
            may_forward=False,
            namespace=self._session.namespace.name,
        )
        response = await self._internal.send(query.account, message)
        if not response.needs_upstream:
            return response

        if response.owner:  # This identity has registered the service whose host name is needed.
            has_room = place.move(self._host_names, response.owner)
        else:
            has_room = place.move(self._external, query.account)
        if not has_room:
            return None
        return await place.queue.send(place.account, structs.replace(message, may_forward=True))


def _without_recursion(query: bytes) -> bytes:
    """Clear the flag "recursion desired". The flags follow the two bytes of the id."""
    flags = int.from_bytes(query[2:4]) & ~RD
    return query[:2] + flags.to_bytes(2) + query[4:]


def _read_all(udp: Datagrams[Question]) -> None:
    until_s = time.thread_time() + READING_S
    while udp.on_readable() and time.thread_time() < until_s:
        pass


def _parse(data: bytes) -> bytes | Question | None:
    """Return a query's question, an error reply if it is invalid, or None to ignore it."""
    parsed = read_query(data)
    return write_bad(data, parsed) if isinstance(parsed, Bad) else parsed
