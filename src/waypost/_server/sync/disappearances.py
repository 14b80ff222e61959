"""Detection of mass disappearances, as opposed to normal deregistrations.

A registry that has lost its data or its network lists few instances, even though they are all still
running. Only the net loss counts, so instances that are replaced or move to the other registry are
ignored.
"""

from collections import deque
from typing import Final

WINDOW_S: Final = 30.0
"""The period over which losses are summed, since leases expire gradually after a network failure.
"""
MANY: Final = 10
"""Minimum loss that counts as a mass disappearance, so that a small registry can scale down."""
SEVERAL: Final = 5
"""The number of losses within ``DOUBT_S`` that delays deletions. Fewer losses are routine."""
DOUBT_S: Final = 2.0
"""How long deletions are delayed after several losses, in case many more follow."""


class Disappearances:
    def __init__(self) -> None:
        self._earlier: deque[tuple[float, int, int]] = deque()
        """Past counts, as (valid until, instances in the source, instances moved to the target)."""
        self._counts: tuple[int, int] = (0, 0)

    def note(self, at_source: int, moved: int, now_s: float) -> None:
        if (at_source, moved) != self._counts:
            self._earlier.append((now_s, *self._counts))
            self._counts = (at_source, moved)
        while self._earlier and self._earlier[0][0] < now_s - WINDOW_S:
            self._earlier.popleft()

    def is_mass(self, now_s: float, *, after_outage: bool) -> bool:
        """Return True if the recent losses are a mass disappearance.

        Either many instances are gone and they were the majority, or the last few instances
        disappeared together.
        """
        left = self._counts[0]
        lost = self._lost_since(now_s - WINDOW_S)
        many = 2 if after_outage else MANY  # After an outage, data loss is likely.
        return (lost >= many and lost > left) or (left == 0 and self.is_in_doubt(now_s))

    def is_in_doubt(self, now_s: float) -> bool:
        return self._lost_since(now_s - DOUBT_S) >= SEVERAL

    def _lost_since(self, since_s: float) -> int:
        at_source, moved = self._counts
        return max(
            (
                source_had - at_source - max(0, moved - had_moved)
                for until_s, source_had, had_moved in self._earlier
                if until_s >= since_s
            ),
            default=0,
        )
