"""Exchange client counts with the other nodes, and move clients to the nodes that have fewer.

Clients that fail over to another node do not return on their own. Without rebalancing, the last
node to restart would have no clients, and the next node failure could affect most of them.

Rebalancing starts only after the set of nodes has been stable for ``QUIET_NS``, because a rolling
restart already moves clients repeatedly. If a node is clearly above or below its share, the nodes
then redirect their surplus at a steady rate. Each node moves only its own surplus, so the cluster
as a whole never moves too many clients. Members and learners get the same share.

The log lists no learners, so a learner's count is also the sign that it is ready for clients. A
node that stops sends None instead. A node offers a learner's address to its clients only while that
learner is ready and near (see ``NEAR_NS``).
"""

import logging
import math
from bisect import bisect
from collections.abc import Callable, Container, Iterable
from itertools import accumulate
from typing import Final, NamedTuple

from waypost._base.os.rng import random
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.node import Node
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import CLIENTS, PeerHello
from waypost._server.transport.peers import Peers

log = logging.getLogger("waypost.cluster")

# How long the set of nodes must be unchanged before clients are rebalanced. It should exceed the
# time between the restarts of a rolling restart, so that rebalancing waits until that has finished.
QUIET_NS: Final = 20_000_000_000

# The maximum age of a peer's client count. Peers report every second, and no more clients are moved
# to one that misses three reports.
REPORT_NS: Final = 3_000_000_000

# Clients are rebalanced if a node's count deviates from the average by more than this fraction. The
# margin allows for normal fluctuations.
DEVIATION_MAX: Final = 0.1

# The minimum number of excess or missing clients that triggers a rebalance. A smaller imbalance is
# not worth forcing clients to reconnect.
DEVIATION_MIN: Final = 4

# The approximate number of seconds that a node takes to redirect its excess clients. Redirecting
# clients gradually avoids a burst of reconnections.
STEPS: Final = 12

# The number of clients that all nodes together redirect per second. A new node may receive all of
# them, and needs up to half of a core for their handshakes.
MOVES_PER_S_MAX: Final = 200

# The longest round trip to a learner that is offered to clients. The zones of a region are a few
# milliseconds apart. A learner in another region serves the clients that are configured with its
# address.
NEAR_NS: Final = 20_000_000

# How long a node that has fallen silent may still have clients. Python clients and agents move
# within seconds. The rest allows for clients that wait for a keepalive to time out.
MISSING_NS: Final = 60_000_000_000

# How long a learner that has disappeared without stopping is still listed. The time is long enough
# for an alert. It is limited because a learner can be discarded without telling the cluster.
LOST_NS: Final = 15 * 60 * 1_000_000_000


class ClientRebalance:
    def __init__(self, random: Callable[[], float]) -> None:
        """Set up the rebalancing. ``random`` must return numbers in [0, 1)."""
        self._random = random

        # The client count of each peer and the time of its report, by address.
        self._reports: dict[str, tuple[int, int]] = {}

        self._peers: frozenset[str] = frozenset()
        self._quiet_since_ns = 0  # When `_peers`, the addresses with a recent report, last changed.

        # The number of clients to move per second, or 0 if no rebalance is under way.
        self._pace = 0

    def reported(self, address: str, clients: int, now_ns: int) -> None:
        self._reports[address] = clients, now_ns

    def retain(self, addresses: Container[str]) -> None:
        """Forget the reports of all other nodes, so that no client is sent to a lost node."""
        self._reports = {
            address: report for address, report in self._reports.items() if address in addresses
        }

    def due(self, own: int, now_ns: int) -> list[str]:
        """Return a target address for each client that should be moved now.

        ``own`` is the number of clients on this node. Call this method once per second.
        """
        peers = {
            address: count
            for address, (count, reported_ns) in self._reports.items()
            if now_ns - reported_ns < REPORT_NS
        }
        if self._peers != peers.keys():
            self._peers = frozenset(peers)
            self._quiet_since_ns = now_ns

        share = (own + sum(peers.values())) / (len(peers) + 1)  # The average per node.
        surplus = int(own - share)
        # Also consider how far the emptiest peer is below its share. In a large cluster, a new and
        # empty node leaves each of the others only slightly above its own.
        deviation = max(own - share, share - min(peers.values(), default=own))
        is_uneven = deviation > DEVIATION_MAX * share and deviation >= DEVIATION_MIN

        is_quiet = now_ns - self._quiet_since_ns >= QUIET_NS
        is_under_way = self._pace > 0
        should_move = is_under_way or is_uneven
        if not is_quiet or surplus <= 0 or not should_move:
            self._pace = 0
            return []

        if not is_under_way:
            self._pace = math.ceil(surplus / STEPS)
            log.info(
                "This node has %d clients and is moving %d of them to other nodes.", own, surplus
            )

        # The nodes that are above their share divide ``MOVES_PER_S_MAX`` among themselves.
        senders = 1 + sum(1 for count in peers.values() if count > share)
        own_limit = max(1, MOVES_PER_S_MAX // senders)

        addresses: list[str] = []
        for _ in range(min(surplus, self._pace, own_limit)):
            target = self._pick_target(peers, share)
            peers[target] += 1
            addresses.append(target)
        return addresses

    def _pick_target(self, peers: dict[str, int], share: float) -> str:
        """Pick a peer at random, in proportion to the number of clients that it lacks.

        A peer that clients cannot reach stays empty. Always picking the emptiest peer would
        therefore keep the clients from moving to any other peer.
        """
        lacking = [max(0.0, share - count) for count in peers.values()]
        bounds = list(accumulate(lacking))
        drawn = self._random() * bounds[-1]
        return list(peers)[bisect(bounds, drawn)]


class ReadyLearner(NamedTuple):
    """A learner, and the time at which it last reported that it accepts clients."""

    hello: PeerHello
    at_ns: int


class Learners:
    """One node's knowledge of which learners may have clients, and which should get more."""

    def __init__(self) -> None:
        self._ready: dict[str, ReadyLearner] = {}  # The learners that have not stopped, by name.

    def ready(self, hello: PeerHello, now_ns: int) -> None:
        """Record that a learner accepts clients, and forget those that have long been silent."""
        self._ready = self.heard_within(LOST_NS, now_ns)
        self._ready[hello.name] = ReadyLearner(hello, now_ns)

    def stopped(self, name: str) -> None:
        self._ready.pop(name, None)

    def heard_within(self, age_ns: int, now_ns: int) -> dict[str, ReadyLearner]:
        """Return the learners whose latest report is more recent than ``age_ns``, by name."""
        return {name: each for name, each in self._ready.items() if now_ns - each.at_ns < age_ns}

    def serving(self, now_ns: int) -> set[str]:
        """Return the names of the learners that may have clients."""
        return set(self.heard_within(MISSING_NS, now_ns))

    def offered(self, near: Iterable[PeerHello], now_ns: int) -> tuple[str, ...]:
        """Return the addresses of those learners in ``near`` that accept clients."""
        ready = self.heard_within(REPORT_NS, now_ns)
        addresses = [hello.address for hello in near if hello.name in ready and hello.address]
        return tuple(sorted(addresses))


class ClientCounts:
    def __init__(self, me: PeerHello, node: Node, engine: MemberEngine, peers: Peers) -> None:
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
