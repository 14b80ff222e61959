"""The interfaces through which a node reaches other nodes, and moves its clients to them.

The ``cluster`` package implements them, and so does ``NoPeers`` for a node that runs in memory.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from waypost._base.protocol.native.admin_wire import ClusterRequest, ClusterState, MemberView
from waypost._base.protocol.native.provider_wire import Drained
from waypost._base.protocol.versions import Build
from waypost._consensus.epochs.peer_messages import PeerMessage
from waypost._server.transport.peer_frames import Admitted, Invited
from waypost.errors import Invalid, Rejected, Unavailable

# ruff: noqa: ARG002


_IN_MEMORY: Final = (
    "This node runs in memory, so other nodes cannot join it. Start it with --data-dir."
)

# How often the nodes compare their client counts in order to rebalance connections. Redirected
# clients normally reconnect within this interval, so the next comparison includes them.
REBALANCE_NS: Final = 1_000_000_000


class LogPeers(Protocol):
    """The peer operations that the log uses."""

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        """Send messages to peers. Messages that cannot be sent now are dropped."""
        ...

    def send_snapshot(self, nid: int, index: int) -> None:
        """Send the newest snapshot to a peer. The outcome is reported through ``snapshot_sent``."""
        ...

    @property
    def is_receiving_snapshot(self) -> bool:
        """Whether this node is receiving a snapshot from a peer."""
        ...


class PeerSecurity(Protocol):
    """The security operations that involve all nodes. ``cluster.security`` implements them."""

    def require_joinable(self) -> None:
        """Raise ``Invalid`` if this node has no copy of the log to send to a joining node."""
        ...

    async def secure(self, *, may_send: bool) -> list[str]:
        """Require all nodes to authenticate with the cluster secret.

        Return the names of the nodes to which the secret had to be sent in plaintext, which
        ``may_send`` allows.
        """
        ...

    async def rotate(
        self, text: str, without: tuple[str, ...], learners: tuple[str, ...]
    ) -> list[str]:
        """Replace the cluster secret, and return the names of the peers that received it.

        ``text`` is the new secret, or empty to generate one. The recipients are the members that
        are not named in ``without``, and the learners that are named in ``learners``.
        """
        ...

    async def admit(self, invited: Invited, address: str) -> Admitted:
        """Redeem an invite and return the cluster secret, or raise ``Rejected``."""
        ...


# Handles another node's message, and returns the response.
Receiver = Callable[[bytes], Awaitable[bytes]]


class Channel(Protocol):
    """Sends one feature's messages to the same feature on other nodes."""

    async def call(self, name: str, body: bytes, within_s: float = ...) -> bytes:
        """Send a message to the named node and return its response, or raise ``Unavailable``."""
        ...

    async def call_all(self, body: bytes) -> list[bytes]:
        """Return the responses of all connected nodes, or raise ``Unavailable`` if one fails."""
        ...

    def broadcast(self, body: bytes) -> None:
        """Send a message to all other nodes, without waiting. A node that is away misses it."""
        ...


class PeerChannels(Protocol):
    """The interface through which a feature reaches other nodes."""

    def channel(self, method: str, on_message: Receiver) -> Channel:
        """Pass incoming messages for ``method`` to ``on_message``, and return a sender."""
        ...


class PeerNodes(PeerChannels, Protocol):
    """The peer operations that a node and its APIs use."""

    @property
    def are_possible(self) -> bool:
        """Whether other nodes can join. This is False only for a node that runs in memory."""
        ...

    @property
    def security(self) -> PeerSecurity: ...

    @property
    def removal_reason(self) -> str:
        """The reason why the peers permanently reject this node, or empty if they accept it."""
        ...

    def accept(self, transport: asyncio.Transport, body: bytes) -> None:
        """Take over an incoming connection whose first frame was a ``PEER_HELLO``."""
        ...

    def handle_bootstrap(self, transport: asyncio.BaseTransport, body: bytes) -> bytes:
        """Handle a bootstrap request from a new node, and return the encoded response."""
        ...

    def handle_claim(self, transport: asyncio.BaseTransport, body: bytes) -> None:
        """Handle another cluster's notice that it expects a member at this node's address."""
        ...

    async def handle(self, request: ClusterRequest) -> ClusterState:
        """Perform a client's membership request and return the cluster's state."""
        ...

    async def all_seen(
        self, service: str, revision: int, deadline_ms: int, instance_id: str = ""
    ) -> Drained:
        """Wait until all watchers of a service on the other nodes have applied ``revision``.

        Returns:
            The result of the drain on the other nodes, without the watchers of this node.
        """
        ...

    async def forward_renewal(self, name: str, session: str) -> None:
        """Forward a renewal to the node that the session is attached to."""
        ...

    def send_frame(self, nid: int, kind: int, body: bytes) -> bool:
        """Send a frame with forwarded writes. Return False if the node is not connected."""
        ...

    def clock_offset_s(self) -> float:
        """Return how far the median of the members' wall clocks is ahead of this node's."""
        ...

    def members(self) -> list[MemberView]:
        """Return the members and learners of the cluster without contacting other nodes."""
        ...

    def builds(self) -> dict[str, Build]:
        """Return the build of each connected node, by name."""
        ...

    def last_contact_ns(self, name: str) -> int:
        """Return the time of the last message from the named node, or 0 if there was none."""
        ...

    async def is_lost(self, name: str) -> bool:
        """Return True if the cluster has lost contact with a node, which may be this one."""
        ...

    @property
    def serving(self) -> set[str]:
        """The names of the nodes that may have clients, including the unreachable ones."""
        ...

    def learner_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the learners that this node's clients should use."""
        ...

    @property
    def are_reachable(self) -> bool:
        """Return True if another node is reachable, so that clients can be redirected to it."""
        ...

    def share_clients(self, own: int) -> list[str]:
        """Send this node's client count to the peers, and return the addresses to move clients to.

        The result has one address for each client that should move.
        """
        ...

    async def hand_over(self) -> None:
        """Transfer leadership to another node if this node is the leader."""
        ...

    async def close(self) -> None: ...


