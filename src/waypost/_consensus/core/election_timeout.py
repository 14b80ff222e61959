"""The election timeout: T, and longer where processes or the network often pause.

With a fixed T, there are unnecessary elections wherever processes wait for a CPU or the network for
longer than that, and each of them costs what the timeout was meant to save.  So each member
remembers the longest recent silence that ended by itself, and waits ``PAUSE_FACTOR`` times as long,
between T and ``LONGEST`` T.  (Compare the φ accrual detector, Hayashibara et al., SRDS 2004: a
silence is suspicious if it is longer than those seen before.)  A leader whose process has ended is
replaced at once, whatever the timeout is; see ``Roles.peer_ended``.
"""

from typing import Final

from waypost._consensus.core.entry import Ns

PAUSE_FACTOR: Final = 3
LONGEST: Final = 5
KEPT: Final = 64
"""How long a silence is remembered, in T: at least this long, and at most twice as long."""


class ElectionTimeout:
    """The election timeout of one member."""

    __slots__ = ("_before", "_election", "_until", "_worst", "limit")

    def __init__(self, election: Ns) -> None:
        self._election = election
        self._worst: Ns = 0
        self._before: Ns = 0
        self._until: Ns = 0
        self.limit: Ns = election
        """The present timeout.  It is never less than T."""

    def note_pause(self, silence: Ns, now: Ns) -> None:
        """Note that a member was silent for a while and is heard from again."""
        if silence > LONGEST * self._election:
            return  # an outage, which does not say what is usual
        if now >= self._until:
            self._before, self._worst = self._worst, 0
            self._until = now + KEPT * self._election
        elif silence <= self._worst:
            return
        self._worst = max(self._worst, silence)
        worst = max(self._worst, self._before)
        self.limit = min(max(self._election, PAUSE_FACTOR * worst), LONGEST * self._election)
