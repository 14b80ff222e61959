"""The statistics that show whether a new version is worse than the old one.

If the new version gets a tenth of the calls, it should also have about a tenth of the
errors. Each error on the new version adds much evidence, and each one on the old removes a little.

The main test looks at each bad call, such as a failed or a slow one, and checks which version
served it. If the new version is no worse than allowed, the chance that it served the call follows
from the numbers of calls in the same period. An outage that hits both versions therefore gives no
evidence. The evidence is a mixture of likelihood ratios, which may be read at any time without
raising the rate of false alarms (Ville's inequality; see Lindon and Malek, Anytime-Valid Inference
for Multinomial Count Data, NeurIPS 2022).

The mixture has one ratio for each *alternative*, which is the hypothesis that the new version is a
certain number of times worse than allowed. The *strength* of evidence is the logarithm of the
mixture. A tenant's *subjects* are the identities that report its calls, and each has its own
``Evidence``. An instance is *cold* while it is still warming up after its start.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from math import exp, inf, log, log1p, sqrt
from typing import Final, NamedTuple

from waypost._protocol.reports.traffic import BUCKETS_PER_DOUBLING

ERROR_FACTOR: Final = 1.25
"""The factor by which the new version's rate of any kind of error may exceed the old version's."""
PROOF: Final = log(100)
"""The strength that proves a fault.

A version at the tolerated limit reaches it with a chance of about 1%. An equally good version is
well inside that limit, and reaches it far less often.
"""
DOUBT: Final = log(5)
"""The strength that keeps a canary from being labeled "passed", although it proves nothing."""
SUSPICION: Final = log(1.5)
"""The strength that keeps a canary running. One unexplained error can reach it."""
_TIMES_WORSE: Final = (2, 8, 32)
"""The alternatives that are tested. Small ones find mild faults, and large ones react quickly."""
_FLOOR: Final = -5.0
"""The lowest evidence of one identity, and of one tenant.

With a floor, neither a good start nor one consumer's reports can hide a later fault for long.
"""
_STEP_FLOOR: Final = -1.0
"""The lowest evidence when a step begins. A larger share can overload a version that was good."""
_GAIN_BASE: Final = 9.0
"""The number from which the limit on the evidence of one report interval is derived.

The calls that one pause or reset affects are not independent, so a proof must span two or three
intervals. This number is halved for each required interval after the first, which gives a limit of
4.5 or 2.25. In both cases, one interval too few adds at most 4.5, which is just below ``PROOF``.
"""
COLD_SLOWDOWN: Final = 3.0
"""The slowdown that an instance is allowed while it fills its caches and compiles its code."""
_COLD_DOUBT: Final = 3.5
_COLD_PROOF: Final = 4.1
"""The measured slowdowns of cold instances that suggest and prove a fault.

