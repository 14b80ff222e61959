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
from typing import Final, NamedTuple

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
LOST_NS: Final = 15 * 60 * 1_000_000_000
"""How long a learner that has disappeared without stopping is still listed.

The time is long enough for an alert. It is limited because a learner can be discarded without
telling the cluster.
"""


class ReadyLearner(NamedTuple):
    """A learner, and the time at which it last reported that it accepts clients."""

    hello: PeerHello
    at_ns: int


class Learners:
    """One node's knowledge of which learners may have clients, and which should get more."""

    def __init__(self) -> None:
        self._ready: dict[str, ReadyLearner] = {}
        """The learners that have not stopped, by name."""

    def ready(self, hello: PeerHello, now_ns: int) -> None:
        """Record that a learner accepts clients, and forget those that have long been silent."""
        self._ready = self.heard_within(LOST_NS, now_ns)
        self._ready[hello.name] = ReadyLearner(hello, now_ns)

    def stopped(self, name: str) -> None:
        """Record that a learner has moved its clients and stopped."""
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
