"""Moves clients from nodes that have too many to nodes that have few.

Clients that lose their node go to the others, and would stay there.  The node that was restarted
last would have none, and the next node to fail would take most of them with it.

Nothing moves until no node has come or gone for ``QUIET_NS``, because a rolling restart moves
clients often enough.  After that, a node with clearly more than its share sends the surplus to
nodes that have less, at a steady pace.  Each node moves only its own surplus, so all of them
together never move too many.

This module has no clock and no network.
"""

import logging
from typing import Final

log = logging.getLogger("waypost.cluster")

QUIET_NS: Final = 20_000_000_000
REPORT_NS: Final = 3_000_000_000
"""A node that has not reported its number of clients for longer gets no clients."""
SHARE_MAX: Final = 1.1
"""A node with fewer than this many times its share keeps its clients."""
SURPLUS_MIN: Final = 4
"""A smaller surplus is not worth moving."""
STEPS: Final = 12
"""In about how many steps the surplus is moved."""


class ClientRebalance:
    """What one node knows of the clients of its peers."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[int, int]] = {}
        self._peers: frozenset[str] = frozenset()
        self._quiet_since_ns = 0
        self._pace = 0

    def reported(self, address: str, clients: int, now_ns: int) -> None:
        """The node at this address has reported how many clients it has."""
        self._reports[address] = clients, now_ns

    def due(self, own: int, now_ns: int) -> list[str]:
        """With ``own`` clients here, return the address to which each surplus client should go.

        This must be called once a second.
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
            log.info("this node has %d clients: %d of them are sent to other nodes", own, surplus)
        addresses: list[str] = []
        for _ in range(min(surplus, self._pace)):
            emptiest = min(peers, key=peers.__getitem__)
            peers[emptiest] += 1
            addresses.append(emptiest)
        return addresses
