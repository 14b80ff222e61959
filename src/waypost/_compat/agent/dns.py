"""Serve DNS by forwarding each query to a node over a native connection.

The node answers as it would on its own DNS port. If it does not answer in time, the agent builds
a reply from its copy of the latest answer, which RFC 8767 calls serving stale data. For an external
name, it repeats the latest reply to the same query.

A query can wait for an upstream server if its name is external, or if a tenant has registered a
host name. The node first only reports that, and the agent repeats the query in another queue. The
queue for host names is divided among their owners, because all tenants send from one address.

The cache has two kinds of DNS entries. A *copy* is the complete answer to a question, from which
the agent can build a reply of any size. Its *digest* lets the node omit a copy that the agent
already has. If the node provides no copy, the entry is the *reply* itself.
"""

import asyncio
import contextlib
import time
from functools import partial
from typing import Final

from msgspec import structs

from waypost._compat.agent.cache import DNS_OWNER, Entry, Key
from waypost._compat.agent.link import Link
from waypost._compat.agent.lookups import STALE_AFTER_S, Lookups
from waypost._compat.agent.session import AgentSession
from waypost._os.rng import random
from waypost._protocol.native import agent_wire, wire
from waypost._protocol.native.change_counters import counter_of, stamp_of
from waypost._server.api.dns.answer_copy import decode_copy
from waypost._server.api.dns.connection import DnsConnection
from waypost._server.api.dns.datagrams import Address, Datagrams, Send
from waypost._server.api.dns.forwarder import may_forward_for
from waypost._server.api.dns.message import (
    AAAA,
    IN,
    NOERROR,
    NXDOMAIN,
    QUESTION_AT,
    RD,
    REFUSED,
    SERVFAIL,
    SRV,
    A,
    Bad,
    Question,
    read_query,
    write_bad,
)
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.replies import Alias
from waypost._server.api.dns.reply_rate import ReplyRate
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.runtime.slots import Slots
from waypost._server.tenants import SharedLimit, account_at
from waypost._server.transport.tls_listener import listen, listen_on_loopback
from waypost.errors import Unavailable, WaypostError

TIMEOUT_S: Final = 4.5
"""How long an uncached query waits. The node may try two upstream servers, and glibc waits 5 s."""
AT_ONCE_MAX: Final = 1_024
"""The number of queries that may wait for the node, in each of the three queues."""
SENT_MAX: Final = 240
"""The number of those that are in flight. A node allows 256 slow requests per connection."""
QUERY_BYTES_MAX: Final = 1_232
"""The size of a forwarded query, which the cache stores too. It is the usual limit of EDNS."""
READING_S: Final = 0.02
"""The CPU time for reading queries in one iteration of the event loop, which suffices for hundreds.

The socket's queue is shared by all clients, so queries must quickly move to per-account queues.
"""
_REFRESHES: Final = account_at("")
"""The account of the agent's own queries. It has no tenant, so ``SENT_MAX`` covers it too."""
_DIGEST: Final = b"digest"
"""The header of an entry whose body is an ``AnswerCopy``. Other entries contain a reply."""


class _Queue:
    """The queries that share one connection to the node."""

    def __init__(self, link: Link, priority: Priority, *, has_tenants: bool = False) -> None:
        def limit_of(count: int) -> SharedLimit:
            return SharedLimit(count) if has_tenants else SharedLimit(per_tenant=count)

        self.waiting = limit_of(AT_ONCE_MAX)
        self._slots = Slots(limit_of(SENT_MAX))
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


class _Place:
    """The queue in which a client's query counts as waiting."""

    def __init__(self, queue: _Queue, account: str) -> None:
        self.queue = queue
        self.account = account
        self._is_counted = False

    def take(self) -> bool:
        """Count the query and return True, unless its account has no room."""
        self._is_counted = self.queue.waiting.take(self.account)
        return self._is_counted

    def move(self, queue: _Queue, account: str) -> bool:
        """Change the queue and return True, unless the account has no room there."""
        if not queue.waiting.room(account):
            return False
        was_counted = self._is_counted  # A late request or a refresh has no waiting client.
        self.leave()
        self.queue = queue
        self.account = account
        return self.take() if was_counted else True

    def leave(self) -> None:
        if self._is_counted:
            self.queue.waiting.add(self.account, -1)
        self._is_counted = False


