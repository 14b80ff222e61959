"""The statistical tests that show whether a new version has more bad calls than the old one.

If the new version gets a tenth of the calls, it should also have about a tenth of the bad calls.
Each bad call of the new version then adds much evidence against it, and each one of the old version
removes a little. An outage that hits both versions gives no evidence.

The main test weighs the hypothesis that the new version is just as bad as is tolerated against
three alternative hypotheses, in which it is 2, 8 or 32 times worse than that. For each alternative,
``Evidence`` keeps the log-likelihood ratio of the bad calls so far. ``strength_of`` combines the
log ratios into the strength, on the same scale. It may be read at any time without raising the rate
of false alarms (Ville's inequality; see Lindon and Malek, Anytime-Valid Inference for Multinomial
Count Data, NeurIPS 2022).

Two cases have too few calls for that test. ``ColdCalls`` judges the latency of cold instances, and
``Failures`` finds a version that fails most of its calls.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import exp, inf, log, log1p, sqrt
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from waypost._base.protocol.reports.failures import FailureCount
from waypost._base.protocol.reports.traffic import BUCKETS_PER_DOUBLING, Counts

Signal = Literal[
    "errors",
    "overdue",
    "no_route",
    "client_errors",
    "redirects",
    "latency",
    "tail",
    "wide_tail",
    "cold",
]
"""One kind of fault, for which a rollout collects evidence separately.

