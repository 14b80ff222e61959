"""Find out which of the attempts that Envoy has abandoned were timeouts.

An *attempt* is one try of a call at one instance. It is *abandoned* if Envoy stopped waiting for
it, either because the call timed out or because the caller left. The attempt's entry in the access
log does not say which. Only the call's entry reports a timeout, so the two kinds of entry are
collected for the period of a report, and are then matched by their instance.
"""

from collections import Counter

from waypost._protocol.reports.attempt_keys import FAILED, RETRACTED, Target
from waypost._protocol.reports.statuses import CANCELED, TIMEOUT
from waypost._protocol.reports.tally import Tally

_Attempt = tuple[Target, str, int]
"""The instance, the status and the latency bucket of an abandoned attempt."""
_ALREADY_COUNTED = RETRACTED
"""The marker that replaces the bucket of an attempt that has already counted as a success."""


class AbandonedAttempts:
    """The abandoned attempts and the timed-out calls since the last report."""

    def __init__(self) -> None:
        self._attempts = Counter[_Attempt]()
        self._timeouts = Counter[Target]()

    @property
    def size(self) -> int:
        return len(self._attempts) + len(self._timeouts)

    def add(self, target: Target, status: str, bucket: int) -> None:
        """Record an attempt that counts with this status and bucket unless it has timed out."""
        self._attempts[target, status, bucket] += 1

    def add_counted(self, target: Target, status: str) -> None:
        """Record an attempt that has counted as a success, and stays one unless it timed out."""
        self._attempts[target, status, _ALREADY_COUNTED] += 1

    def add_timeout(self, target: Target) -> None:
        self._timeouts[target] += 1

    def move_to(self, tally: Tally) -> None:
        """Count the attempts in ``tally``, and forget them.

        Each timeout turns one abandoned attempt at the same instance into a failure. The attempts
        without any response are the most likely to have timed out, so they are matched first.
        """
        for attempt in sorted(self._attempts, key=_has_response):
            target, status, bucket = attempt
            count = self._attempts[attempt]
            timed_out = min(count, self._timeouts[target])
            self._timeouts[target] -= timed_out

            if bucket == _ALREADY_COUNTED:
                if timed_out:
                    tally.revise(target, TIMEOUT, timed_out)  # Replace successes with failures.
                continue

            if timed_out:
                tally.attempts[*target, TIMEOUT, FAILED] += timed_out
            if count > timed_out:
                tally.attempts[*target, status, bucket] += count - timed_out

        self._attempts.clear()
        self._timeouts.clear()


def _has_response(attempt: _Attempt) -> bool:
    _, status, _ = attempt
    return status != CANCELED
