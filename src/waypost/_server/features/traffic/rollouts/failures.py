"""Find a canary that fails most of its calls, even if they are too few for a statistical proof.

A *canary* is the new version during a rollout. It has a fault if all of these hold:

1. It has had at least three calls.
2. It has failed most of them. Errors that it shares with the old version are *excused*, and do not
   count here, because they probably have a common cause, such as a database that is down.
3. If the old version has errors too, the canary's error rate is higher by more than chance.

For example, a canary that fails 4 of 6 calls has a fault if the old version fails 1 of 100. It has
none if the old version fails 60 of 100 (rule 2), or 40 of 100 (rule 3).
"""

from dataclasses import dataclass
from math import sqrt
from typing import Final

from waypost._protocol.reports.traffic import Counts

_CALLS_MIN: Final = 3
"""The fewest calls that show a fault. One reset connection can fail a call and its retry."""
_OLD_SAMPLE_MIN: Final = 3
"""The fewest calls or errors of the old version that can excuse the canary, for the same reason."""
_DEVIATIONS_MIN: Final = 2.5
"""The standard deviations by which the canary's error rate must exceed a failing old version's.

Identical code does so about once in 100 comparisons.
"""


@dataclass(slots=True)
class Failures:
    """The calls and errors of both versions that one reporter has counted since the canary began.

    The fields whose names begin with "old" are the old version's, and the others the canary's.
    """

    calls: int = 0
    errors: int = 0
    old_calls: int = 0
    old_errors: int = 0
    outage_errors: int = 0
    """The canary's errors during *outages*, in which the old version failed most of its calls."""

    def __add__(self, other: "Failures") -> "Failures":
        return Failures(
            self.calls + other.calls,
            self.errors + other.errors,
            self.old_calls + other.old_calls,
            self.old_errors + other.old_errors,
            self.outage_errors + other.outage_errors,
        )

    def add(self, counts: Counts, *, is_new: bool) -> None:
        if is_new:
            self.calls += counts.requests
            self.errors += counts.errors
        else:
            self.old_calls += counts.requests
            self.old_errors += counts.errors

    def record_outage(self, new: Counts, old: Counts) -> None:
        """Count the canary's errors of one period as ``outage_errors``, if it was an outage.

        A canary gets most of its calls in the last step, and the old version does not. The totals
        from ``add`` alone would therefore blame the canary for an outage in that step.
        """
        if old.errors > old.requests / 2:
            self.outage_errors += new.errors

    @property
    def is_fault(self) -> bool:
        """Whether all three rules hold."""
        return self.calls >= _CALLS_MIN and self._has_mostly_failed and not self._may_be_chance

    @property
    def is_suspicious(self) -> bool:
        """Whether only the canary has failed most of its calls. Rules 1 and 3 need not hold."""
        return self._has_mostly_failed and not self.has_old_mostly_failed

    @property
    def is_clearly_worse(self) -> bool:
        """Whether the canary is suspicious, and rule 3 holds too. A single call can suffice."""
        return self.is_suspicious and not self._may_be_chance

    @property
    def has_old_mostly_failed(self) -> bool:
        return self.old_errors > self.old_calls / 2

    @property
    def _has_mostly_failed(self) -> bool:
        """Whether the canary has failed most of its calls without an excuse (rule 2)."""
        return self.errors - self.excused_errors > self.calls / 2

    @property
    def excused_errors(self) -> int:
        """The number of the canary's errors that it shares with the old version.

        If the old version fails most of its calls overall, these are all of the canary's errors.
        Otherwise, they are the errors during outages.
        """
        if self.old_calls >= _OLD_SAMPLE_MIN and self.has_old_mostly_failed:
            return self.errors
        return self.outage_errors if self.old_errors >= _OLD_SAMPLE_MIN else 0

    @property
    def _may_be_chance(self) -> bool:
        """Whether chance can explain the difference between the error rates (against rule 3)."""
        has_old_error_rate = self.old_errors > 0 and self.old_calls >= _OLD_SAMPLE_MIN
        if not (self.calls and has_old_error_rate):
            return False

        # This is the z-test for the difference between two proportions.
        joint_rate = (self.errors + self.old_errors) / (self.calls + self.old_calls)
        deviation = sqrt(joint_rate * (1 - joint_rate) * (1 / self.calls + 1 / self.old_calls))
        excess = self.errors / self.calls - self.old_errors / self.old_calls
        return excess <= _DEVIATIONS_MIN * deviation
