"""Cluster time: the clock of the log, in milliseconds, which the leader advances.

It continues from the highest stamp that was applied, by the time that passes on the leader's
monotonic clock.  Clocks of two machines are therefore never compared, and cluster time never goes
back.  It stands still while there is no leader, so an outage ends no lease.  The offset is taken
once, when a leader begins: if it were taken at every apply, cluster time would lag by the
replication delay each time.
"""


class ClusterTime:
    """The stamps of one leader.

    Invariant: ``stamp`` never decreases, even if its argument does.
    """

    __slots__ = ("_base_ms", "_highest_ms", "_since_ns")

    def __init__(self, highest_applied_ms: int, now_ns: int) -> None:
        self._base_ms = highest_applied_ms
        self._since_ns = now_ns
        self._highest_ms = highest_applied_ms

    def stamp(self, now_ns: int) -> int:
        """Cluster time at ``now_ns`` of this process's monotonic clock."""
        stamp = self._base_ms + (now_ns - self._since_ns) // 1_000_000
        self._highest_ms = max(self._highest_ms, stamp)
        return self._highest_ms