class DnsProxy:
    """The DNS server of an agent."""

    def __init__(
        self, session: AgentSession, lookups: Lookups, connection_tracker: ConnectionTracker
    ) -> None:
        self._session = session
        self._internal = _Queue(session.new_link(), Priority.INPUT)
        """The queue in which every query starts. Its queries never wait for an upstream server."""
        self._external = _Queue(session.new_link(), Priority.BULK)
        """The queue for the queries that are repeated because their name is external."""
        self._host_names = _Queue(session.new_link(), Priority.BULK, has_tenants=True)
        """The queue for the queries that are repeated to resolve a registered host name."""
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
                sock.family, sock.getsockname(), _parse, self._forward, self._counts, rate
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
        question: Question | Alias,
        client: Address,
        send: Send,
        *,
        over_tcp: bool = False,
    ) -> None:
        assert isinstance(question, Question)
        host = client[0]
        if not may_forward_for(host):
            # The node sees only the agent's address, so it would resolve any name for anybody.
            data = _without_recursion(data)
            question = structs.replace(question, flags=question.flags & ~RD)

        account = account_at(self._connection_tracker.network_of(host))
        place = _Place(self._internal, account)
        if len(data) > QUERY_BYTES_MAX or not place.take():
            send(self._cached_reply(data, question, over_tcp))
            return

        async def answer() -> None:
            ACCOUNT.set(account)
            await pause(place.queue.priority)
            send(await self._reply(data, question, account, place, over_tcp))

        task = asyncio.get_running_loop().create_task(answer())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: place.leave())

    async def _reply(
        self, data: bytes, question: Question, account: str, place: _Place, over_tcp: bool
    ) -> bytes:
        """Return the node's reply if it arrives in time, and otherwise one from the cache."""
        cached = self._find(question, over_tcp)
        fetch = partial(self._fetch, data, question, account, place, over_tcp, cached)
        reply = None
        with contextlib.suppress(TimeoutError, WaypostError):
            if cached is not None:
                reply = await self._lookups.promptly(cached.key, fetch)
            else:
                async with asyncio.timeout(TIMEOUT_S):
                    if self._session.connection is None:
                        await self._session.wait_for_change(STALE_AFTER_S)
                    first_connection = self._session.connection
                    with contextlib.suppress(Unavailable):
                        reply = await fetch()
                    if reply is None and self._session.connection is not first_connection:
                        reply = await fetch()  # A failover has closed the query's connection.

        if reply:
            return reply
        await pause(place.queue.priority)  # Many queries time out together.
        return self._cached_reply(data, question, over_tcp)

    async def refresh(self, entry: Entry) -> None:
        """Replace a cached answer with the current one."""
        question = read_query(entry.request)
        assert isinstance(question, Question)
        place = _Place(self._internal, _REFRESHES)
        await self._fetch(entry.request, question, _REFRESHES, place, over_tcp=False, cached=None)

    async def _fetch(
        self,
        data: bytes,
        question: Question,
        account: str,
        place: _Place,
        over_tcp: bool,
        cached: Entry | None,
    ) -> bytes | None:
        """Return the node's reply and cache its answer, or return None to use the cache."""
        session = self._session
        lookups = self._lookups
        connection = session.connection
        if connection is None:
            return None

        # Read the session's state first, because it may change while the query is in flight.
        changes = session.changes
        cluster = connection.welcome.cluster
        is_node_current = session.has_current_node

        digest = b"" if cached is None else dict(cached.headers).get(_DIGEST, b"")
        response = await self._ask_node(data, digest, account, place, over_tcp)
        if response is None:
            return None
        code = _code_of(response.reply)
        if code == SERVFAIL:
            return None

        copy_key, reply_key = _keys(question, over_tcp)
        if code == REFUSED and (old := lookups.cache.get(copy_key)) is not None:
            # A node that lags, or a restored backup, may lack the grant for the service. Keep
            # the copy in that case, and mark it as current so that it is not refreshed at once.
            if not is_node_current or old.cluster != cluster:
                old.stamp = stamp_of(changes, old.counters)
                return None
            lookups.cache.revoke([old])
        if not response.digest:  # The reply is an error, or comes from an upstream server.
            lookups.cache.drop(copy_key)

        _, reply_subject = reply_key
        entry = Entry(
            owner=DNS_OWNER,
            account=account if cached is None else cached.account,
            subject=reply_subject,
            body=response.reply,
            cluster=cluster,
            revision=response.revision,
            is_minor=True,
            is_disposable=_is_disposable(question, response.reply),
        )

        # Without a copy of the answer, only the reply itself can be cached.
        is_copy_unchanged = bool(digest) and digest == response.digest
        if not response.copy and not is_copy_unchanged:
            if code in (NOERROR, NXDOMAIN):
                lookups.store(entry)
            else:
                lookups.cache.drop(reply_key)
            return response.reply

        # Turn the entry into a copy. Unlike a reply, a copy is refreshed in the background.
        _set_copy(entry, response, cached)
        _, entry.subject = copy_key
        entry.request = data
        entry.stamp = stamp_of(changes, entry.counters)
        # ``_set_copy`` marks a copy as minor if the answer has no records.
        is_stored = lookups.store(entry, is_empty=lambda stored: stored.is_minor)
        return response.reply if is_stored else None

    async def _ask_node(
        self, data: bytes, digest: bytes, account: str, place: _Place, over_tcp: bool
    ) -> agent_wire.AgentReply | None:
        """Send a query, and repeat it in a slow queue if it needs an upstream server.

        Return None if that queue has no room.
        """
        query = partial(
            agent_wire.AgentQuery,
            self._session.name,
            data,
            over_tcp,
            digest,
            namespace=self._session.namespace.name,
        )
        response = await self._internal.send(account, query(may_forward=False))
        if not response.needs_upstream:
            return response

        queue = self._host_names if response.owner else self._external
        if not place.move(queue, response.owner or account):
            return None
        return await queue.send(place.account, query(may_forward=True))

    def _find(self, question: Question, over_tcp: bool) -> Entry | None:
        of_copy, of_reply = _keys(question, over_tcp)
        return self._lookups.find(of_copy) or self._lookups.find(of_reply)

    def _cached_reply(self, data: bytes, question: Question, over_tcp: bool) -> bytes:
        """Build a reply from the cache, or SERVFAIL if it has no answer."""
        entry = self._find(question, over_tcp)
        if entry is None:
            return write_bad(data, Bad(SERVFAIL, question.end, question.has_edns))
        if _DIGEST in dict(entry.headers):
            return decode_copy(entry.body).reply_to(data, question, random, over_tcp=over_tcp)
        return _as_reply_to(data, question, entry.body)


