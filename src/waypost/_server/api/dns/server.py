"""Listen for DNS queries over UDP and TCP on one port, and forward external names."""

import asyncio
import contextlib
import errno
import logging
import socket
import time
from typing import Final

import msgspec

from waypost._os.log_limit import LogLimit
from waypost._os.rng import random
from waypost._protocol.access.credentials import DNS, AuthMode
from waypost._protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._server.api.dns.answer_copy import AnswerCopy
from waypost._server.api.dns.catalog_view import CatalogView
from waypost._server.api.dns.connection import DnsConnection
from waypost._server.api.dns.datagrams import Address, Datagrams, Send
from waypost._server.api.dns.forwarder import (
    Forwarder,
    as_ours,
    has_failed,
    is_cut,
    may_forward_for,
    read_records,
    write_question,
)
from waypost._server.api.dns.large_queries import LargeQueries
from waypost._server.api.dns.message import (
    NOERROR,
    NXDOMAIN,
    PAYLOAD_MAX,
    RCODE,
    REFUSED,
    SERVFAIL,
    Question,
    write_truncated,
)
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.names import read_host
from waypost._server.api.dns.replies import (
    Alias,
    LargeQuery,
    Replies,
    Reply,
    digest_of,
    put_in_order,
)
from waypost._server.api.dns.reply_rate import ReplyRate
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.api.dns.zone import Zone, ZoneAnswer
from waypost._server.registry.namespaces import DnsScope, scope_of_node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.tls_listener import listen_on_loopback

log = logging.getLogger("waypost.api.dns")

_REFUSALS_PER_MINUTE: Final = 5
"""How many refused names are logged. The number is small, because DNS needs no token."""
_BIND_ATTEMPTS: Final = 16
"""How many random TCP ports to try when looking for a port that is also free for UDP.

Collisions are rare, so a few attempts are enough.
"""
_TARGETS_MAX: Final = 8
"""The number of CNAME targets in an agent's copy of an answer. Each costs an upstream query."""
_TARGETS_S: Final = 0.3
"""The timeout for those queries, which is shorter than the time that an agent waits."""


