"""Move clients from overloaded nodes to nodes with fewer clients.

Clients that fail over to another node do not return on their own. Without rebalancing, the last
node to restart would have no clients, and the next node failure could affect most of them.

Rebalancing starts only after the set of nodes has been stable for ``QUIET_NS``, because a rolling
restart already moves clients repeatedly. If a node is clearly above or below its share, the nodes
then redirect their surplus at a steady rate. Each node moves only its own surplus, so the cluster
as a whole never moves too many clients. Members and learners get the same share.

This module does no I/O and reads no clock.
"""

import logging
import math
from bisect import bisect
from collections.abc import Callable, Container
from itertools import accumulate
from typing import Final

log = logging.getLogger("waypost.cluster")

QUIET_NS: Final = 20_000_000_000
"""How long the set of nodes must be unchanged before clients are rebalanced.

The value should exceed the time between node restarts in a rolling restart, so that rebalancing
waits until the restart has finished.
"""
REPORT_NS: Final = 3_000_000_000
"""The maximum age of the client count that a peer reported.

Peers report every second. If a peer misses three reports, no more clients are moved to that peer.
"""
DEVIATION_MAX: Final = 0.1
"""The deviation of a node's client count from the average above which clients are rebalanced.

The 10% margin prevents normal fluctuations from triggering a rebalance.
"""
DEVIATION_MIN: Final = 4
"""The minimum number of excess or missing clients that triggers a rebalance.

A smaller imbalance is not worth forcing clients to reconnect.
"""
STEPS: Final = 12
"""The approximate number of seconds that a node takes to redirect its excess clients.

Redirecting clients gradually avoids a burst of reconnections.
"""
MOVES_PER_S_MAX: Final = 200
"""The number of clients that all nodes together redirect per second.

A new node may receive all of them, and needs up to half of a core for their handshakes.
"""


class ClientRebalance:
    """Tracks the client counts of a node's peers and decides which clients to move."""

    def __init__(self, random: Callable[[], float]) -> None:
        """``random`` must return numbers in [0, 1)."""
        self._random = random
        self._reports: dict[str, tuple[int, int]] = {}
        """The client count of each peer and the time of its report, by address."""
        self._peers: frozenset[str] = frozenset()
        self._quiet_since_ns = 0
        """The time at which ``_peers``, the addresses with a recent report, last changed."""
        self._pace = 0
        """The number of clients to move per second, or 0 if no rebalance is under way."""

    def reported(self, address: str, clients: int, now_ns: int) -> None:
        """Record the client count that the node at ``address`` reported."""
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
