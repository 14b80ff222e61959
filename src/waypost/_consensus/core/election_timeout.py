"""An election timeout that adapts to process and network pauses.

A fixed timeout T causes needless elections if processes regularly wait longer than T for the CPU or
the network, and each election costs the availability that a short timeout was meant to provide.
Each member therefore tracks the longest recent pause and waits ``PAUSE_FACTOR`` times as long,
clamped to between T and ``TIMEOUT_FACTOR_MAX`` * T. Compare the φ accrual detector (Hayashibara et
al., SRDS 2004), which treats a silence as suspicious if it is longer than previous silences.

If the leader's process has exited, it is replaced without waiting for the timeout. See
``Roles.peer_ended``.
"""

from typing import Final

from waypost._consensus.core.entry import Ns

# The election timeout as a multiple of the longest recent pause. The factor leaves a safety margin,
# so that a somewhat longer pause does not trigger an election.
PAUSE_FACTOR: Final = 3

# The maximum election timeout, as a multiple of the configured one. Without this cap, a series of
# long pauses could delay failover indefinitely.
TIMEOUT_FACTOR_MAX: Final = 5

# How long a pause is remembered, as a multiple of the configured election timeout. The period is
# long so that the election timeout does not shrink again between occasional pauses.
PAUSE_MEMORY_TIMEOUTS: Final = 64


class ElectionTimeout:
    __slots__ = ("_election", "_period_end", "_planned", "_previous_worst", "_worst", "limit")

    def __init__(self, election: Ns, planned: Ns = 0) -> None:
        """Start with the configured timeout, ``election``.

        ``planned`` is the part of each gap between messages that is expected, and is therefore not
        counted as a pause. Otherwise, a long heartbeat interval alone would delay failover.
        """
        self._election = election
        self._planned = planned
        # The longest pauses of the current and the previous period (see PAUSE_MEMORY_TIMEOUTS).
        self._worst: Ns = 0
        self._previous_worst: Ns = 0
        self._period_end: Ns = 0

        # The current election timeout, which is never less than the configured timeout.
        self.limit: Ns = election

    def note_pause(self, silence: Ns, now: Ns) -> None:
        """Record that a message arrived after a gap of ``silence`` nanoseconds."""
        if silence > TIMEOUT_FACTOR_MAX * self._election:
            return  # Ignore the gap, because it indicates an outage rather than a pause.

        silence -= self._planned
        if now >= self._period_end:
            self._previous_worst = self._worst
            self._worst = 0
            self._period_end = now + PAUSE_MEMORY_TIMEOUTS * self._election
        elif silence <= self._worst:
            return

        self._worst = max(self._worst, silence)
        worst = max(self._worst, self._previous_worst)
        self.limit = min(
            max(self._election, PAUSE_FACTOR * worst), TIMEOUT_FACTOR_MAX * self._election
        )