def _set_copy(entry: Entry, response: agent_wire.AgentReply, cached: Entry | None) -> None:
    """Give an entry the node's copy of the answer, or the cached copy if that is still current."""
    entry.headers = [(_DIGEST, response.digest)]

    if cached is not None and not response.copy:
        entry.body = cached.body
        entry.counters = cached.counters
        entry.is_minor = cached.is_minor
        # The digest omits the addresses of CNAME targets, so the copy still needs refreshes.
        entry.attempted_s = cached.checked_s
        return

    answer = decode_copy(response.copy).answer
    entry.body = response.copy
    entry.is_minor = not answer.items
    entry.counters = tuple({counter_of(service) for service in answer.services})
    # All tenants send their queries from one address, so that address says nothing about who fills
    # the cache. Count the entry toward the service's owner instead.
    if response.owner and not (entry.is_minor or entry.is_disposable):
        entry.account = response.owner


def _code_of(reply: bytes) -> int:
    """Return the response code, which is the last four bits of the header's flags."""
    return reply[3] & 0xF


def _without_recursion(query: bytes) -> bytes:
    """Clear the flag "recursion desired". The flags follow the two bytes of the id."""
    flags = int.from_bytes(query[2:4]) & ~RD
    return query[:2] + flags.to_bytes(2) + query[4:]


def _read_all(udp: Datagrams[Question]) -> None:
    until_s = time.thread_time() + READING_S
    while udp.on_readable() and time.thread_time() < until_s:
        pass


def _keys(question: Question, over_tcp: bool) -> tuple[Key, Key]:
    """Return the keys of a copied answer and of a reply. Only a reply depends on size and EDNS."""
    subject = question.labels, question.kind, question.rr_class, question.wants_recursion
    return (DNS_OWNER, wire.encode(subject)), (DNS_OWNER, wire.encode((question, over_tcp)))


def _is_disposable(question: Question, reply: bytes) -> bool:
    """Return True if a client could get any number of such replies by making up questions."""
    is_usual = question.kind in (A, AAAA, SRV) and question.rr_class == IN
    # A name whose second label is "addr" has an IP address as its first label.
    is_encoded_address = b"addr" in question.labels[1:2]
    return _code_of(reply) == NXDOMAIN or not is_usual or is_encoded_address


def _parse(data: bytes) -> bytes | Question | None:
    """Return a query's question, an error reply if it is invalid, or None to ignore it."""
    parsed = read_query(data)
    return write_bad(data, parsed) if isinstance(parsed, Bad) else parsed


def _as_reply_to(data: bytes, question: Question, reply: bytes) -> bytes:
    """Give a cached reply the id and the letter case of a new query."""
    query_id = data[:2]
    rest_of_header = reply[2:QUESTION_AT]
    question_section = data[QUESTION_AT : question.end]
    return query_id + rest_of_header + question_section + reply[question.end :]
