"""Hold an agent's connections to the one node that it currently uses.

The client library's ``Channel`` chooses the node and fails over. The channel's own connection
carries only the agent's heartbeats, which are always small, so no client can delay them and make
the agent's session expire. All other work uses further connections to the same node: *tunnels* for
HTTP requests and xDS streams, and *links* for native requests.
"""

import contextlib
from collections.abc import Callable

from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection, open_connection
from waypost._client.settings.options import CONNECT_TIMEOUT_S, ConnectOptions
from waypost._compat.agent.link import Link
from waypost._compat.agent.namespace import AgentNamespace
from waypost._compat.agent.sync_state import SyncState
from waypost._compat.agent.tunnels import NotSent, Tunnels
from waypost._net.ip import is_loopback
from waypost._protocol.access.connection_string import ConnectionString
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.native import agent_wire
from waypost.errors import Unavailable


class NodeConnections:
    """The channel of one agent, and the tunnels and links that follow it to each node."""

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
        self.tunnels: Tunnels | None = None
        """The HTTP connections, or None while the agent is disconnected or its node hangs."""
        self._links: list[Link] = []
        self._sync = sync
        self._on_tunnels_open = on_tunnels_open

        # What a tunnel tells the node about the agent.
        self.own_address = advertise
        """The address at which other machines reach this one."""
        self._advertise = advertise
        """The configured value for that address, or "" to derive it from each connection."""
        self._connection_string = connection_string
        self._machine = machine
        self._namespace = namespace
        self._default_token = default_token

    @property
    def main(self) -> NodeConnection | None:
        """The channel's connection, or None while the agent is disconnected or its node hangs."""
        return self.channel.connection if self.tunnels is not None else None

    def new_link(self) -> Link:
        """Return another connection to the current node, which follows a failover."""
        link = Link(self._connect_again)
        self._links.append(link)
        return link

    async def _connect_again(self) -> NodeConnection:
        if (connection := self.main) is None:
            raise NotSent(self._sync.reason)
        return await open_connection(connection.address, CONNECT_TIMEOUT_S, self.channel.identity)

    def derive_own_address(self, connection: NodeConnection) -> None:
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
        """Close the tunnels and the links. The channel stays open."""
        if self.tunnels is not None:
            self.tunnels.close()
        self.tunnels = None
        for link in self._links:
            link.close()
