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
        """Until when the source had how many instances, and how many had moved to the target."""
        self._counts: tuple[int, int] = (0, 0)

    def note(self, at_source: int, moved: int, now_s: float) -> None:
        if (at_source, moved) != self._counts:
            self._earlier.append((now_s, *self._counts))
            self._counts = (at_source, moved)
        while self._earlier and self._earlier[0][0] < now_s - WINDOW_S:
            self._earlier.popleft()

    def is_mass(self, now_s: float, *, after_outage: bool) -> bool:
        """Whether more than half are gone and they are many, or several at once that were all."""
        left = self._counts[0]
        lost = self._lost_since(now_s - WINDOW_S)
        many = 2 if after_outage else MANY  # it has probably started again without its data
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
