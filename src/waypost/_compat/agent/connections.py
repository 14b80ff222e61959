"""Hold an agent's connections to the one node that it currently uses.

An agent has three kinds of connection, which all go to the node's native port:

1. The main connection belongs to the client library's ``Channel``, which chooses the node and fails
   over. It carries only the agent's heartbeats, which are always small, so no client can delay them
   and make the agent's session expire.
2. An ``ExtraConnection`` carries one other kind of native request, such as DNS queries. Its first
   request opens it, and it closes after ``IDLE_S`` without one.
3. ``Tunnels`` are a pool of connections that each carry one forwarded HTTP request or xDS stream at
   a time.

``NodeConnections`` makes the last two kinds follow the first. The agent calls ``close_tunnels``
when it loses its node or the node hangs, which closes both kinds. While it has no node, ``main``
and ``tunnels`` are None. ``open_tunnels`` lets requests go to the new or recovered node.

The response to each heartbeat lists the APIs that the node serves. If one that the agent forwards
is missing, ``NeededApis`` makes the channel look for another node.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.native import agent_wire
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection, open_connection
from waypost._client.settings.options import CONNECT_TIMEOUT_S, ConnectOptions
from waypost._compat.agent.namespace import AgentNamespace
from waypost._compat.agent.sync_state import SyncState
from waypost._compat.agent.tunnels import NotSent, Tunnels
from waypost.errors import Unavailable, WaypostError

# How long an unused connection stays open. Its pings cost about one handshake in that time.
IDLE_S: Final = 60.0

log = logging.getLogger("waypost.agent")

# The time between two moves away from nodes that lack an API. Each costs a TLS handshake.
API_SEARCH_S: Final = 5.0


class ExtraConnection:
    """A separate connection for one kind of work, so that this work delays no other kind."""

    def __init__(self, connect: Callable[[], Awaitable[NodeConnection]]) -> None:
        self._connect = connect
        self._opening: asyncio.Task[NodeConnection | WaypostError] | None = None
        self._idle: asyncio.TimerHandle | None = None

    async def request(self, kind: int, body: bytes) -> bytes:
        """Send a request and return the response body, or raise a ``WaypostError``."""
        loop = asyncio.get_running_loop()
        if self._idle is not None:
            self._idle.cancel()
        self._idle = loop.call_later(IDLE_S, self.close)

        opening = self._opening
        if opening is None or (opening.done() and _connection_of(opening) is None):
            opening = self._opening = loop.create_task(self._open())
        if not opening.done():
            await asyncio.wait([opening])

        if (connection := _connection_of(opening)) is not None:
            return await connection.request(kind, body)

        result = None if opening.cancelled() else opening.result()
        why = result.message if isinstance(result, WaypostError) else "the connection was closed"
        raise Unavailable(f"The agent cannot open another connection to the node ({why}).")

    async def _open(self) -> NodeConnection | WaypostError:
        """Connect, and return an error instead of raising it.

        All waiting requests may have been canceled, and asyncio would log an unretrieved error.
        """
        try:
            return await self._connect()
        except WaypostError as error:
            return error

    def close(self) -> None:
        """Fail the requests in progress. The next request opens a new connection."""
        opening = self._opening
        self._opening = None
        if self._idle is not None:
            self._idle.cancel()

        if opening is None:
            return
        was_still_opening = opening.cancel()
        if not was_still_opening and (connection := _connection_of(opening)):
            connection.abort("closed by the agent")


def _connection_of(opening: asyncio.Task[NodeConnection | WaypostError]) -> NodeConnection | None:
    """Return a finished task's connection, or None if it was canceled, failed or has closed."""
    result = None if opening.cancelled() else opening.result()
    return result if isinstance(result, NodeConnection) and result.is_open else None


