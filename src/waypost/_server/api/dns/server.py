"""Listen for DNS queries over UDP and TCP on one port, and report the queries that are refused."""

import asyncio
import errno
import logging
import socket
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from waypost._base.net.ip import is_loopback
from waypost._base.os.log_limit import LogLimit
from waypost._base.os.rng import random
from waypost._base.protocol.access.credentials import DNS, AuthMode
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.versions import V2
from waypost._server.api.dns.agent_queries import AgentQueries
from waypost._server.api.dns.catalog_view import CatalogView
from waypost._server.api.dns.forwarder import Forwarder
from waypost._server.api.dns.large_queries import LargeQueries
from waypost._server.api.dns.message import NOERROR, NXDOMAIN, RCODE, REFUSED, Question, read_query
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.names import read_host
from waypost._server.api.dns.replies import Alias, LargeQuery, LookupLog, QueryResult, Replies
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.api.dns.tcp import DnsConnection
from waypost._server.api.dns.udp import Address, Datagrams, ReplyRate, Send
from waypost._server.api.dns.upstream import Upstream
from waypost._server.api.dns.zone import Zone
from waypost._server.registry.auth.seen_clients import is_dns_local_only
from waypost._server.registry.namespaces import DnsScope, scope_of_node
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime.problems import NAMES_MAX
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.tls_listener import listen_on_loopback
from waypost.model._names import command_argument

# How long a refusal is reported, unless a grant resolves it earlier.
REPORTED_NS: Final = 600 * 1_000_000_000

log = logging.getLogger("waypost.api.dns")

# How many refused names are logged. The number is small, because DNS needs no token.
_REFUSALS_PER_MINUTE: Final = 5

# How many random TCP ports to try for one that is also free for UDP. Collisions are rare.
_BIND_ATTEMPTS: Final = 16


class _Refusal(NamedTuple):
    address: str
    is_remote: bool
    at_ns: int


def _command_to_allow(node: Node, services: Iterable[str]) -> str:
    exists = DNS in node.catalog.identities.by_name
    command = f"waypost allow {DNS} --add" if exists else f"waypost allow {DNS}"
    return command + "".join(f" --resolve {command_argument(name)}" for name in services)


class RefusedQueries:
    """The latest refused query for each of the last few registered services.

    Anyone can send such a query. The replies therefore never differ, only operators see the
    problem, and all refusals share one problem, which the log mentions only when it begins and
    ends.
    """

    def __init__(self, node: Node, zone: Zone, view: CatalogView) -> None:
        self._node = node
        self._zone = zone
        self._view = view
        self._refusals: dict[str, _Refusal] = {}  # The refusals by service, oldest first.

    def note(self, query: bytes, address: str, *, is_remote: bool) -> None:
        """Record a refused query, if it is about a registered service."""
        catalog = self._node.catalog
        if catalog.version < V2 or not catalog.identities.is_enforced:
            return
        question = read_query(query)
        scope = scope_of_node(catalog.identities)
        if not isinstance(question, Question) or scope is None:
            return

        name = next(filter(catalog.service, self._zone.services_of(question, scope)), None)
        if name is None:
            return
        self._refusals.pop(name, None)
        self._refusals[name] = _Refusal(address, is_remote, self._node.clock())
        if len(self._refusals) > NAMES_MAX:
            del self._refusals[next(iter(self._refusals))]

    def problems(self) -> list[NodeProblem]:
        """Describe the recent refusals that would happen again."""
        catalog = self._node.catalog
        if not self._refusals or not catalog.identities.is_enforced:
            return []

        scope = scope_of_node(catalog.identities)
        is_local_only = is_dns_local_only(catalog)
        since_ns = self._node.clock() - REPORTED_NS
        refusals = {
            name: refusal
            for name, refusal in sorted(self._refusals.items())
            if refusal.at_ns > since_ns
            and ((refusal.is_remote and is_local_only) or self._view.hides(name, scope))
        }
        if not refusals:
            return []

        command = _command_to_allow(self._node, refusals)
        queries = ", ".join(f"{name} from {each.address}" for name, each in refusals.items())
        message = (
            f"This node has refused DNS queries for {queries}. If everyone who can reach its DNS "
            f"port may look up these services, allow that with '{command}'."
        )
        if DNS not in catalog.identities.by_name:
            message += " Also name the services that the machines of nodes and agents look up."
        return [NodeProblem("DnsRefused", "warning", message, command=command, scope="clients")]