def _not_connected(name: str) -> Unavailable:
    return Unavailable(f"Node {name} is not connected, because this node has no peers.")


class _EmptyChannel:
    async def call(self, name: str, body: bytes, within_s: float = 0) -> bytes:
        raise _not_connected(name)

    async def call_all(self, body: bytes) -> list[bytes]:
        return []

    def broadcast(self, body: bytes) -> None:
        """Do nothing, because the message has no recipient."""


class NoPeers:
    """An empty set of ``PeerNodes``. An operation that needs another node raises an error."""

    are_possible = False
    are_reachable = False
    removal_reason = ""

    @property
    def security(self) -> PeerSecurity:
        raise Rejected(
            "This node has no data directory, so it cannot store or share a secret. Start it "
            "with --data-dir."
        )

    def channel(self, method: str, on_message: Receiver) -> Channel:
        return _EmptyChannel()

    def accept(self, transport: asyncio.Transport, body: bytes) -> None:
        transport.abort()

    def handle_bootstrap(self, transport: asyncio.BaseTransport, body: bytes) -> bytes:
        raise Invalid(_IN_MEMORY, field="join")

    def handle_claim(self, transport: asyncio.BaseTransport, body: bytes) -> None:
        """Ignore the claim, because a node in memory cannot be a member that has lost its disk."""

    async def handle(self, request: ClusterRequest) -> ClusterState:
        raise Rejected(_IN_MEMORY)

    async def all_seen(
        self, service: str, revision: int, deadline_ms: int, instance_id: str = ""
    ) -> Drained:
        return Drained(revision, watchers=0, unseen=0, unreached=())

    async def forward_renewal(self, name: str, session: str) -> None:
        raise _not_connected(name)

    def send_frame(self, nid: int, kind: int, body: bytes) -> bool:
        return False

    def clock_offset_s(self) -> float:
        return 0.0

    def members(self) -> list[MemberView]:
        return []

    def builds(self) -> dict[str, Build]:
        return {}

    def last_contact_ns(self, name: str) -> int:
        return 0

    async def is_lost(self, name: str) -> bool:
        return False

    @property
    def serving(self) -> set[str]:
        return set()

    def learner_addresses(self) -> tuple[str, ...]:
        return ()

    def share_clients(self, own: int) -> list[str]:
        return []

    async def hand_over(self) -> None:
        """Do nothing, because no other node could lead."""

    async def close(self) -> None:
        """Do nothing, because there are no connections."""


class Clients:
    """The connection count of a node, and the callbacks that redirect clients to other nodes."""

    def __init__(self, now_ns: int) -> None:
        self.connections = 0  # The number of open native connections.

        # The addresses of the learners that clients should use besides the members.
        self.learner_addresses: tuple[str, ...] = ()

        # Callbacks that redirect all clients to another node.
        self.on_move: list[Callable[[], None]] = []

        # Callbacks that receive a list of addresses and redirect one client to each address.
        self.on_rebalance: list[Callable[[list[str]], None]] = []

        self._rebalanced_ns = now_ns

    def connected(self) -> None:
        self.connections += 1

    def disconnected(self) -> None:
        self.connections -= 1

    def move_all(self) -> None:
        for move in self.on_move:
            move()

    def is_rebalance_due(self, now_ns: int) -> bool:
        return now_ns - self._rebalanced_ns >= REBALANCE_NS

    def rebalance(self, peers: PeerNodes, now_ns: int, *, is_ready: bool) -> None:
        """Redirect surplus clients to the nodes that have fewer clients, if this node is ready."""
        self._rebalanced_ns = now_ns
        if is_ready:
            addresses = peers.share_clients(self.connections)
            for rebalance in self.on_rebalance:
                rebalance(addresses)
        self.learner_addresses = peers.learner_addresses()