class NeededApis:
    """The APIs that an agent needs, such as "consul" and "xds", and those that its node lacks."""

    def __init__(self, needed: tuple[str, ...], fail_over: Callable[[], None]) -> None:
        """Track the needed APIs. ``fail_over`` makes the agent connect to another node."""
        self.missing: tuple[str, ...] = ()
        # The message that names the missing APIs and the fix, or "" if none was missing.
        self.problem = ""
        self._needed = needed
        self._fail_over = fail_over
        self._logged_problems = set[str]()
        self._next_failover_at_s = 0.0

    def compare(self, node: Address, served: tuple[str, ...]) -> None:
        """Record which needed APIs a node does not serve. If there are any, try another node."""
        self.missing = tuple(api for api in self._needed if api not in served)
        if not self.missing:
            self.problem = ""
            self._logged_problems.clear()
            return

        self.problem = (
            f"The node at {node} does not serve {' and '.join(self.missing)}, which "
            f"the agent needs. Start the nodes with '--with {','.join((*served, *self.missing))}'."
        )
        if self.problem not in self._logged_problems:
            self._logged_problems.add(self.problem)
            log.error("%s", self.problem)

        if time.monotonic() >= self._next_failover_at_s:
            self._next_failover_at_s = time.monotonic() + API_SEARCH_S
            self._fail_over()


class NodeConnections:
    """The channel of one agent, and the other connections, which follow it to each node."""

    def __init__(
        self,
        connection_string: ConnectionString,
        *,
        machine: str,
        advertise: str,
        namespace: AgentNamespace,
        default_token: Callable[[], str],
        sync: SyncState,
        on_tunnels_open: Callable[[], None],
    ) -> None:
        self.channel = Channel(
            ConnectOptions(addresses=connection_string.addresses, registry=connection_string)
        )
        # The HTTP connections, or None while the agent is disconnected or its node hangs.
        self.tunnels: Tunnels | None = None
        self._extras: list[ExtraConnection] = []
        self._sync = sync  # Its `reason` tells a request why the agent has no node.
        self._on_tunnels_open = on_tunnels_open

        # What a tunnel tells the node about the agent.
        self.own_address = advertise  # The address at which other machines reach this one.

        # The configured value for `own_address`, or "" to derive the address from each connection.
        self._advertise = advertise

        self._connection_string = connection_string
        self._machine = machine
        self._namespace = namespace
        self._default_token = default_token

    @property
    def main(self) -> NodeConnection | None:
        """The channel's connection, or None while the agent is disconnected or its node hangs."""
        return self.channel.connection if self.tunnels is not None else None

    def add_extra(self) -> ExtraConnection:
        """Return another connection to the current node, which follows a failover."""
        extra = ExtraConnection(self._connect_again)
        self._extras.append(extra)
        return extra

    async def _connect_again(self) -> NodeConnection:
        if (connection := self.main) is None:
            raise NotSent(self._sync.reason)
        return await open_connection(connection.address, CONNECT_TIMEOUT_S, self.channel.identity)

    def derive_own_address(self, connection: NodeConnection) -> None:
        """Set ``own_address`` to the configured address, or else to that of a new connection."""
        self.own_address = self._advertise or connection.local_host
        # A loopback address is useless to other machines. It means that the node runs on this
        # machine, so the node's public host is also the agent's.
        if is_loopback(self.own_address) and not self._advertise:
            self.own_address = connection.welcome.public_host or self.own_address

    def open_tunnels(self, connection: NodeConnection) -> None:
        """Allow requests to the node of a connection. Each tunnel connects when it is needed."""
        with contextlib.suppress(Unavailable):  # Keep the old token while its file is replaced.
            self._connection_string = self._connection_string.present()
        self.tunnels = Tunnels(connection.address, self._connection_string.fingerprint, self._hello)
        self._on_tunnels_open()

    def _hello(self) -> agent_wire.AgentTunnel:
        """Build the first frame of a tunnel, which identifies the agent to the node."""
        token = self._connection_string.token or self.channel.identity.login.token
        default_hash = sha256_of(self._default_token())
        return agent_wire.AgentTunnel(
            name=self._machine,
            address=self.own_address,
            token=token,
            api="consul",
            namespace=self._namespace.name,
            default_hash=default_hash,
        )

    def close_tunnels(self) -> None:
        """Close the tunnels and the extra connections. The channel stays open."""
        if self.tunnels is not None:
            self.tunnels.close()
        self.tunnels = None
        for extra in self._extras:
            extra.close()