Both are above ``COLD_SLOWDOWN``, because the machines of the two versions differ in speed too.
"""
_COLD_STANDARD_ERRORS: Final = 4.25
"""The distance from ``COLD_SLOWDOWN`` that a proof needs. It allows for repeated testing."""
_COLD_CALLS_MIN: Final = 10
"""The number of calls from which their variance is a usable estimate."""
_LOG_PER_BUCKET: Final = log(2) / BUCKETS_PER_DOUBLING
_SLOW_INTERVALS_KEPT: Final = 3
"""The highest ``intervals_min`` of any comparison. A proof never needs more slow intervals."""


class _Peak(NamedTuple):
    """The largest contribution of a single report interval to a logarithm."""

    gain: float
    """The part of the contribution that is above 0, and has not been lost again since."""
    interval: int


class Evidence:
    """The logarithms of the likelihood ratios for one kind of bad call, one per alternative."""

    __slots__ = ("_interval", "_starts", "gain_max", "logs", "peaks")

    def __init__(self, intervals_min: int) -> None:
        """``intervals_min`` is the number of report intervals that a proof needs at least."""
        self.gain_max = _GAIN_BASE / 2 ** (intervals_min - 1)
        """The most that one report interval can add to a logarithm."""
        self.logs = [0.0] * len(_TIMES_WORSE)
        self.peaks = [_Peak(gain=0.0, interval=0)] * len(_TIMES_WORSE)
        """The peak of each logarithm, with which ``strength_of`` discounts a shared event."""
        self.begin_interval(0)

    def begin_interval(self, interval: int) -> None:
        """Remember the current logarithms, from which the gain of this interval is measured."""
        self._interval = interval
        self._starts = self.logs.copy()

    def begin_step(self) -> None:
        """Limit how much the good results of earlier steps of the rollout count in the next one."""
        self.logs = [max(value, _STEP_FLOOR) for value in self.logs]
        self.begin_interval(self._interval)

    def add(self, bad_new: float, bad_old: float, allowed_odds: float) -> None:
        """Add one period's bad calls. ``allowed_odds`` is the tolerated ratio of the two counts."""
        # At the tolerated limit, this is the chance that a bad call was served by the new version.
        chance = allowed_odds / (1 + allowed_odds)
        for alternative, times in enumerate(_TIMES_WORSE):
            gain = _log_likelihood_ratio(bad_new, bad_old, chance, times)
            self._add_within_limits(alternative, gain)
            self._update_peak(alternative)

    def _add_within_limits(self, alternative: int, gain: float) -> None:
        """Change a logarithm, but keep it above the floor and within this interval's limit."""
        ceiling = self._starts[alternative] + self.gain_max
        floored = max(self.logs[alternative] + gain, _FLOOR)
        self.logs[alternative] = min(floored, ceiling)

    def _update_peak(self, alternative: int) -> None:
        """Adjust the peak of a logarithm that has just changed."""
        total = self.logs[alternative]
        peak = self.peaks[alternative]
        gain_above_zero = total - max(self._starts[alternative], 0)
        if gain_above_zero > peak.gain:
            self.peaks[alternative] = _Peak(gain_above_zero, self._interval)
        elif peak.gain and total < peak.gain:
            # The logarithm has fallen, so only this much of the peak remains in it.
            self.peaks[alternative] = _Peak(max(total, 0), peak.interval)


def _log_likelihood_ratio(bad_new: float, bad_old: float, chance: float, times: int) -> float:
    """Return the logarithm of how much likelier the bad calls are under an alternative.

    At the tolerated limit, a bad call belongs to the new version with ``chance``, and to the old
    one with ``1 - chance``. The alternative multiplies the first by ``times``, and divides both by
    their new sum, ``1 + (times - 1) * chance``. The ratio thus has a factor of ``times`` for each
    bad call of the new version, and is divided by that sum for each bad call of either version.
    """
    return bad_new * log(times) - (bad_new + bad_old) * log1p((times - 1) * chance)


def strength_of(tenants: Sequence[Sequence[Evidence]]) -> float:
    """Return the strength of the joint evidence of some tenants, given that of their subjects."""
    if not tenants:
        return 0.0
    return _mixed([_joint_log(tenants, alternative) for alternative in range(len(_TIMES_WORSE))])


def _joint_log(tenants: Sequence[Sequence[Evidence]], alternative: int) -> float:
    """Add up the logarithms of all tenants for the alternative with the given index."""
    tenant_logs = [_tenant_log(subjects, alternative) for subjects in tenants]
    total = sum(tenant_logs)
    gain_max = tenants[0][0].gain_max  # All evidence that is combined has the same limit.
    if total > gain_max:
        # All reporters see the same pause or reset, so their sum counts it several times. Such an
        # event may count as much as one interval of one reporter, so subtract only the remainder.
        overcounted = max(0, _largest_event(tenants, tenant_logs, alternative) - gain_max)
        return max(gain_max, total - overcounted)
    return total


def _tenant_log(subjects: Sequence[Evidence], alternative: int) -> float:
    """Add up the logarithms of a tenant's subjects for one alternative."""
    return max(sum(evidence.logs[alternative] for evidence in subjects), _FLOOR)


