"""Cluster time, the millisecond clock with which the leader stamps log entries.

Tokens and invites expire in cluster time. It starts out as Unix time and never decreases.

- A running node advances it with the monotonic clock. A leader change therefore loses no time, and
  a jump of a wall clock has no effect.
- A node that starts takes the time from a running peer.
- If all nodes were down, the first leader adds the downtime, which it measures with its wall clock.
  Each log entry records the wall time for this purpose. If the wall clock was wrong and tokens have
  expired too early, ``catalog.downtime`` restores them when the clock is corrected.

Session leases do not use cluster time, so an outage does not expire them.
"""

from collections.abc import Callable

from waypost._server.catalog.downtime import JUMP_MS, RECORD_EVERY_MS
from waypost._server.catalog.state import Catalog


class ClusterTime:
    """Advances a cluster time with the monotonic clock.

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


class ClusterClock:
    """One node's source of cluster time.

    The catalog holds the times of the latest applied entry: ``now_ms`` is its cluster time, and
    ``wall_ms`` is its wall time. A parameter ``now_ns`` is this process's monotonic time.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._time: ClusterTime | None = None
        self._recorded_ms = 0
        """The cluster time at which ``take_record_due`` last returned True."""
        self._recorded_wall_ms = 0
        """The wall clock's time at that moment."""

    @property
    def is_running(self) -> bool:
        """Whether this node has learned the time from a peer or has set it as the leader."""
        return self._time is not None

    def read(self, catalog: Catalog, now_ns: int) -> int:
        """Return the cluster time, or an estimate if the clock is not running yet."""
        if self._time is not None:
            return self.stamp(catalog, now_ns)
        if not catalog.wall_ms:  # No entry has recorded a wall time, so the downtime is unknown.
            return catalog.now_ms or self._wall_ms()

        wall_ms = self._wall_ms()
        downtime_ms = max(0, wall_ms - catalog.wall_ms)
        estimate_ms = catalog.now_ms + downtime_ms
        if catalog.now_ms <= wall_ms:
            # Do not overtake the wall clock. The latest entry may have been written under a wall
            # clock that was in the past, and its correction would look like a long downtime.
            return min(estimate_ms, wall_ms)
        return estimate_ms

    def stamp(self, catalog: Catalog, now_ns: int) -> int:
        """Return the timestamp for a new entry, and start the clock if it is not running."""
        if self._time is None:
            self._time = ClusterTime(self.read(catalog, now_ns), now_ns)
        elif catalog.now_ms > self._time.stamp(now_ns):  # Catch up with the latest entry.
            self._time = ClusterTime(catalog.now_ms, now_ns)
        return self._time.stamp(now_ns)

    def follow(self, peer_ms: int, now_ns: int) -> None:
        """Adopt the time of a peer whose clock is running, unless this clock is further ahead."""
        if self._time is None or peer_ms > self._time.stamp(now_ns):
            self._time = ClusterTime(peer_ms, now_ns)

    def take_record_due(self, catalog: Catalog, now_ns: int) -> bool:
        """Return True if the leader should write an entry now, only to record the time.

        Such a record is needed if the latest entry is old or the wall clock has jumped, because the
        downtime of the cluster is measured from the latest entry.

        The clock remembers a True result, and assumes that the caller writes that entry.
        """
        now_ms = self.stamp(catalog, now_ns)
        wall_ms = self._wall_ms()

        def has_jumped_since(then_ms: int, then_wall_ms: int) -> bool:
            """Return True if the wall clock has advanced much more or less than cluster time."""
            return abs((wall_ms - then_wall_ms) - (now_ms - then_ms)) > JUMP_MS

        # Do not repeat a recent record. With etcd, every node writes records, and nodes whose wall
        # clocks differ would otherwise correct each other endlessly. A new jump of this node's
        # clock is still recorded at once, because the cluster may stop at any time.
        is_recent = now_ms - self._recorded_ms < JUMP_MS
        if is_recent and not has_jumped_since(self._recorded_ms, self._recorded_wall_ms):
            return False

        is_entry_old = now_ms - catalog.now_ms >= RECORD_EVERY_MS
        is_needed = is_entry_old or has_jumped_since(catalog.now_ms, catalog.wall_ms)
        if not is_needed or not _has_deadlines(catalog):
            return False

        self._recorded_ms = now_ms
        self._recorded_wall_ms = wall_ms
        return True


def _has_deadlines(catalog: Catalog) -> bool:
    """Return True if any token or invite has a deadline, so that cluster time matters."""
    identities = catalog.identities
    if identities.next_end_ms or identities.next_forget_ms:
        return True
    return any(invite.until_ms > catalog.now_ms for invite in catalog.trust.invites.values())
