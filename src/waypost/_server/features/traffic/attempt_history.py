"""The latest attempts on one instance, and the patterns of failure that they show.

Clients report their attempts every few seconds. The reports that arrive at about the same time are
summed into one *period*. An attempt is *answered* if it has ended without an error. Latencies are
histogram *buckets*, in which a higher number is slower. Times are in seconds, on a clock that never
jumps.
"""

from math import inf
from typing import Final, NamedTuple

import msgspec

from waypost._protocol.reports.levels import SAMPLE_MIN, level_of
from waypost._protocol.reports.statuses import CANCELED, CONNECT, FAILURES, TIMEOUT, UNKNOWN
from waypost._protocol.reports.traffic import BUCKETS, REPORT_S, Counts

RETAINED_S: Final = 330.0
"""How long attempts count. Callers try an ejected instance again within five minutes."""
UNANSWERED_STATUSES: Final = (CONNECT, TIMEOUT, CANCELED)
"""The statuses of the attempts that got no response at all."""
UNANSWERED_MIN: Final = 2
"""The number of attempts without a response that shows a fault, because two cause an ejection."""
OTHERS_MIN: Final = 10
"""The number of attempts on other instances that a comparison needs."""
_SUCCESSES_MIN: Final = 3
"""The number of successes that show a repair, or an instance's latency."""
_PATTERN_PERIODS: Final = 3
"""The number of periods that show a pattern of failures."""
_PERIODS_MAX: Final = 10
"""The number of periods that are retained for an instance."""
_SILENT_S: Final = 1.5 * REPORT_S
"""The time within which every process that still calls an instance reports on it."""
_MACHINES_MAX: Final = 5
"""The number of callers' machines without a response that are retained for an instance."""


class FailureCount(NamedTuple):
    """A number of attempts, and how many of them have failed."""

    failed: int
    attempts: int


class _Unanswered(NamedTuple):
    """The attempts from one machine that have had no response since its last success."""

    attempts: int
    first_s: float
    last_s: float


class _Period(msgspec.Struct, gc=False):
    """The attempts on one instance in the reports that arrive within half a report interval."""

    began_s: float
    answered: int = 0
    failed: int = 0
    quickest: int = BUCKETS
    """The lowest latency bucket. The initial value is above all buckets."""
    median: int | None = None
    """The highest median of the reports as a latency bucket, or None if none had latencies."""


