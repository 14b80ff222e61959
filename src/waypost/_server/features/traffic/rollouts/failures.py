"""Find a canary that fails most of its calls, even if they are too few for a statistical proof.

A *canary* is the new version during a rollout. It is not blamed for errors that the old version has
too, because those probably have a common cause, such as a database that is down.
"""

from dataclasses import dataclass
from math import sqrt
from typing import Final

from waypost._protocol.reports.traffic import Counts

_CALLS_MIN: Final = 3
"""The fewest calls that show a fault. One reset connection can fail a call and its retry."""
_DEVIATIONS_MIN: Final = 2.5
"""The standard deviations by which the canary's error rate must exceed a failing old version's.

Identical code does so about once in 100 comparisons.
"""


@dataclass(slots=True)
class Failures:
    """The calls that one reporter has counted since the canary began.

    ``calls`` and ``errors`` are those of the canary. The other two are those of the old version.
    """

    calls: int = 0
    errors: int = 0
    old_calls: int = 0
    old_errors: int = 0
    concurrent: int = 0
    """The canary's errors in periods in which the old version failed most of its calls too."""

    def __add__(self, other: "Failures") -> "Failures":
        return Failures(
            self.calls + other.calls,
            self.errors + other.errors,
            self.old_calls + other.old_calls,
            self.old_errors + other.old_errors,
            self.concurrent + other.concurrent,
        )

    def add(self, counts: Counts, *, is_new: bool) -> None:
        if is_new:
            self.calls += counts.requests
            self.errors += counts.errors
        else:
            self.old_calls += counts.requests
            self.old_errors += counts.errors

    def compare(self, new: Counts, old: Counts) -> None:
        """Update ``concurrent`` from the calls of one period, which ``add`` has already counted."""
        # A canary gets most of its calls in the last step, and the old version does not. The totals
        # alone would therefore blame the canary for an outage of both versions in that step.
        if old.errors > old.requests / 2:
            self.concurrent += new.errors

    @property
    def shared(self) -> int:
        """The canary's errors that the old version's errors explain.

        If the old version fails most of its calls, it explains all of them. If it has had only some
        errors, it explains those that occurred at the same time.
        """
        if self.old_calls >= _CALLS_MIN and self.has_old_mostly_failed:
            return self.errors
        return self.concurrent if self.old_errors >= _CALLS_MIN else 0

    @property
    def has_old_mostly_failed(self) -> bool:
        return self.old_errors > self.old_calls / 2

    @property
    def is_suspicious(self) -> bool:
        """Whether only the canary has failed most of its calls, however few they are."""
        return self._has_mostly_failed and not self.has_old_mostly_failed

    @property
    def is_fault(self) -> bool:
        """Whether the canary has had enough calls, and has failed most, beyond chance."""
        return self.calls >= _CALLS_MIN and self._has_mostly_failed and not self.may_be_chance

    @property
    def may_be_chance(self) -> bool:
        """Whether the old version fails too, at a rate from which the canary's hardly differs."""
        has_old_error_rate = self.old_errors > 0 and self.old_calls >= _CALLS_MIN
        if not (self.calls and has_old_error_rate):
            return False

        # This is the z-test for the difference between two proportions.
        joint_rate = (self.errors + self.old_errors) / (self.calls + self.old_calls)
        deviation = sqrt(joint_rate * (1 - joint_rate) * (1 / self.calls + 1 / self.old_calls))
        excess = self.errors / self.calls - self.old_errors / self.old_calls
        return excess <= _DEVIATIONS_MIN * deviation

    @property
    def _has_mostly_failed(self) -> bool:
        """Whether the canary has failed most of its calls, not counting the ``shared`` errors."""
        return self.errors - self.shared > self.calls / 2