- ``errors``: more calls fail.
- ``overdue``: more calls hang.
- ``no_route``: more calls get a status such as 404, which suggests that a route was lost.
- ``client_errors``: many more calls get a client error of any kind.
- ``redirects``: most calls are redirected.
- ``latency``, ``tail`` and ``wide_tail``: the p90, the p99 or the p97 is higher.
- ``cold``: instances that have served few calls are slower than a cold start explains.
"""
SIGNALS: Final[tuple[Signal, ...]] = get_args(Signal)

# The new version's rate of any kind of error may exceed the old version's by this factor.
ERROR_FACTOR: Final = 1.25
# The strength that proves a fault. A version at the tolerated limit reaches it with a chance of
# about 1%. An equally good version is well inside that limit, and reaches it far less often.
PROOF: Final = log(100)
# The strength that keeps a new version from being labeled "passed", although it proves nothing.
DOUBT: Final = log(5)
# The strength that makes a rollout last longer. One unexplained error can reach it.
SUSPICION: Final = log(1.5)
# The alternatives that are tested. Small ones find mild faults, and large ones react quickly.
TIMES_WORSE: Final = (2, 8, 32)

# The floor of a log ratio. With a floor, neither a good start nor one consumer's reports can hide a
# later fault for long.
LOG_RATIO_MIN: Final = -5.0

# The floor when a rollout raises the share of calls, which can overload a good version.
_LOG_RATIO_MIN_AT_STEP: Final = -1.0
# The most that one report interval may add to a log ratio, by the intervals that a proof needs. The
# calls that one pause or reset affects are not independent, so a proof must span several intervals.
# One interval too few adds at most 4.5, which is just below `PROOF` (about 4.6).
_GAIN_MAX_BY_INTERVALS: Final = {2: 4.5, 3: 2.25}

_NORMAL_SLOWDOWN: Final = 3.0  # The slowdown that a cold start explains.

# The slowdown that suggests a fault. The margin allows for machines that differ in speed.
_DOUBTFUL_SLOWDOWN: Final = 3.5

_FAULTY_SLOWDOWN: Final = 4.1  # The lowest slowdown that can prove a fault.
# The distance from `_NORMAL_SLOWDOWN` that a proof needs. It allows for repeated testing.
_STANDARD_ERRORS_MIN: Final = 4.25
_COLD_CALLS_MIN: Final = 10  # From this many calls on, their variance is a usable estimate.
# The logarithm of the ratio between the latencies of two adjacent histogram buckets.
_LOG_PER_BUCKET: Final = log(2) / BUCKETS_PER_DOUBLING
_SLOW_INTERVALS_KEPT: Final = 3  # The most slow report intervals that any proof needs.

# The fewest calls that show a fault. One reset connection can fail a call and its retry.
_FAULT_CALLS_MIN: Final = 3

# The fewest calls or errors of the old version that can excuse the canary. One reset connection can
# fail a call and its retry.
_OLD_SAMPLE_MIN: Final = 3

# The number of standard deviations by which the canary's error rate must exceed a failing old
# version's. Identical code does so about once in 100 comparisons.
_DEVIATIONS_MIN: Final = 2.5


class _Peak(NamedTuple):
    """The report interval that has added most to a log ratio."""

    # The amount that the interval has added above 0, and that was not lost again since.
    gain: float
    interval: int


class Evidence:
    """The log ratios for one kind of bad call in the reports of one reporter, by alternative."""

    __slots__ = ("_at_interval_start", "_interval", "gain_max", "log_ratios", "peaks")

    def __init__(self, intervals_min: int) -> None:
        """Start without evidence.

        ``intervals_min`` is the number of report intervals that a proof needs at least.
        """
        # The most that one report interval can add to a log ratio.
        self.gain_max = _GAIN_MAX_BY_INTERVALS[intervals_min]
        self.log_ratios = [0.0] * len(TIMES_WORSE)
        self.peaks = [_Peak(gain=0.0, interval=0)] * len(TIMES_WORSE)
        self.begin_interval(0)

    def begin_interval(self, interval: int) -> None:
        """Remember the current log ratios, from which the gain of this interval is measured."""
        self._interval = interval
        self._at_interval_start = self.log_ratios.copy()

    def begin_step(self) -> None:
        """Limit how much the good results of earlier steps of the rollout count in the next one."""
        self.log_ratios = [max(value, _LOG_RATIO_MIN_AT_STEP) for value in self.log_ratios]
        self.begin_interval(self._interval)

    def add(self, bad_new: float, bad_old: float, allowed_odds: float) -> None:
        """Add the bad calls that the two versions have had during the same time.

        ``allowed_odds`` is the tolerated ratio of ``bad_new`` to ``bad_old``.
        """
        # At the tolerated limit, this is the chance that a bad call was served by the new version.
        chance = allowed_odds / (1 + allowed_odds)
        for alternative, times in enumerate(TIMES_WORSE):
            gain = _log_likelihood_ratio(bad_new, bad_old, chance, times)
            self._add_within_limits(alternative, gain)
            self._update_peak(alternative)

    def _add_within_limits(self, alternative: int, gain: float) -> None:
        """Change a log ratio, but keep it above the floor and within this interval's limit."""
        ceiling = self._at_interval_start[alternative] + self.gain_max
        floored = max(self.log_ratios[alternative] + gain, LOG_RATIO_MIN)
        self.log_ratios[alternative] = min(floored, ceiling)

    def _update_peak(self, alternative: int) -> None:
        """Adjust the peak of a log ratio that has just changed."""
        log_ratio = self.log_ratios[alternative]
        peak = self.peaks[alternative]
        gain_above_zero = log_ratio - max(self._at_interval_start[alternative], 0)
        if gain_above_zero > peak.gain:
            self.peaks[alternative] = _Peak(gain_above_zero, self._interval)
        elif peak.gain and log_ratio < peak.gain:
            # The log ratio has fallen, so only this much of the peak remains in it.
            self.peaks[alternative] = _Peak(max(log_ratio, 0), peak.interval)


def _log_likelihood_ratio(bad_new: float, bad_old: float, chance: float, times: int) -> float:
    """Return the logarithm of how much likelier the bad calls are under an alternative.

    At the tolerated limit, a bad call belongs to the new version with ``chance``, and to the old
    one with ``1 - chance``. The alternative multiplies the first by ``times``, and divides both by
    their new sum, ``1 + (times - 1) * chance``. The ratio thus has a factor of ``times`` for each
    bad call of the new version, and is divided by that sum for each bad call of either version.
    """
    return bad_new * log(times) - (bad_new + bad_old) * log1p((times - 1) * chance)


TenantEvidence = Sequence[Evidence]  # The evidence of each of a tenant's reporters.


def strength_of(tenants: Sequence[TenantEvidence]) -> float:
    """Return the logarithm of the mean of the joint likelihood ratios of all alternatives.

    The reporters' log ratios are added up, which assumes that they are independent. But a single
    event, such as a pause of one instance, shows in the reports of all callers at once. An event
    may therefore count only as much as one report interval of one reporter can, which is
    ``gain_max``. For example, if ``gain_max`` is 4.5 and three callers each gain 3 in the same
    interval, the joint log ratio is 4.5 and not 9.
    """
    if not tenants:
        return 0.0

    alternatives = range(len(TIMES_WORSE))
    log_ratios = [_joint_log_ratio(tenants, alternative) for alternative in alternatives]
    highest = max(log_ratios)  # It is factored out, so that ``exp`` cannot overflow.
    scaled_mean = sum(exp(log_ratio - highest) for log_ratio in log_ratios) / len(log_ratios)
    return highest + log(scaled_mean)


