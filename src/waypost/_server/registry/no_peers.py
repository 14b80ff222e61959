"""The peers of a node that runs in memory, which other nodes cannot join."""

# ruff: noqa: ARG002

import asyncio
from typing import Final

from waypost._protocol.native.admin_wire import ClusterRequest, ClusterState, MemberView
from waypost._protocol.native.provider_wire import Drained
from waypost._protocol.versions import Build
from waypost._server.registry.peer_interfaces import Channel, PeerSecurity, Receiver
from waypost.errors import Invalid, Rejected, Unavailable

_IN_MEMORY: Final = (
    "This node runs in memory, so other nodes cannot join it. Start it with --data-dir."
)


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
