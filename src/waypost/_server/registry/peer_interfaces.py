"""What the log, the node and its doors need of other nodes.

``cluster`` implements these interfaces.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol

from waypost._consensus.epochs.peer_messages import PeerMessage
from waypost._protocol.wire import ClusterRequest, ClusterState, MemberView
from waypost._server.transport.peer_frames import Admitted, Invited


class LogPeers(Protocol):
    """What a log needs of its peers."""

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        """Send messages to peers, or drop them."""
        ...

    def want(self, addresses: dict[int, str]) -> None:
        """Stay connected to these nodes."""
        ...

    def send_snapshot(self, nid: int, index: int) -> None:
        """Send a peer the newest snapshot; ``snapshot_sent`` reports the outcome."""
        ...

    @property
    def is_taking(self) -> bool:
        """Whether a peer is sending a snapshot to this node."""
        ...


class PeerSecurity(Protocol):
    """What the verbs of an admin need of the other nodes; see ``cluster.security``."""

    async def secure(self, *, may_send: bool) -> list[str]: ...

    async def rotate(
        self, text: str, without: tuple[str, ...], learners: tuple[str, ...]
    ) -> list[str]: ...

    async def unsecured_clients(self, insecure_reason: str) -> list[str]: ...

    async def admit(self, invited: Invited, address: str) -> Admitted: ...


class PeerNodes(Protocol):
    """What a node and its doors need of the other nodes."""

    @property
    def security(self) -> PeerSecurity: ...

    @property
    def removal(self) -> str:
        """Why the others refuse this node for good; empty if they do not."""
        ...

    def accept(self, transport: asyncio.Transport, body: bytes) -> None:
        """Take over a connection that began with ``PEER_HELLO``."""
        ...

    def handle_bootstrap(self, transport: asyncio.BaseTransport, body: bytes) -> bytes:
        """Answer a node that is looking for its cluster."""
        ...

    async def handle(self, request: ClusterRequest) -> ClusterState:
        """Answer a client's question about the members, or make the change that it asks for."""
        ...

    async def all_seen(self, service: str, revision: int, deadline_ms: int) -> tuple[int, int]:
        """Wait until every watcher of a service at the other nodes has applied ``revision``.

        Returns how many watchers there are, and how many had not confirmed at the deadline.
        """
        ...

    async def call_owner(self, name: str, session: str) -> None:
        """Renew a session at the node that owns it."""
        ...

    async def call(self, name: str, method: str, body: bytes) -> bytes:
        """Call a verb of another node, which that node offers with ``serve``."""
        ...

    def serve(self, method: str, handler: Callable[[int, bytes], Awaitable[bytes]]) -> None:
        """Answer a verb that other nodes call."""
        ...

    def members(self) -> list[MemberView]:
        """The members and learners, as this node knows them without asking."""
        ...

    def last_contact_ns(self, name: str) -> int:
        """When the node of this name was last heard; 0 if it never was."""
        ...

    @property
    def are_reachable(self) -> bool:
        """Whether clients of this node could go to another one."""
        ...

    def share_clients(self, own: int) -> list[str]:
        """Tell the peers how many clients this node has, and return where some of them should go.

        The result has one address for each client that should move.
        """
        ...

    async def hand_over(self) -> None:
        """If this node leads, let another one lead."""
        ...

    async def close(self) -> None:
        """Close every connection to other nodes."""
        ...