def _joint_log_ratio(tenants: Sequence[TenantEvidence], alternative: int) -> float:
    """Add up all log ratios for one alternative, and discount the largest event."""
    total = sum(_tenant_log_ratio(tenant, alternative) for tenant in tenants)
    gain_max = tenants[0][0].gain_max  # All evidence that is combined has the same limit.
    if total <= gain_max:
        return total

    overcounted = max(0, _largest_event(tenants, alternative) - gain_max)
    return max(gain_max, total - overcounted)


def _tenant_log_ratio(tenant: TenantEvidence, alternative: int) -> float:
    """Add up a tenant's log ratios. The floor limits how far it can outweigh other tenants."""
    return max(sum(evidence.log_ratios[alternative] for evidence in tenant), LOG_RATIO_MIN)


def _largest_event(tenants: Sequence[TenantEvidence], alternative: int) -> float:
    """Return the most that one event may have added to the log ratios of all tenants together."""
    joint_gains = defaultdict[int, float](float)
    for tenant in tenants:
        # An event is discounted by at most what the tenant has contributed. Otherwise, one tenant
        # could remove evidence that the others have added.
        contributed = max(_tenant_log_ratio(tenant, alternative), 0)
        for interval, gain in _gains_by_event(tenant, alternative).items():
            joint_gains[interval] += min(gain, contributed)
    return max(joint_gains.values())


def _gains_by_event(tenant: TenantEvidence, alternative: int) -> dict[int, float]:
    """Return what each possible event has added for a tenant, by the event's last interval.

    Of each reporter, only the interval with the largest gain is known. The reports of one event
    arrive in two adjacent intervals, so a peak in interval 7 may belong to an event that ends in
    interval 7 or 8.
    """
    gains = defaultdict[int, float](float)
    for evidence in tenant:
        peak = evidence.peaks[alternative]
        gains[peak.interval] += peak.gain
        gains[peak.interval + 1] += peak.gain
    return gains


class ColdCalls(msgspec.Struct, eq=False):
    """The slowdowns of one reporter's calls to cold instances.

    A slow version must be told apart from a cold one within about 50 calls. Counting the slow calls
    would waste too much of such a small sample, so this test uses the latency of every call. It
    divides that latency by a reference, which is based on the old version's mean latency. The test
    judges the geometric mean of these slowdown factors, so it uses logarithms.
    """

    calls: int = 0

    # The number of calls to the old version from which the reference was computed.
    old_calls: int = 0

    log_sum: float = 0.0  # The sum of the logarithms of the slowdowns.

    # The sum of the squared logarithms of the slowdowns, for the variance.
    log_squares: float = 0.0

    # The latest report intervals in which the calls were slower than a cold start explains.
    slow_intervals: set[int] = set()

    def add(
        self, latency: Mapping[int, int], reference_bucket: float, old_calls: int, interval: int
    ) -> None:
        """Add a histogram, which has the number of calls in each latency bucket.

        ``reference_bucket`` is the reference latency as a bucket number, which need not be whole.
        """
        calls = sum(latency.values())
        log_sum = 0.0
        for bucket, count in latency.items():
            log_slowdown = (bucket - reference_bucket) * _LOG_PER_BUCKET
            log_sum += count * log_slowdown
            self.log_squares += count * log_slowdown**2

        self.calls += calls
        self.old_calls += old_calls
        self.log_sum += log_sum
        if log_sum > calls * log(_NORMAL_SLOWDOWN):
            earlier = sorted(self.slow_intervals)[-(_SLOW_INTERVALS_KEPT - 1) :]
            self.slow_intervals = {interval, *earlier}

    @property
    def mean_slowdown(self) -> float:
        """The geometric mean of the slowdowns."""
        return exp(self.log_sum / self.calls) if self.calls else 1.0


