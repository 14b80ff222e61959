"""Track how much of a learner's log is on disk.

A voting member's consensus protocol tracks this itself, but a learner (a non-voting node) does not
run that protocol. Disk writes are numbered, and they become durable in that order.
"""

from collections import deque
from typing import NamedTuple

from waypost._consensus.core.contract import Index, Seq


class _WriteInFlight(NamedTuple):
    seq: Seq
    last: Index
    """The last index of the log after this write."""


class LearnerWrites:
    """The disk writes of a learner that have not finished, and the result of those that have."""

    def __init__(self, durable: Index) -> None:
        self.durable = durable
        """The index up to which the log is on disk."""
        self.in_flight: deque[_WriteInFlight] = deque()

    def started(self, seq: Seq, last: Index) -> None:
        """Record that the log will be on disk up to ``last`` once write ``seq`` has finished."""
        self.in_flight.append(_WriteInFlight(seq, last))

    def persisted(self, seq: Seq) -> None:
        """Record that all writes up to ``seq`` are durable."""
        while self.in_flight and self.in_flight[0].seq <= seq:
            self.durable = self.in_flight.popleft().last
