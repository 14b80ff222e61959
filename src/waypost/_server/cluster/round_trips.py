"""Measure the round trip to each peer from periodic reports, without synchronized clocks.

Each report carries the sender's monotonic time and an *echo*. The echo is the time in the
recipient's latest report, plus how long ago that report arrived. For example, node A sends a report
at its time 100. Node B sends its next report 50 after that one arrived, with the echo 150. If B's
report arrives at A's time 154, the two reports spent 4 in transit.
"""

from typing import Final

NO_ECHO: Final = 0
"""The echo for a peer from which no report has arrived yet."""


class RoundTrips:
    """The round trips between this node and its connected peers, by node id."""

    def __init__(self) -> None:
        self.shortest_ns: dict[int, int] = {}
        """The shortest round trip to each peer. The longer ones include queueing."""
        self._offsets_ns: dict[int, int] = {}
        """For each peer, the time in its latest report minus the arrival time."""

    def echo_ns(self, nid: int, now_ns: int) -> int:
        """Return the echo for a report that is sent to a peer now."""
        offset_ns = self._offsets_ns.get(nid)
        return NO_ECHO if offset_ns is None else now_ns + offset_ns

    def record(self, nid: int, *, sent_ns: int, echo_ns: int, now_ns: int) -> None:
        """Record the time and the echo in a report that has just arrived from a peer."""
        self._offsets_ns[nid] = sent_ns - now_ns
        # An echo that was meant for this node's previous process can lie in the future.
        if NO_ECHO < echo_ns <= now_ns:
            took_ns = now_ns - echo_ns
            self.shortest_ns[nid] = min(took_ns, self.shortest_ns.get(nid, took_ns))

    def forget(self, nid: int) -> None:
        """Forget a peer that has disconnected, because it may return on another machine."""
        self._offsets_ns.pop(nid, None)
        self.shortest_ns.pop(nid, None)