def cold_strength_of(reporters: Sequence[ColdCalls], intervals_min: int) -> float:
    """Return infinity for a proven fault, ``DOUBT`` for a suspected one, and otherwise 0.

    A proof needs slow calls in at least ``intervals_min`` report intervals, so that one pause of an
    instance is not enough.
    """
    calls = sum(reporter.calls for reporter in reporters)
    if calls < _COLD_CALLS_MIN:
        return 0.0

    mean = sum(reporter.log_sum for reporter in reporters) / calls
    variance = max(0.0, sum(reporter.log_squares for reporter in reporters) / calls - mean**2)
    old_calls = sum(reporter.old_calls for reporter in reporters)
    standard_error = sqrt(variance * (1 / calls + 1 / old_calls))

    is_large = mean > log(_FAULTY_SLOWDOWN)
    is_significant = mean > log(_NORMAL_SLOWDOWN) + _STANDARD_ERRORS_MIN * standard_error
    slow_intervals = {interval for reporter in reporters for interval in reporter.slow_intervals}
    if is_large and is_significant and len(slow_intervals) >= intervals_min:
        return inf
    return DOUBT if mean > log(_DOUBTFUL_SLOWDOWN) else 0.0


@dataclass(slots=True)  # Each report writes its fields, which is slower in a Struct.
class Failures:
    """The calls and errors of both versions that one reporter has counted since the canary began.

    The canary has a fault if all of these hold:

    1. It has had at least three calls.
    2. It has failed most of them. Errors that it shares with the old version do not count here,
       because they probably have a common cause, such as a database that is down.
    3. If the old version has errors too, the canary's error rate is higher by more than chance.

    For example, a canary that fails 4 of 6 calls has a fault if the old version fails 1 of 100. It
    has none if the old version fails 60 of 100 (rule 2), or 40 of 100 (rule 3).
    """

    new: FailureCount = field(default_factory=FailureCount)
    old: FailureCount = field(default_factory=FailureCount)
    # The canary's errors in the periods in which the old version failed most of its calls.
    outage_errors: int = 0

    def __add__(self, other: Failures) -> Failures:
        outage_errors = self.outage_errors + other.outage_errors
        return Failures(self.new + other.new, self.old + other.old, outage_errors)

    def add(self, counts: Counts, *, is_new: bool) -> None:
        count = FailureCount(counts.errors, counts.requests)
        if is_new:
            self.new += count
        else:
            self.old += count

    def record_outage(self, new: Counts, old: Counts) -> None:
        """Count the canary's errors of one period as ``outage_errors``, if it was an outage.

        A canary gets most of its calls in the last step, and the old version does not. The totals
        from ``add`` alone would therefore blame the canary for an outage in that step.
        """
        if FailureCount(old.errors, old.requests).has_mostly_failed:
            self.outage_errors += new.errors

    @property
    def is_fault(self) -> bool:
        """Whether all three rules hold."""
        has_enough_calls = self.new.calls >= _FAULT_CALLS_MIN
        return has_enough_calls and self._has_mostly_failed and not self._may_be_chance

    @property
    def is_suspicious(self) -> bool:
        """Whether only the canary has failed most of its calls. Rules 1 and 3 need not hold."""
        return self._has_mostly_failed and not self.old.has_mostly_failed

    @property
    def is_clearly_worse(self) -> bool:
        """Whether the canary is suspicious, and rule 3 holds too. A single call can suffice."""
        return self.is_suspicious and not self._may_be_chance

    @property
    def _has_mostly_failed(self) -> bool:
        """Whether the canary has failed most of its calls without an excuse (rule 2)."""
        return FailureCount(self.new.failed - self.excused_errors, self.new.calls).has_mostly_failed

    @property
    def excused_errors(self) -> int:
        """The number of the canary's errors that it shares with the old version.

        If the old version fails most of its calls overall, these are all of the canary's errors.
        Otherwise, they are the errors during outages.
        """
        if self.old.calls >= _OLD_SAMPLE_MIN and self.old.has_mostly_failed:
            return self.new.failed
        return self.outage_errors if self.old.failed >= _OLD_SAMPLE_MIN else 0

    @property
    def _may_be_chance(self) -> bool:
        """Whether chance can explain the difference between the error rates (against rule 3)."""
        new = self.new
        old = self.old
        has_old_error_rate = old.failed > 0 and old.calls >= _OLD_SAMPLE_MIN
        if not (new.calls and has_old_error_rate):
            return False

        # This is the z-test for the difference between two proportions.
        joint_rate = (new + old).share
        deviation = sqrt(joint_rate * (1 - joint_rate) * (1 / new.calls + 1 / old.calls))
        return new.share - old.share <= _DEVIATIONS_MIN * deviation
