"""Detect when many instances disappear from the source registry at the same time.

A registry that has lost its data or its network connection lists few instances, even though they
are all still running. The sync should not delete them from the target in that case. Only the net
decrease is counted, so instances that are replaced or that migrate to the target registry are
ignored.
"""

from collections import deque
from typing import Final, NamedTuple

# The window in which disappeared instances are counted. It is long, because leases expire gradually
# after a network failure.
WINDOW_S: Final = 30.0

# The minimum number of removed instances that counts as a mass disappearance. With this minimum, a
# small deployment can scale down without the sync delaying the deletions.
MANY: Final = 10

# The minimum that replaces `MANY` after an outage, when the registry may have restarted without its
# data.
_MANY_AFTER_OUTAGE: Final = 2

# The number of instances that must disappear within `DOUBT_S` for deletions to be delayed. It is
# common for fewer instances to disappear together in normal operation.
SEVERAL: Final = 5

# How long deletions are delayed after `SEVERAL` instances have disappeared. The delay lets the sync
# see whether more instances disappear, which would suggest a registry failure.
DOUBT_S: Final = 2.0


class _Counts(NamedTuple):
    in_source: int
    migrated: int


class _PastCounts(NamedTuple):
    counts: _Counts
    until_s: float  # When other counts replaced these.


class Disappearances:
    def __init__(self) -> None:
        self._counts = _Counts(in_source=0, migrated=0)
        # The earlier counts of the last `WINDOW_S`, oldest first.
        self._history: deque[_PastCounts] = deque()

    def record(self, in_source: int, migrated: int, now_s: float) -> None:
        """Record the current counts, and forget those that have left the window."""
        counts = _Counts(in_source, migrated)
        if counts != self._counts:
            self._history.append(_PastCounts(self._counts, until_s=now_s))
            self._counts = counts

        while self._history and self._history[0].until_s < now_s - WINDOW_S:
            self._history.popleft()

    def is_mass(self, now_s: float, *, after_outage: bool) -> bool:
        """Return True if enough instances disappeared recently to suggest a registry failure.

        A failure is assumed if many instances disappeared and they outnumber the remaining
        instances. A failure is also assumed if several instances disappeared together and none
        remain.
        """
        left = self._counts.in_source
        lost = self._lost_since(now_s - WINDOW_S)
        many = _MANY_AFTER_OUTAGE if after_outage else MANY
        most_are_lost = lost >= many and lost > left
        all_are_lost = left == 0 and self.is_in_doubt(now_s)
        return most_are_lost or all_are_lost

    def is_in_doubt(self, now_s: float) -> bool:
        """Return True if several instances have just disappeared, so that more may follow."""
        return self._lost_since(now_s - DOUBT_S) >= SEVERAL

    def _lost_since(self, since_s: float) -> int:
        """Return the largest net loss of instances since a time, not counting migrations."""
        current = self._counts
        losses: list[int] = []
        for earlier, until_s in self._history:
            if until_s >= since_s:
                newly_migrated = max(0, current.migrated - earlier.migrated)
                losses.append(earlier.in_source - current.in_source - newly_migrated)
        return max(losses, default=0)


class MigrationEstimate:
    """Estimates how many instances of one service have migrated from the source to the target.

    Such an instance stops registering in the source, and registers in the target instead. The
    estimate uses only counts. It records how many instances each registry has as a baseline, and
    pairs later losses in the source with gains in the target. For example, if the source loses
    three instances and the target gains two, then two have migrated.
    """

    __slots__ = ("_in_source", "_in_target", "_source_baseline", "_target_baseline")

    def __init__(self) -> None:
        self._in_source = 0
        self._in_target = 0
        self._source_baseline = 0  # The source's count when the baselines were last reset.

        # The target's smallest count since the baselines were last reset, or None if a reset is
        # due.
        self._target_baseline: int | None = None

    def update(self, *, in_source: int, in_target: int) -> None:
        """Record the current counts. ``in_target`` excludes the instances that the sync wrote."""
        has_source_grown = in_source > self._in_source
        self._in_source = in_source
        self._in_target = in_target

        if has_source_grown or self._target_baseline is None:
            self._source_baseline = in_source
            self._target_baseline = in_target
        else:
            self._target_baseline = min(self._target_baseline, in_target)

    def discard_baselines(self) -> None:
        self._target_baseline = None

    @property
    def arrivals(self) -> int:
        """The number of instances that the target has gained."""
        return max(0, self._in_target - (self._target_baseline or 0))

    @property
    def migrated(self) -> int:
        """The number of instances lost by the source for which one has arrived in the target."""
        departures = self._source_baseline - self._in_source
        return min(self.arrivals, departures)
