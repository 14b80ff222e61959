"""Move clients from overloaded nodes to nodes with fewer clients.

Clients that fail over to another node do not return on their own. Without rebalancing, the last
node to restart would have no clients, and the next node failure could affect most of them.

Rebalancing starts only after the set of nodes has been stable for ``QUIET_NS``, because a rolling
restart already moves clients repeatedly. A node that is clearly above its share then redirects the
surplus at a steady rate. Each node moves only its own surplus, so the cluster as a whole never
moves too many clients.

This module does no I/O and reads no clock.
"""

import logging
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
SHARE_MAX: Final = 1.1
"""The ratio of a node's client count to the cluster average above which clients are rebalanced.

The 10% margin prevents normal fluctuations from triggering a rebalance.
"""
SURPLUS_MIN: Final = 4
"""The minimum number of excess clients that triggers a rebalance.

A smaller imbalance is not worth forcing clients to reconnect.
"""
STEPS: Final = 12
"""The approximate number of seconds that a node takes to redirect its excess clients.

Redirecting clients gradually avoids a burst of reconnections.
"""


class ClientRebalance:
    """Tracks the client counts of a node's peers and decides which clients to move."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[int, int]] = {}
        self._peers: frozenset[str] = frozenset()
        self._quiet_since_ns = 0
        self._pace = 0

    def reported(self, address: str, clients: int, now_ns: int) -> None:
        """Record the client count that the node at ``address`` reported."""
        self._reports[address] = clients, now_ns

    def due(self, own: int, now_ns: int) -> list[str]:
        """Return a target address for each client that should be moved now.

        ``own`` is the number of clients on this node. Call this method once per second.
        """
        peers = {
            address: count
            for address, (count, ns) in self._reports.items()
            if now_ns - ns < REPORT_NS
        }
        if self._peers != peers.keys():
            self._peers, self._quiet_since_ns = frozenset(peers), now_ns
        share = (own + sum(peers.values())) / (len(peers) + 1)
        surplus = int(own - share)
        is_uneven = own > SHARE_MAX * share and surplus >= SURPLUS_MIN
        is_quiet = now_ns - self._quiet_since_ns >= QUIET_NS
        if not is_quiet or surplus <= 0 or not (self._pace or is_uneven):
            self._pace = 0
            return []
        if not self._pace:
            self._pace = -(-surplus // STEPS)
            log.info(
                "This node has %d clients and is moving %d of them to other nodes.", own, surplus
            )
        addresses: list[str] = []
        for _ in range(min(surplus, self._pace)):
            emptiest = min(peers, key=peers.__getitem__)
            peers[emptiest] += 1
            addresses.append(emptiest)
        return addresses
