"""Count a node's native-protocol connections, and redirect clients to other nodes."""

from collections.abc import Callable
from typing import Final

from waypost._server.registry.peer_interfaces import PeerNodes

REBALANCE_NS: Final = 1_000_000_000
"""How often the nodes compare their client counts in order to rebalance connections.

Redirected clients normally reconnect within this interval, so the next comparison includes them.
"""


class Clients:
    """The connection count of a node, and the callbacks that redirect clients to other nodes."""

    def __init__(self, now_ns: int) -> None:
        self.connections = 0
        """The number of open native connections."""
        self.learner_addresses: tuple[str, ...] = ()
        """The addresses of the learners that clients should use besides the members."""
        self.on_move: list[Callable[[], None]] = []
        """Callbacks that redirect all clients to another node."""
        self.on_rebalance: list[Callable[[list[str]], None]] = []
        """Callbacks that receive a list of addresses and redirect one client to each address."""
        self._rebalanced_ns = now_ns

    def connected(self) -> None:
        """Increment the connection count after a native-protocol connection has opened."""
        self.connections += 1

    def disconnected(self) -> None:
        """Decrement the connection count after a native-protocol connection has closed."""
        self.connections -= 1

    def move_all(self) -> None:
        """Redirect all clients to another node."""
        for move in self.on_move:
            move()

    def is_rebalance_due(self, now_ns: int) -> bool:
        """Return whether it is time to compare client counts again."""
        return now_ns - self._rebalanced_ns >= REBALANCE_NS

    def rebalance(self, peers: PeerNodes, now_ns: int, *, is_ready: bool) -> None:
        """Redirect surplus clients to the nodes that have fewer clients, if this node is ready."""
        self._rebalanced_ns = now_ns
        if is_ready:
            addresses = peers.share_clients(self.connections)
            for rebalance in self.on_rebalance:
                rebalance(addresses)
        self.learner_addresses = peers.learner_addresses()