def _largest_event(
    tenants: Sequence[Sequence[Evidence]], tenant_logs: Sequence[float], alternative: int
) -> float:
    """Return the most evidence for one alternative that one event may have given all tenants."""
    joint_gains = defaultdict[int, float](float)
    for subjects, tenant_log in zip(tenants, tenant_logs, strict=True):
        for interval, gain in _event_gains(subjects, alternative).items():
            # The result is subtracted from the joint evidence. Without this limit, one tenant's
            # peaks could remove evidence that the other tenants have added.
            joint_gains[interval] += min(gain, max(tenant_log, 0))
    return max(joint_gains.values())


def _event_gains(subjects: Sequence[Evidence], alternative: int) -> dict[int, float]:
    """Return, by interval, the sum of the subjects' peaks in that interval and the previous one.

    The reports of one event arrive in two adjacent intervals, so these peaks may share a cause.
    """
    gains = defaultdict[int, float](float)
    for evidence in subjects:
        peak = evidence.peaks[alternative]
        gains[peak.interval] += peak.gain
        gains[peak.interval + 1] += peak.gain
    return gains


def _mixed(logs: Sequence[float]) -> float:
    """Return the logarithm of the mean of the ratios whose logarithms are given."""
    highest = max(logs)
    return highest + log(sum(exp(value - highest) for value in logs) / len(logs))


class Slowdown:
    """The geometric mean of the factors by which the calls to cold instances exceed a limit.

    A slow version must be told apart from a cold one within about 50 calls. Counting slow calls
    wastes too much of such a small sample, so this test uses the logarithms of the latencies.
    """

    __slots__ = ("calls", "intervals", "old_calls", "squares", "total")

    def __init__(self) -> None:
        self.calls = 0
        self.old_calls = 0
        """The number of calls to the old version with which the calls were compared."""
        self.total = 0.0
        """The sum of the logarithms of the calls' factors."""
        self.squares = 0.0
        """The sum of the squares of those logarithms, for the variance."""
        self.intervals = set[int]()
        """The latest report intervals in which the calls were slower than a cold start explains."""

    def add(
        self, latency: Mapping[int, int], limit_bucket: float, old_calls: int, interval: int
    ) -> None:
        """Add a histogram, which has the number of calls in each bucket.

        ``limit_bucket`` is the allowed latency as a bucket number, which need not be whole. The
        buckets are logarithmic, so a call's distance from it gives the logarithm of its factor.
        """
        calls = sum(latency.values())
        total = 0.0
        for bucket, count in latency.items():
            log_factor = (bucket - limit_bucket) * _LOG_PER_BUCKET
            total += count * log_factor
            self.squares += count * log_factor**2

        self.calls += calls
        self.old_calls += old_calls
        self.total += total
        if total > calls * log(COLD_SLOWDOWN):
            earlier = sorted(self.intervals)[-(_SLOW_INTERVALS_KEPT - 1) :]
            self.intervals = {interval, *earlier}

    @property
    def factor(self) -> float:
        return exp(self.total / self.calls) if self.calls else 1.0


def cold_strength_of(slowdowns: Sequence[Slowdown], intervals_min: int) -> float:
    """Return the result of the test for cold instances on the scale of ``strength_of``.

    The result is infinity for a proven fault, ``DOUBT`` for a suspected one, and otherwise 0.
    """
    calls = sum(slowdown.calls for slowdown in slowdowns)
    if calls < _COLD_CALLS_MIN:
        return 0.0

    mean = sum(slowdown.total for slowdown in slowdowns) / calls
    variance = max(0.0, sum(slowdown.squares for slowdown in slowdowns) / calls - mean**2)
    old_calls = sum(slowdown.old_calls for slowdown in slowdowns)
    standard_error = sqrt(variance * (1 / calls + 1 / old_calls))

    significant = log(COLD_SLOWDOWN) + _COLD_STANDARD_ERRORS * standard_error
    slow_intervals = {interval for slowdown in slowdowns for interval in slowdown.intervals}
    if mean > max(log(_COLD_PROOF), significant) and len(slow_intervals) >= intervals_min:
        return inf
    return DOUBT if mean > log(_COLD_DOUBT) else 0.0