class AttemptHistory(msgspec.Struct, gc=False):
    """The latest attempts on one instance, as its callers or its provider report them."""

    owner: str
    """The identity whose share of the memory includes this entry."""
    periods: list[_Period] = []
    status: str = UNKNOWN
    """The most frequent status of the failures in the latest report that had any."""
    answered_s: float = -inf
    """The time of the latest report with a success."""
    total_at_answer: int = 0
    """The service's total of attempts at the time of this instance's latest success."""
    unanswered: dict[str, _Unanswered] = {}
    """The attempts without a response by the caller's machine, with the latest machine last."""

    def add(self, counts: Counts, failed: int, machine: str, now_s: float) -> None:
        """Add a report's attempts. ``failed`` may exceed its errors if attempts hang.

        ``machine`` is the caller's address, or "" if it is unknown or the provider reports.
        """
        periods = self.periods
        answered = counts.requests - counts.errors
        if not periods or now_s - periods[-1].began_s >= REPORT_S / 2:
            periods.append(_Period(now_s))
            del periods[:-_PERIODS_MAX]

        period = periods[-1]
        period.answered += answered
        period.failed += failed
        if counts.latency:
            period.quickest = min(period.quickest, *counts.latency)
            period.median = max(period.median or 0, counts.quantile_bucket(0.5) or 0)

        if answered:
            self.answered_s = now_s
            self.unanswered.pop(machine, None)
        if failed:
            statuses = sorted(FAILURES.intersection(counts.statuses))
            # Failures that are not errors are hanging attempts, which count as timeouts.
            unlabeled = UNKNOWN if counts.errors else TIMEOUT
            self.status = max(statuses, key=counts.statuses.__getitem__, default=unlabeled)
            if machine and self.status in UNANSWERED_STATUSES:
                self._note_unanswered(machine, answered, failed, now_s)

    def _note_unanswered(self, machine: str, answered: int, failed: int, now_s: float) -> None:
        before = self.unanswered.pop(machine, _Unanswered(0, now_s, now_s))
        # Timeouts among successes are normal, so they count as one, which is too few for a fault.
        count = 1 if answered and self.status != CONNECT else before.attempts + failed
        self.unanswered[machine] = _Unanswered(count, before.first_s, now_s)
        if len(self.unanswered) > _MACHINES_MAX:
            del self.unanswered[next(iter(self.unanswered))]

    def is_failing(self) -> bool:
        """Return True if a large share of the latest attempts has failed.

        Older periods are included only until there are enough attempts for a judgment. If the
        latest attempts have all succeeded, the instance is repaired and earlier ones do not count.
        """
        answered = 0
        failed = 0
        for period in reversed(self.periods):
            is_old = self.periods[-1].began_s - period.began_s > _SILENT_S
            has_enough = is_old and answered + failed >= SAMPLE_MIN
            is_repaired = answered >= _SUCCESSES_MIN and not failed
            if has_enough or is_repaired:
                break
            answered += period.answered
            failed += period.failed

        return level_of(failed, answered + failed) == "failing"

    def is_flaky(self) -> bool:
        """Return True if failures keep occurring among successes, at an abnormal rate."""
        # An outage that has ended leaves at most two periods with both successes and failures.
        mixed = [bool(period.failed and period.answered) for period in self.periods]
        failed = sum(period.failed for period in self.periods)
        total = failed + sum(period.answered for period in self.periods)
        is_ongoing = sum(mixed) >= _PATTERN_PERIODS and any(mixed[-_PATTERN_PERIODS:])
        return is_ongoing and level_of(failed, total) != "normal"

    def latest(self) -> FailureCount:
        """Return the numbers of the latest failures and attempts, for a comparison."""
        periods = self.periods[-_PATTERN_PERIODS:]
        failed = sum(period.failed for period in periods)
        answered = sum(period.answered for period in periods)
        return FailureCount(failed, attempts=failed + answered)

    def failures_since_success(self, total: int, reported_s: float) -> int:
        """Count the failures since the instance last served a call, or return 0 if it still may.

        The failures in the period of the last success are included, because that success may have
        come before them. ``total`` is the number of attempts on all instances of the service so
        far, and ``reported_s`` is the time of the latest report on any of them.
        """
        failed = 0
        for period in reversed(self.periods):
            failed += period.failed
            if period.answered:
                break

        # Callers avoid the instance if the service has had many attempts since its last success.
        is_avoided = total - self.total_at_answer >= OTHERS_MIN
        is_silent = reported_s - self.answered_s > _SILENT_S
        has_only_failed_lately = not self.periods[-1].answered
        has_stopped_serving = is_silent and (is_avoided or has_only_failed_lately)
        return failed if has_stopped_serving else 0

    def blocked_machines(self, reported_s: float) -> list[str]:
        """Return the callers' machines that have had no response for longer than one report."""
        machines = list[str]()
        for machine, (count, first_s, last_s) in self.unanswered.items():
            has_lasted = reported_s > first_s + _SILENT_S
            is_retained = reported_s < last_s + RETAINED_S
            if count >= UNANSWERED_MIN and has_lasted and is_retained:
                machines.append(machine)
        return sorted(machines)

    def quickest(self) -> int | None:
        """Return the lowest latency bucket of the latest responses, or None if they are too few."""
        count = 0
        bucket = BUCKETS
        for period in reversed(self.periods):
            if period.median is not None:
                count += period.answered
                bucket = min(bucket, period.quickest)
            if count >= _SUCCESSES_MIN:
                return bucket
        return None
