"""Measure the times on which the decisions about a canary, the new version in a rollout, depend.

All times are in milliseconds. A name that ends in ``_at_ms`` is a point in time, and any other is a
duration.
"""

from typing import Final

TICK_MS_MAX: Final = 3_000
"""The most time that one decision accounts for. In a longer gap, the node has observed nothing."""


class Timers:
    """The timers of one canary. They advance only when a decision is made."""

    def __init__(self, now_ms: int, *, healthy_ms: int, silence_ms: int) -> None:
        self.began_at_ms = now_ms
        self.decided_at_ms = now_ms
        """The time of the latest decision, which serves as the current time until the next one."""
        self.called_at_ms = now_ms - silence_ms
        """The latest time at which the service may have had a call."""

        self.healthy_ms = healthy_ms
        """The time for which the canary has had a healthy instance."""
        self.step_ms = 0
        """The part of that time that belongs to the current step of the rollout."""
        self.unhealthy_ms = 0
        """The time since the canary last had a healthy instance."""

    @property
    def silence_ms(self) -> int:
        """The time for which the service is known to have had no calls."""
        return self.decided_at_ms - self.called_at_ms

    def advance_to(self, now_ms: int) -> int:
        """Set the time of a new decision. Return the time that was observed since the last one."""
        gap_ms = max(now_ms - self.decided_at_ms, 0)
        observed_ms = min(gap_ms, TICK_MS_MAX)
        # The service may have had calls in the rest of the gap, so that does not count as silence.
        self.called_at_ms += gap_ms - observed_ms
        self.decided_at_ms = now_ms
        return observed_ms

    def add_healthy(self, elapsed_ms: int) -> None:
        """Count a time in which the canary had a healthy instance."""
        self.healthy_ms += elapsed_ms
        self.step_ms += elapsed_ms
        self.unhealthy_ms = 0
