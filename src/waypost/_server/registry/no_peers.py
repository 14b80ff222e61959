"""The peers of a node that runs in memory, which other nodes cannot join."""

from waypost._server.registry.peer_interfaces import Channel, Receiver
from waypost.errors import Unavailable


class _EmptyChannel:
    async def call(self, name: str, body: bytes, within_s: float = 0) -> bytes:  # noqa: ARG002
        raise Unavailable(f"Node {name} is not connected, because this node has no peers.")

    def broadcast(self, body: bytes) -> None:
        """Do nothing, because the message has no recipient."""


class NoPeers:
    """An empty set of peers."""

    def channel(self, method: str, on_message: Receiver) -> Channel:  # noqa: ARG002
        return _EmptyChannel()
