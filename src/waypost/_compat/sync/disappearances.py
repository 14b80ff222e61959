"""Detect when many instances disappear from the source registry at the same time.

A registry that has lost its data or its network connection lists few instances, even though they
are all still running. The sync should not delete them from the target in that case. Only the net
decrease is counted, so instances that are replaced or that migrate to the target registry are
ignored.
"""

from collections import deque
from typing import Final

WINDOW_S: Final = 30.0
"""The time window in which disappeared instances are counted.

The window is long because, after a network failure, leases expire gradually instead of all at the
same time.
"""
MANY: Final = 10
"""The minimum number of removed instances that counts as a mass disappearance.

With this minimum, a small deployment can scale down without the sync delaying the deletions.
"""
SEVERAL: Final = 5
"""The number of instances that must disappear within ``DOUBT_S`` for deletions to be delayed.

It is common for fewer instances to disappear together in normal operation.
"""
DOUBT_S: Final = 2.0
"""How long deletions are delayed after ``SEVERAL`` instances have disappeared.

The delay lets the sync see whether more instances disappear, which would suggest a registry
failure.
"""


class Disappearances:
    def __init__(self) -> None:
        self._earlier: deque[tuple[float, int, int]] = deque()
        """The history of instance counts.

        Each tuple contains the time at which the counts changed, the previous number of instances
        in the source, and the previous number of instances that had migrated to the target.
        """
        self._counts: tuple[int, int] = (0, 0)

    def note(self, at_source: int, moved: int, now_s: float) -> None:
        if (at_source, moved) != self._counts:
            self._earlier.append((now_s, *self._counts))
            self._counts = (at_source, moved)
        while self._earlier and self._earlier[0][0] < now_s - WINDOW_S:
            self._earlier.popleft()

    def is_mass(self, now_s: float, *, after_outage: bool) -> bool:
        """Return True if enough instances disappeared recently to suggest a registry failure.

        A failure is assumed if many instances disappeared and they outnumber the remaining
        instances. A failure is also assumed if several instances disappeared together and none
        remain.
        """
        left, _ = self._counts
        lost = self._lost_since(now_s - WINDOW_S)
        # Use a lower threshold after an outage, because the registry may have restarted without its
        # data.
        many = 2 if after_outage else MANY
        most_are_lost = lost >= many and lost > left
        all_are_lost = left == 0 and self.is_in_doubt(now_s)
        return most_are_lost or all_are_lost

    def is_in_doubt(self, now_s: float) -> bool:
        return self._lost_since(now_s - DOUBT_S) >= SEVERAL

    def _lost_since(self, since_s: float) -> int:
        at_source, moved = self._counts
        losses: list[int] = []
        for until_s, source_had, had_moved in self._earlier:
            if until_s >= since_s:
                newly_moved = max(0, moved - had_moved)
                losses.append(source_had - at_source - newly_moved)
        return max(losses, default=0)
