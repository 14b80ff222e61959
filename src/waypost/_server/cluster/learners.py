"""Track which learners serve clients.

A *learner* is a node that copies the log and serves clients, but does not vote. The log lists only
the voting members, so a node learns about the learners from their own reports.

A learner connects to the members, and each member introduces its learners to each other. All nodes
are therefore connected to each other, and other code can treat a learner like any other peer.

A node *offers* a learner by including it in the addresses that it gives to its clients. It does so
only while that learner is near (see ``NEAR_NS``) and reports that it is ready.

This module does no I/O and reads no clock.
"""

from collections.abc import Iterable
from typing import Final

from waypost._server.cluster.client_rebalance import REPORT_NS
from waypost._server.transport.peer_frames import PeerHello

NEAR_NS: Final = 20_000_000
"""The longest round trip to a learner that is offered to clients.

The zones of a region are a few milliseconds apart. A learner in another region serves the clients
that are configured with its address.
"""
MISSING_NS: Final = 60_000_000_000
"""How long a node that has fallen silent may still have clients.

Python clients and agents move within seconds. The rest allows for clients that wait for a keepalive
to time out.
"""


class Learners:
    """One node's knowledge of which learners may have clients, and which should get more."""

    def __init__(self) -> None:
        self._ready_ns: dict[str, int] = {}
        """The time at which each learner last reported that it accepts clients, by name."""

    def ready(self, name: str, now_ns: int) -> None:
        """Record that a learner accepts clients, and forget those that have long been silent."""
        self._ready_ns = {
            learner: at_ns
            for learner, at_ns in self._ready_ns.items()
            if now_ns - at_ns < MISSING_NS
        }
        self._ready_ns[name] = now_ns

    def stopped(self, name: str) -> None:
        """Record that a learner has moved its clients and stopped."""
        self._ready_ns.pop(name, None)

    def serving(self, now_ns: int) -> set[str]:
        """Return the names of the learners that may have clients."""
        return {name for name, at_ns in self._ready_ns.items() if now_ns - at_ns < MISSING_NS}

    def offered(self, near: Iterable[PeerHello], now_ns: int) -> tuple[str, ...]:
        """Return the addresses of those learners in ``near`` that accept clients."""
        ready = {name for name, at_ns in self._ready_ns.items() if now_ns - at_ns < REPORT_NS}
        addresses = [hello.address for hello in near if hello.name in ready and hello.address]
        return tuple(sorted(addresses))