class DnsServer:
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

        self._catalog_view = CatalogView(registry.unfiltered, address)
        self._refusals = LogLimit(_REFUSALS_PER_MINUTE, 60)
        other_sites = registry.unfiltered.site_names[1:]  # The first is this site.
        self._zone = Zone(self._catalog_view, settings, random, other_sites, self._log_refusal)
        self._refused = RefusedQueries(registry.node, self._zone, self._catalog_view)
        forwarder = Forwarder(settings.forward)

        self._replies = Replies(
            self._catalog_view,
            self._zone,
            random,
            time.monotonic,
            forwards=bool(settings.forward),
            lookup_log=LookupLog(
                registry.connection_tracker.clients.dns.lookups, self._note_unknown
            ),
        )

        # The namespace and grants of the clients on this node's ports, or None if they see all.
        self._scope: DnsScope | None = None
        self._reply_rate = ReplyRate(time.monotonic, random)
        self._datagrams: list[Datagrams[Question | Alias | LargeQuery]] = []
        self._servers: list[asyncio.Server] = []
        self._connections: set[DnsConnection] = set()
        self._tasks: set[asyncio.Task[None]] = set()

        self._large = LargeQueries(self._replies, self._tasks)
        self._upstream = Upstream(
            forwarder, self._replies, self._large, self._counts, self._tasks, self._owner_of
        )
        self.agent_queries = AgentQueries(
            registry, self._replies, self._large, self._upstream, self._counts
        )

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
                "Refused a DNS query for %r. If every DNS client may know this service, allow "
                "that with '%s'.",
                name,
                _command_to_allow(self._registry.node, [name]),
            )

    async def start(self) -> tuple[str, int]:
        """Start listening and return the bound host and port."""
        loop = asyncio.get_running_loop()
        address = await self._bind()

        # Local programs look for the registry on 127.0.0.1, so listen there too if necessary.
        for listener in listen_on_loopback(*address):
            try:
                self._open_udp(listener.family, listener.getsockname())
            except OSError:  # Another DNS server has the UDP port, so leave it the TCP port too.
                listener.close()
                continue
            self._servers.append(await loop.create_server(self._connected, sock=listener))

        self._zone.own_address = self._own_address(address[0])
        for datagrams in self._datagrams:
            loop.add_reader(datagrams, datagrams.on_readable)
        self._registry.metrics.add(self._counts.metrics)
        self._registry.node.problems.add(self._refused.problems, is_private=True)
        self._registry.node.on_tick.append(self._expire_replies)
        return address

    def _expire_replies(self) -> None:
        self._replies.cache.expire()
        if self._catalog_view.catch_up():
            self._replies.cache.forget()

    async def _bind(self) -> tuple[str, int]:
        for _ in range(_BIND_ATTEMPTS):
            address = await self._open()
            if address is not None:
                return address
        raise OSError(errno.EADDRINUSE, "Could not find a port that is free for both UDP and TCP.")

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

    def _reply(
        self, data: bytes, sender: Address, over_tcp: bool = False
    ) -> QueryResult | LargeQuery:
        """Return the result for a query on this node's own ports."""
        node = self._registry.node
        host = sender[0]
        is_remote = host not in ("127.0.0.1", self._host) and not is_loopback(host)
        reply: QueryResult | LargeQuery
        if is_remote and is_dns_local_only(node.catalog):
            reply = self._replies.refuse_any(data)
        else:
            reply = self._replies.reply(data, over_tcp, self._scope)
        if reply is None:
            return None

        if isinstance(reply, bytes):
            code = reply[3] & RCODE  # The fourth byte is the lower half of the flags.
        elif isinstance(reply, Question) and not self._replies.recursion:
            return reply  # No upstream server can answer it.
        else:
            code = NOERROR
        if code == REFUSED:
            self._refused.note(data, host, is_remote=is_remote)
        elif is_remote and code in (NOERROR, NXDOMAIN):
            self._registry.connection_tracker.clients.dns.latest_remote = host, node.clock()
        return reply

    def _close_datagrams(self) -> None:
        for datagrams in self._datagrams:
            datagrams.close()
        self._datagrams.clear()

    def _own_address(self, host: str) -> bytes | None:
        """Return the server's listening or advertised IP address, or None if it is unknown."""
        own = read_host(host)
        is_wildcard = isinstance(own, bytes) and not any(own)  # All bytes are zero.
        if is_wildcard:
            own = read_host(self._catalog_view.advertised_host)

        if isinstance(own, bytes) and any(own):
            return own
        return None

    def set_auth_mode(self, _: AuthMode) -> None:
        """Apply the authentication mode to DNS answers.

        If authentication is enforced, answers only include the services that the ``dns`` identity
        may see. Call this method after every change to the mode or to an identity.
        """
        self._scope = scope_of_node(self._registry.node.catalog.identities)
        self._replies.cache.forget()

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
        self._catalog_view.close()

    def _connected(self) -> DnsConnection:
        tracker = self._registry.connection_tracker
        return DnsConnection(self._connections, self._answer_connection, self._counts, tracker)

    def _answer_connection(self, connection: DnsConnection, data: bytes) -> None:
        """Answer a query that has arrived over TCP."""
        reply = self._reply(data, connection.peer, over_tcp=True)
        if not isinstance(reply, LargeQuery):
            self._finish(data, reply, connection.peer, connection.send, over_tcp=True)
            return

        def deliver(built: QueryResult) -> None:
            connection.release()
            self._finish(data, built, connection.peer, connection.send, over_tcp=True)

        # Answer one such query at a time, so that unread replies cannot pile up in the buffer.
        connection.hold()
        self._large.add(reply, deliver)

    def _finish(
        self,
        data: bytes,
        reply: QueryResult | LargeQuery,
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
        elif reply is not None:  # A ``Question`` or an ``Alias`` needs an upstream server.
            self._upstream.answer(data, reply, sender[0], send, over_tcp=over_tcp)
        else:
            self._counts.ignored += 1

    def _owner_of(self, services: tuple[str, ...]) -> str:
        """Return the identity that registered the first instance of these services, or "".

        Upstream queries for the host names of the instances count toward that identity's limit.
        """
        catalog = self._registry.node.catalog
        for name in services:
            instances = catalog.service(name)
            if instances:
                first_id = next(iter(instances))
                return catalog.owners.owner_of((name, first_id))
        return ""
