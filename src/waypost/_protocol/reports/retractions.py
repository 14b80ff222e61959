"""Take back attempts that were counted as successes, but have failed since.

For example, an open stream counts as a success after a few seconds, and may then break. The report
with that success may already have been sent, and cannot be corrected. One of the same instance's
next successes is therefore omitted instead, which makes the totals right again.
"""

from typing import Final, NamedTuple

from waypost._protocol.reports.attempt_keys import FAILED, OVERDUE, RETRACTED, AttemptKey
from waypost.model import InstanceId, ServiceName

_WAIT_REPORTS: Final = 12
"""The number of further reports in which a success may be omitted. They take about a minute."""

_Series = tuple[ServiceName, InstanceId, str, str]
"""An ``AttemptKey`` without its latency bucket: a service, an instance, a version and a status."""


class _Pending(NamedTuple):
    """The successes that are still to be omitted, and the number of reports left for that."""

    successes: int
    reports_left: int


class Retractions:
    """The retracted successes that have not been omitted from a report yet."""

    __slots__ = ("_pending",)

    def __init__(self) -> None:
        self._pending: dict[_Series, _Pending] = {}

    def apply_to(self, attempts: dict[AttemptKey, int]) -> None:
        """Remove the ``RETRACTED`` counts from ``attempts``, and as many successes as they cancel.

        Call this once per report, because it also ages the retractions that remain.
        """
        self._collect(attempts)
        if self._pending:
            self._omit_successes(attempts)
            self._age()

    def _collect(self, attempts: dict[AttemptKey, int]) -> None:
        """Move the counts with the marker ``RETRACTED`` from ``attempts`` to ``_pending``."""
        for key in list(attempts):
            series, bucket = _split_key(key)
            if bucket != RETRACTED:
                continue

            successes = attempts.pop(key)
            if series in self._pending:
                successes += self._pending[series].successes
            self._pending[series] = _Pending(successes, _WAIT_REPORTS)

    def _omit_successes(self, attempts: dict[AttemptKey, int]) -> None:
        """Subtract the retracted successes from ``attempts``, and keep any that are still owed."""
        for key in list(attempts):
            series, bucket = _split_key(key)
            if series not in self._pending or bucket in (FAILED, OVERDUE):
                continue

            owed, reports_left = self._pending[series]
            count = attempts.pop(key)
            self._pending[series] = _Pending(max(0, owed - count), reports_left)
            if count > owed:
                attempts[key] = count - owed

    def _age(self) -> None:
        """Count one report for each retraction, and forget those that are done or too old."""
        remaining: dict[_Series, _Pending] = {}
        for series, (successes, reports_left) in self._pending.items():
            if successes and reports_left:
                remaining[series] = _Pending(successes, reports_left - 1)
        self._pending = remaining


def _split_key(key: AttemptKey) -> tuple[_Series, int]:
    """Return the series of a key, and its latency bucket."""
    return key[:-1], key[-1]
