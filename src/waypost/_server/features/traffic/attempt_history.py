"""The latest attempts on one instance, and the patterns of failure that they show.

An *attempt* is one request to one instance. It *succeeds* if it ends without an error. A failed
attempt is *unanswered* if it got no response at all, not even an error response.

Clients report their attempts every few seconds. The reports that arrive at about the same time are
summed into one *period*. Latencies are histogram *buckets*, in which a higher number is slower.
Times are in seconds, on a clock that never jumps.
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
_REPORT_GAP_S: Final = 1.5 * REPORT_S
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
    ended_s: float = -inf
    """The time of the latest report."""
    failed_s: float = inf
    """The time of the first report with a failure."""
    succeeded: int = 0
    failed: int = 0
    throttled: int = 0
    """The failures with the status 429, which is no server error."""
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
    succeeded_s: float = -inf
    """The time of the latest report with a success."""
    total_at_success: int = 0
    """The service's total of attempts at this instance's latest success.

    ``InstanceCalls`` sets it, because a history does not see the attempts on other instances.
    """
    unanswered: dict[str, _Unanswered] = {}
    """The attempts without a response by the caller's machine, with the latest machine last."""

    def add(self, counts: Counts, failed: int, machine: str, now_s: float) -> None:
        """Add the attempts of one report.

        ``failed`` is the number of errors, or the number of hanging attempts if that is higher.
        ``machine`` is the caller's address, or "" if it is unknown or the provider reports.
        """
        periods = self.periods
        succeeded = counts.requests - counts.errors
        if not periods or now_s - periods[-1].began_s >= REPORT_S / 2:
            periods.append(_Period(now_s))
            del periods[:-_PERIODS_MAX]

        period = periods[-1]
        period.ended_s = max(period.ended_s, now_s)
        period.succeeded += succeeded
        period.failed += failed
        period.throttled += min(counts.statuses.get("429", 0), failed)
        if counts.latency:
            period.quickest = min(period.quickest, *counts.latency)
            period.median = max(period.median or 0, counts.quantile_bucket(0.5) or 0)

        if succeeded:
            self.succeeded_s = now_s
            self.unanswered.pop(machine, None)
        if failed:
            period.failed_s = min(period.failed_s, now_s)
            statuses = sorted(FAILURES.intersection(counts.statuses))
            # Failures that are not errors are hanging attempts, which count as timeouts.
            unlabeled = UNKNOWN if counts.errors else TIMEOUT
            self.status = max(statuses, key=counts.statuses.__getitem__, default=unlabeled)
            if machine and self.status in UNANSWERED_STATUSES:
                # Timeouts among successes are normal. They count as one, too few for a fault.
                is_occasional = succeeded and self.status != CONNECT
                self._add_unanswered(machine, 1 if is_occasional else failed, now_s)

    def _add_unanswered(self, machine: str, count: int, now_s: float) -> None:
        """Add to a machine's unanswered attempts, and retain only the latest machines."""
        before = self.unanswered.pop(machine, _Unanswered(attempts=0, first_s=now_s, last_s=now_s))
        self.unanswered[machine] = _Unanswered(before.attempts + count, before.first_s, now_s)
        if len(self.unanswered) > _MACHINES_MAX:
            del self.unanswered[next(iter(self.unanswered))]

    def is_failing(self) -> bool:
        """Return True if a large share of the latest attempts has failed.

        The sample is built from the newest period backwards. For example, ten failures followed by
        a period with three successes are a repair. If they are followed by only one success, the
        sample includes the ten failures, and the instance is still failing.
        """
        succeeded = 0
        failed = 0
        for period in reversed(self.periods):
            if succeeded >= _SUCCESSES_MIN and not failed:
                break  # The newer periods show a repair, so earlier failures do not count.

            is_old = self.periods[-1].began_s - period.began_s > _REPORT_GAP_S
            if is_old and succeeded + failed >= SAMPLE_MIN:
                break  # An old period is only needed to fill up a small sample.

            succeeded += period.succeeded
            failed += period.failed

        return level_of(failed, succeeded + failed) == "failing"

    def is_flaky(self) -> bool:
        """Return True if failures keep occurring among successes, at an abnormal rate."""
        # An outage that has ended leaves at most two periods with both successes and failures.
        mixed = [bool(period.failed and period.succeeded) for period in self.periods]
        failed = sum(period.failed for period in self.periods)
        total = failed + sum(period.succeeded for period in self.periods)
        is_ongoing = sum(mixed) >= _PATTERN_PERIODS and any(mixed[-_PATTERN_PERIODS:])
        return is_ongoing and level_of(failed, total) != "normal"

    def since_failures(self) -> list[tuple[float, FailureCount]]:
        """Return the start of each run of failures, with the attempts since then, newest first.

        A run consists of consecutive periods with failures.
        """
        runs: list[tuple[float, FailureCount]] = []
        failed = 0
        attempts = 0
        is_in_run = False
        for period in reversed(self.periods):
            failed += period.failed
            attempts += period.failed + period.succeeded
            if period.failed:
                if is_in_run:
                    runs.pop()
                runs.append((period.failed_s, FailureCount(failed, attempts)))
            is_in_run = period.failed > 0
        return runs

    def recent(self, now_s: float, seconds: float) -> list[tuple[int, FailureCount]]:
        """Return the age in seconds of each recent period, with its server errors and attempts."""
        return [
            (
                int(now_s - period.began_s),
                FailureCount(period.failed - period.throttled, period.failed + period.succeeded),
            )
            for period in self.periods
            if now_s - period.began_s <= seconds
        ]

    def has_stopped_serving(self, service_total: int, reported_s: float) -> bool:
        """Return True if the instance has no recent success, because it fails or is avoided.

        ``service_total`` is the number of attempts on all instances of the service so far, and
        ``reported_s`` is the time of the latest report on any of them.
        """
        has_recent_success = reported_s - self.succeeded_s <= _REPORT_GAP_S
        if has_recent_success:
            return False

        # Callers avoid the instance if the service has had many attempts since its last success.
        is_avoided = service_total - self.total_at_success >= OTHERS_MIN
        has_only_failed_lately = not self.periods[-1].succeeded
        return is_avoided or has_only_failed_lately

    def failures_since_success(self) -> int:
        """Count the failures since the last success.

        The failures in the period of that success are included, because it may have come first.
        """
        failed = 0
        for period in reversed(self.periods):
            failed += period.failed
            if period.succeeded:
                break
        return failed

    def blocked_machines(self, reported_s: float) -> list[str]:
        """Return the callers' machines that have had no response for longer than one report."""
        machines = list[str]()
        for machine, (count, first_s, last_s) in self.unanswered.items():
            has_lasted = reported_s > first_s + _REPORT_GAP_S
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
                count += period.succeeded
                bucket = min(bucket, period.quickest)
            if count >= _SUCCESSES_MIN:
                return bucket
        return None
