"""Cluster time, the millisecond clock with which the leader stamps log entries.

Cluster time continues from the highest applied timestamp and advances with the leader's monotonic
clock. The clocks of different machines are therefore never compared, and cluster time never
decreases. It pauses while there is no leader, so an outage does not expire leases.

The offset is computed once, when a node becomes the leader. Recomputing it for each applied entry
would lose one replication delay every time.
"""


class ClusterTime:
    """Generates the cluster timestamps that a leader writes into log entries.

    Invariant: The result of ``stamp`` never decreases, even if ``now_ns`` decreases.
    """

    __slots__ = ("_base_ms", "_highest_ms", "_since_ns")

    def __init__(self, highest_applied_ms: int, now_ns: int) -> None:
        self._base_ms = highest_applied_ms
        self._since_ns = now_ns
        self._highest_ms = highest_applied_ms

    def stamp(self, now_ns: int) -> int:
        """Convert a time on this process's monotonic clock to cluster time."""
        stamp = self._base_ms + (now_ns - self._since_ns) // 1_000_000
        self._highest_ms = max(self._highest_ms, stamp)
        return self._highest_ms
