"""Cluster time, the millisecond clock with which the leader stamps log entries.

Tokens and invites expire in cluster time. It starts out as Unix time and never decreases.

- A running node advances it with the monotonic clock. A leader change therefore loses no time, and
  a jump of a wall clock has no effect.
- A node that starts takes the time from a running peer.
- If all nodes were down, the first leader adds the downtime, which it measures with its wall clock.
  Each log entry records the wall time for this purpose. If the wall clock was wrong and tokens have
  expired too early, ``follow_clock`` in the catalog restores them when the clock is
  corrected.

Session leases do not use cluster time, so an outage does not expire them.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from waypost._server.catalog.access.token_expiry import JUMP_MS, TIME_ENTRY_EVERY_MS
from waypost._server.catalog.state import Catalog

# How long a node waits after recording the time before it does so again, unless its clock jumps.
# With etcd as the log, every node records the time. Without this pause, nodes whose wall clocks
# differ would correct each other endlessly.
_REPEAT_AFTER_MS: Final = JUMP_MS


class _Moment(NamedTuple):
    """One moment, as the two clocks show it."""

    cluster_ms: int
    wall_ms: int

    def has_jumped_since(self, earlier: _Moment) -> bool:
        """Return True if the wall clock has advanced much more or less than cluster time."""
        wall_elapsed_ms = self.wall_ms - earlier.wall_ms
        cluster_elapsed_ms = self.cluster_ms - earlier.cluster_ms
        return abs(wall_elapsed_ms - cluster_elapsed_ms) > JUMP_MS


def _latest_entry(catalog: Catalog) -> _Moment:
    """Return the moment at which the latest applied log entry was written."""
    return _Moment(cluster_ms=catalog.now_ms, wall_ms=catalog.wall_ms)


class ClusterTime:
    """Advances a cluster time with the monotonic clock.

    Invariant: The result of ``at`` never decreases, even if ``now_ns`` decreases.
    """

    __slots__ = ("_base_ms", "_highest_ms", "_since_ns")

    def __init__(self, highest_applied_ms: int, now_ns: int) -> None:
        self._base_ms = highest_applied_ms
        self._since_ns = now_ns
        self._highest_ms = highest_applied_ms

    def at(self, now_ns: int) -> int:
        """Convert a time on this process's monotonic clock to cluster time."""
        cluster_ms = self._base_ms + (now_ns - self._since_ns) // 1_000_000
        self._highest_ms = max(self._highest_ms, cluster_ms)
        return self._highest_ms


class ClusterClock:
    """One node's clock of cluster time.

    A parameter ``now_ns`` is this process's monotonic time. ``catalog.now_ms`` is not the current
    time, but the cluster time of the latest applied entry.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._read_wall_ms = wall_ms

        # The running time, or None until `stamp` or `follow` has started it.
        self._time: ClusterTime | None = None

        # When `mark_time_entry_if_due` last returned True.
        self._last_time_entry = _Moment(cluster_ms=0, wall_ms=0)

    @property
    def is_running(self) -> bool:
        """Whether this node has learned the time from a peer or has set it as the leader."""
        return self._time is not None

    def read(self, catalog: Catalog, now_ns: int) -> int:
        """Return the cluster time, or an estimate if the clock is not running yet."""
        if self._time is None:
            return self._estimate(catalog)
        return self.stamp(catalog, now_ns)

    def stamp(self, catalog: Catalog, now_ns: int) -> int:
        """Return the timestamp for a new entry, and start the clock if it is not running."""
        if self._time is None:
            self._time = ClusterTime(self._estimate(catalog), now_ns)
        elif catalog.now_ms > self._time.at(now_ns):  # Catch up with the latest entry.
            self._time = ClusterTime(catalog.now_ms, now_ns)
        return self._time.at(now_ns)

    def follow(self, peer_ms: int, now_ns: int) -> None:
        """Adopt the time of a peer whose clock is running, unless this clock is further ahead."""
        if self._time is None or peer_ms > self._time.at(now_ns):
            self._time = ClusterTime(peer_ms, now_ns)

    def _estimate(self, catalog: Catalog) -> int:
        """Return the cluster time of the latest entry, plus the downtime since that entry."""
        entry = _latest_entry(catalog)
        if not entry.wall_ms:  # No entry has recorded a wall time, so the downtime is unknown.
            return entry.cluster_ms or self._read_wall_ms()

        current_wall_ms = self._read_wall_ms()
        downtime_ms = max(0, current_wall_ms - entry.wall_ms)
        estimate_ms = entry.cluster_ms + downtime_ms

        if entry.cluster_ms > current_wall_ms:
            # Cluster time is already ahead of the wall clock, which is therefore no upper limit.
            return estimate_ms

        # Do not overtake the wall clock. For example, the entry was written at 12:00 by a node
        # whose wall clock showed 9:00. If the corrected clock now shows 12:05, the downtime seems
        # to be over three hours, and the estimate would be 15:05.
        return min(estimate_ms, current_wall_ms)

    def mark_time_entry_if_due(self, catalog: Catalog, now_ns: int) -> bool:
        """Return True if the caller must now write a log entry that only stores the time.

        Downtime is measured from the latest entry, so one is due if that entry is old or the wall
        clock has jumped since. A True result marks the entry as written.
        """
        now = _Moment(cluster_ms=self.stamp(catalog, now_ns), wall_ms=self._read_wall_ms())
        if self._has_just_recorded(now):
            return False

        entry = _latest_entry(catalog)
        is_entry_old = now.cluster_ms - entry.cluster_ms >= TIME_ENTRY_EVERY_MS
        is_entry_outdated = is_entry_old or now.has_jumped_since(entry)
        if is_entry_outdated and _has_deadlines(catalog):
            self._last_time_entry = now
            return True
        return False

    def _has_just_recorded(self, now: _Moment) -> bool:
        """Return True if this node's last time entry is recent, and matches its wall clock."""
        # A new jump must be recorded at once, because the cluster may stop at any time.
        is_recent = now.cluster_ms - self._last_time_entry.cluster_ms < _REPEAT_AFTER_MS
        return is_recent and not now.has_jumped_since(self._last_time_entry)


def _has_deadlines(catalog: Catalog) -> bool:
    """Return True if any token or invite has a deadline, so that cluster time matters."""
    identities = catalog.identities
    if identities.next_end_ms or identities.next_forget_ms:
        return True
    return any(invite.until_ms > catalog.now_ms for invite in catalog.trust.invites.values())
