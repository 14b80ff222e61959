"""Coverage counters that show which situations the runs actually reached.

The idea comes from TigerBeetle's coverage marks.
"""


class Marks:
    """Named counters."""

    __slots__ = ("counts",)

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def hit(self, name: str, times: int = 1) -> None:
        """Count one or more occurrences."""
        self.counts[name] = self.counts.get(name, 0) + times

    def add(self, counts: dict[str, int]) -> None:
        """Add other counts to these."""
        for name, times in counts.items():
            self.hit(name, times)