class DnsServer:
    """The DNS server of one node."""

    def __init__(
        self,
        registry: NodeRegistry,
        host: str,
        port: int,
        settings: DnsSettings | None = None,
        *,
        address: str = "",
    ) -> None:
        """Create a server. ``address`` is the native API address published for this node."""
        settings = settings or DnsSettings()
        self._host = host
        self._port = port
        self._registry = registry
        self._counts = DnsMetrics()

        self._known = CatalogView(registry.unfiltered, address)
        self._refusals = LogLimit(_REFUSALS_PER_MINUTE, 60)
        other_sites = registry.unfiltered.site_names[1:]
        self._zone = Zone(self._known, settings, random, other_sites, self._log_refusal)
        self._forwarder = Forwarder(settings.forward) if settings.forward else None

        self._replies = Replies(
            self._known,
            self._zone,
            random,
            time.monotonic,
            forwards=self._forwarder is not None,
            on_unknown=self._note_unknown,
            lookups=registry.connection_tracker.clients.dns_lookups,
        )

        self._scope: DnsScope | None = None
        """The scope of the clients on this node's own ports."""
        self._reply_rate = ReplyRate(time.monotonic, random)
        self._datagrams: list[Datagrams[Question | Alias | LargeQuery]] = []
        self._servers: list[asyncio.Server] = []
        self._connections: set[DnsConnection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._large = LargeQueries(self._replies, self._tasks)

    def _note_unknown(self, services: tuple[str, ...]) -> None:
        """Record a lookup of a service that is not registered."""
        # A resolver's search list turns any host, such as "example.com", into a service name.
        # Names with a dot are therefore ignored.
        if "." not in services[0]:
            self._registry.node.observers.consumers.note_lookup(services[0], DNS)

    def _log_refusal(self, services: list[str]) -> None:
        # Log only a registered service. Anyone can send queries, and invented names must not use up
        # the log's limit.
        name = next(filter(self._registry.node.catalog.service, services), None)
        if name and self._refusals.admit(DNS, time.monotonic(), name):
            log.info(
                "Refused a DNS query for %r. If every DNS client may know this service, run "
                "'waypost allow dns --add --resolve NAME'.",
                name,
            )

    async def start(self) -> tuple[str, int]:
        """Start listening and return the bound host and port."""
        for _ in range(_BIND_ATTEMPTS):
            if (address := await self._open()) is not None:
                break
        else:
            raise OSError(
                errno.EADDRINUSE, "Could not find a port that is free for both UDP and TCP."
            )

        for listener in listen_on_loopback(*address):
            try:
                self._open_udp(listener.family, listener.getsockname())
            except OSError:  # Another DNS server has the UDP port, so leave it the TCP port too.
                listener.close()
                continue
            loop = asyncio.get_running_loop()
            self._servers.append(await loop.create_server(self._connected, sock=listener))

        self._zone.own_address = self._own_address(address[0])
        for datagrams in self._datagrams:
            asyncio.get_running_loop().add_reader(datagrams, datagrams.on_readable)
        self._registry.metrics.add(self._counts.metrics)
        self._registry.node.on_tick.append(self._replies.expire)
        return address

    async def _open(self) -> tuple[str, int] | None:
        """Bind the TCP and UDP sockets and return their address.

        Return None if the operating system chose a TCP port that is already in use for UDP.
        """
        loop = asyncio.get_running_loop()
        server = await loop.create_server(self._connected, self._host, self._port)
        try:
            # A host name may resolve to several addresses, so open a UDP socket for each one.
            for listener in server.sockets:
                self._open_udp(listener.family, listener.getsockname())
        except OSError as error:
            self._close_datagrams()
            server.close()
            await server.wait_closed()
            if self._port or error.errno != errno.EADDRINUSE:
                raise
            return None

        self._servers.append(server)
        host, port = server.sockets[0].getsockname()[:2]
        return host, port

    def _open_udp(self, family: socket.AddressFamily, address: Address) -> None:
        self._datagrams.append(
            Datagrams(family, address, self._reply, self._finish, self._counts, self._reply_rate)
        )

    def _reply(self, data: bytes, over_tcp: bool = False) -> Reply | LargeQuery:
        return self._replies.reply(data, over_tcp, self._scope)

    def _close_datagrams(self) -> None:
        for datagrams in self._datagrams:
            datagrams.close()
        self._datagrams.clear()

    def _own_address(self, host: str) -> bytes | None:
        """Return the server's listening or advertised IP address, or None if it is unknown."""
        own = read_host(host)
        # The server is bound to a wildcard address, so use the advertised address instead.
        if isinstance(own, bytes) and not any(own):  # All bytes are zero.
            own = read_host(self._known.advertised_host)
        return own if isinstance(own, bytes) and any(own) else None

    def set_auth_mode(self, _: AuthMode) -> None:
        """Apply the authentication mode to DNS answers.

        If authentication is enforced, answers only include the services that the ``dns`` identity
        may see. Call this method after every change to the mode or to an identity.
        """
        self._scope = scope_of_node(self._registry.node.catalog.identities)
        self._replies.forget()

    async def stop(self) -> None:
        """Close all sockets and cancel the forwarded queries in progress."""
        for datagrams in self._datagrams:
            asyncio.get_running_loop().remove_reader(datagrams)
        self._close_datagrams()

        for server in self._servers:
            server.close()
        for connection in list(self._connections):
            connection.abort()

        await cancel_all(self._tasks)
        while self._servers:
            await self._servers.pop().wait_closed()
        self._known.close()

    def _connected(self) -> DnsConnection:
        return DnsConnection(
            self._connections,
            self._answer_connection,
            self._counts,
            self._registry.connection_tracker,
        )

    def _answer_connection(self, connection: DnsConnection, data: bytes) -> None:
        reply = self._reply(data, over_tcp=True)
        if not isinstance(reply, LargeQuery):
            self._finish(data, reply, connection.peer, connection.send, over_tcp=True)
            return

        def deliver(built: Reply) -> None:
            connection.release()
            self._finish(data, built, connection.peer, connection.send, over_tcp=True)

        # Answer one such query at a time, so that unread replies cannot pile up in the buffer.
        connection.hold()
        self._large.add(reply, deliver)

    def _finish(
        self,
        data: bytes,
        reply: Reply | LargeQuery,
        sender: Address,
        send: Send,
        *,
        over_tcp: bool = False,
    ) -> None:
        """Send the reply to a query, after building or resolving it if that is necessary."""
        if isinstance(reply, bytes):
            send(reply)
        elif isinstance(reply, LargeQuery):
            self._large.add(
                reply, lambda built: self._finish(data, built, sender, send, over_tcp=over_tcp)
            )
        elif reply is not None:
            self._forward(data, reply, sender, send, over_tcp=over_tcp)
        else:
            self._counts.ignored += 1

    async def answer_agent(
        self, request: AgentQuery, sender: str, scope: DnsScope | None
    ) -> AgentReply:
        """Return the reply to an agent's query, and the complete answer if the agent lacks it.

        The reply is empty if the query should be ignored. An agent keeps a copy of the complete
        answer for use during an outage, and sends the digest of the copy that it has.
        """
        data = request.query
        over_tcp = request.over_tcp
        revision = self._registry.node.revision
        reply = self._replies.reply(data, over_tcp, scope)
        if isinstance(reply, LargeQuery):
            built = asyncio.Queue[Reply]()
            self._large.add(reply, built.put_nowait)
            reply = await built.get()

        # Keep the zone's result, because forwarding replaces ``reply`` with the encoded message.
        lookup = reply
        if isinstance(reply, Question | Alias):
            if not request.may_forward and self._forwarder_for(reply, sender):
                return AgentReply(b"", owner=self._owner_of_target(reply), needs_upstream=True)
            replies = asyncio.Queue[bytes]()
            self._forward(data, reply, (sender,), replies.put_nowait, over_tcp=over_tcp)
            reply = await replies.get()
        if not reply:
            return AgentReply(b"")

        counts = self._counts.by_tcp if over_tcp else self._counts.by_udp
        counts.count(reply)

        source = self._source_of(reply, lookup, request, scope)
        if source is None:
            return AgentReply(reply, revision)

        answer, digest = source
        if digest == request.digest:
            return AgentReply(reply, revision, digest)

        targets: dict[bytes, list[bytes]] = {}
        if isinstance(lookup, Alias):
            targets = await self._targets_of(lookup, sender)
            if not targets:
                return AgentReply(reply, revision, digest)

        copy = msgspec.msgpack.encode(AnswerCopy(answer, self._replies.recursion, targets))
        return AgentReply(reply, revision, digest, copy, self._owner_of(answer.services))

    def _source_of(
        self, reply: bytes, lookup: Reply, request: AgentQuery, scope: DnsScope | None
    ) -> tuple[ZoneAnswer, bytes] | None:
        """Return the answer behind a reply and its digest, or None if an agent may not keep it."""
        was_forwarded = isinstance(lookup, Question)
        if was_forwarded:
            return None
        code = reply[3] & RCODE  # The fourth byte is the lower half of the flags.
        if code not in (NOERROR, NXDOMAIN):
            return None

        if isinstance(lookup, Alias):
            return lookup.answer, digest_of(lookup.answer)
        return self._replies.source_of(request.query, request.over_tcp, scope)

    def _owner_of(self, services: tuple[str, ...]) -> str:
        """Return the owner of the first instance of these services, or "" if it has none."""
        catalog = self._registry.node.catalog
        for name in services:
            for instance_id in catalog.service(name) or ():
                return catalog.owners.owner_of((name, instance_id))
        return ""

    def _owner_of_target(self, lookup: Question | Alias) -> str:
        """Return the identity that registered an alias's service, or "" for a plain question."""
        return self._owner_of(lookup.answer.services) if isinstance(lookup, Alias) else ""

    def _forwarder_for(self, lookup: Question | Alias, sender: str) -> Forwarder | None:
        """Return the forwarder, or None if a query must not go upstream."""
        question = lookup.question if isinstance(lookup, Alias) else lookup
        return self._forwarder if question.wants_recursion and may_forward_for(sender) else None

    async def _targets_of(self, chosen: Alias, sender: str) -> dict[bytes, list[bytes]]:
        """Resolve a weighted sample of an answer's CNAME records, and omit those that fail.

        Return the upstream records of each target, keyed by the encoded CNAME record.
        """
        forwarder = self._forwarder_for(chosen, sender)
        targets = dict[bytes, list[bytes]]()

        async def resolve(record: bytes) -> None:
            if forwarder is None:
                return
            release = forwarder.reserve(sender, self._owner_of_target(chosen))
            if release is None:
                return

            alias = Alias(chosen.question, record, chosen.answer)
            query = write_question(alias.target, alias.question.kind)
            with contextlib.suppress(TimeoutError), contextlib.ExitStack() as at_end:
                at_end.callback(release)
                async with asyncio.timeout(_TARGETS_S):
                    reply = await forwarder.forward(query, len(query), over_tcp=False, whole=True)
                    if reply is not None and not has_failed(reply):
                        targets[record] = read_records(reply, len(query))

        sample = put_in_order(chosen.answer.items, random)[:_TARGETS_MAX]
        await asyncio.gather(*(resolve(item.record) for item in sample))
        return targets

    def _forward(
        self,
        data: bytes,
        lookup: Question | Alias,
        sender: Address,
        send: Send,
        *,
        over_tcp: bool = False,
    ) -> None:
        """Resolve an external name upstream, or reply locally if forwarding is not allowed."""
        question = lookup.question if isinstance(lookup, Alias) else lookup
        forwarder = self._forwarder_for(lookup, sender[0])
        if forwarder is None:
            if isinstance(lookup, Alias):
                send(self._replies.with_alias(data, lookup, (), over_tcp=over_tcp))
            else:
                send(self._replies.refuse(data, question, REFUSED))
            return

        release = forwarder.reserve(sender[0], self._owner_of_target(lookup))
        if release is None:
            send(self._replies.refuse(data, question, SERVFAIL))
            return

        self._counts.forwarded += 1
        pending = self._answer_elsewhere(forwarder, data, lookup, send, over_tcp=over_tcp)
        task = asyncio.get_running_loop().create_task(pending)
        task.add_done_callback(lambda _: release())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer_elsewhere(
        self,
        forwarder: Forwarder,
        data: bytes,
        lookup: Question | Alias,
        send: Send,
        *,
        over_tcp: bool,
    ) -> None:
        """Query the upstream servers for a question or an alias's target, and send the reply."""
        if not isinstance(lookup, Alias):
            answer = await forwarder.forward(data, lookup.end, over_tcp=over_tcp)
            if answer is None:
                send(self._replies.refuse(data, lookup, SERVFAIL))
            elif over_tcp or len(answer) <= PAYLOAD_MAX:
                send(as_ours(answer))
            else:
                send(write_truncated(as_ours(answer)))
            return

        query = write_question(lookup.target, lookup.question.kind)
        answer = await forwarder.forward(query, len(query), over_tcp=over_tcp, whole=True)
        # The CNAME target could not be resolved but may exist, so report a temporary failure.
        if answer is None or has_failed(answer):
            send(self._replies.refuse(data, lookup.question, SERVFAIL))
            return

        records = read_records(answer, len(query))
        send(
            self._replies.with_alias(
                data, lookup, records, over_tcp=over_tcp, is_cut=is_cut(answer)
            )
        )
