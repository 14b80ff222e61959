"""Tells a mass disappearance from providers that leave.

A registry that has lost its data, or its network, shows few instances although all of them still
run.  Only the net loss counts: instances that are replaced, or move to the other side, are none.
"""

from collections import deque
from typing import Final

WINDOW_S: Final = 30.0
MANY: Final = 10
SEVERAL: Final = 5
DOUBT_S: Final = 2.0
"""How long deletions wait when several come at once, since they may be the first of many."""


class Disappearances:
    def __init__(self) -> None:
        self._earlier: deque[tuple[float, int, int]] = deque()
        """Until when the source and the target had how many instances of their own."""
        self._counts: tuple[int, int] = (0, 0)

    def note(self, at_source: int, at_target: int, now_s: float) -> None:
        if (at_source, at_target) != self._counts:
            self._earlier.append((now_s, *self._counts))
            self._counts = (at_source, at_target)
        while self._earlier and self._earlier[0][0] < now_s - WINDOW_S:
            self._earlier.popleft()

    def is_mass(self, now_s: float) -> bool:
        """Whether more than half are gone and they are many, or several at once that were all."""
        left = self._counts[0]
        lost = self._lost_since(now_s - WINDOW_S)
        return (lost >= MANY and lost > left) or (left == 0 and self.is_in_doubt(now_s))

    def is_in_doubt(self, now_s: float) -> bool:
        return self._lost_since(now_s - DOUBT_S) >= SEVERAL

    def _lost_since(self, since_s: float) -> int:
        at_source, at_target = self._counts
        return max(
            (
                source_had - at_source - max(0, at_target - target_had)
                for until_s, source_had, target_had in self._earlier
                if until_s >= since_s
            ),
            default=0,
        )
