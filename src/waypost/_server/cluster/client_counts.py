"""Exchange the number of connected clients with the other nodes.

The counts have two uses. ``client_rebalance`` uses them to move clients to nodes that have fewer.
A count from a *learner*, which is a node that follows the log without voting, also shows that the
learner is ready for clients. A node that stops sends None instead of a count.
"""

from collections.abc import Callable

from waypost._server.cluster.client_rebalance import ClientRebalance
from waypost._server.cluster.learners import LOST_NS, NEAR_NS, Learners, ReadyLearner
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.node import Node
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    CLIENTS,
    PeerHello,
)
from waypost._server.transport.peers import Peers


class ClientCounts:
    """Sends this node's client count, and tracks the counts of its peers."""

    def __init__(
        self,
        me: PeerHello,
        node: Node,
        engine: MemberEngine,
        peers: Peers,
        random: Callable[[], float],
    ) -> None:
        self._me = me
        self._node = node
        self._engine = engine
        self._peers = peers
        self._clock = node.clock
        self._rebalance = ClientRebalance(random)
        self._learners = Learners()

    def report_and_rebalance(self, own: int) -> list[str]:
        """Send this node's client count to the peers.

        Return one target address for each client that should be redirected to another node.
        """
        me = self._me
        members = self._engine.members
        previous_members = self._engine.member_status.epoch.sources
        was_removed = me.nid in previous_members and me.nid not in members
        if not was_removed:  # The peers redirect clients only to the nodes that report a count.
            self.report(own)
        return self._rebalance.due(own, self._clock())

    def report(self, count: int | None) -> None:
        """Send this node's client count to the peers. None means that this node has stopped."""
        self._update_learner(self._me, count)
        body = peer_frames.encode(count)
        for hello in self._peers.present:
            self._peers.send(hello.nid, CLIENTS, body)

    def _update_learner(self, hello: PeerHello, clients: int | None) -> None:
        """Record a learner with a client count as ready. Forget a stopped node or a member."""
        if clients is None or hello.nid in self._engine.members:
            self._learners.stopped(hello.name)
        else:
            self._learners.ready(hello, self._clock())

    def take(self, hello: PeerHello, clients: int | None) -> None:
        """Handle a peer's client count, which is None if the peer has stopped."""
        self._update_learner(hello, clients)
        if clients is not None:
            self._node.liveness.on_peer_serving(self._clock())
            if hello.address in self._node.client_addresses:
                self._rebalance.reported(hello.address, clients, self._clock())

    def forget_departed(self) -> None:
        """Stop redirecting clients to the peers that are no longer connected."""
        self._rebalance.retain({hello.address for hello in self._peers.present})

    def serving_learners(self) -> set[str]:
        """Return the names of the learners that may have clients."""
        return self._learners.serving(self._clock())

    def known_learners(self) -> list[ReadyLearner]:
        """Return the learners that have neither stopped nor been promoted or removed."""
        members = {peer.name for peer in self._engine.members.values()}
        dismissed = self._node.catalog.trust.dismissed
        return [
            learner
            for name, learner in self._learners.heard_within(LOST_NS, self._clock()).items()
            # A diskless node is not a learner. Its membership is kept in etcd.
            if learner.hello.has_disk and name not in members and learner.hello.key not in dismissed
        ]

    def learner_addresses(self, round_trips_ns: dict[int, int]) -> tuple[str, ...]:
        """Return the addresses of the ready learners that have a short round trip to this node."""
        members = self._engine.members

        near = list[PeerHello]()
        for hello in (self._me, *self._peers.present):
            round_trip_ns = round_trips_ns.get(hello.nid)
            has_short_round_trip = round_trip_ns is not None and round_trip_ns < NEAR_NS
            is_near = hello is self._me or has_short_round_trip
            if is_near and hello.nid not in members:
                near.append(hello)
        return self._learners.offered(near, self._clock())
