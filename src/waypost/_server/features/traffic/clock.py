"""The clock by which a node stores its traffic."""

from collections.abc import Callable


class TrafficClock:
    """A clock in seconds that starts at the Unix time, but never jumps.

    Starting from the wall clock makes the time slots of all nodes begin at the same moments.
    """

    def __init__(self, monotonic_ns: Callable[[], int], wall_ms: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._wall_ms = wall_ms
        self._offset_s = wall_ms() / 1000 - monotonic_ns() / 1e9

    def now_s(self) -> float:
        return self._monotonic_ns() / 1e9 + self._offset_s

    def unix_ms(self, at_s: float) -> int:
        """Convert a time of this clock to Unix time, even if the wall clock has been set since."""
        clock_change_s = round(self._wall_ms() / 1000 - self.now_s())
        return round((at_s + clock_change_s) * 1000)
