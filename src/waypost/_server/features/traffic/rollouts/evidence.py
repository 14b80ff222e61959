"""The statistics that show whether a new version is worse than the old one.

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
from typing import Final

from waypost._protocol.reports.traffic import BUCKETS_PER_DOUBLING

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
_GAIN_MAX: Final = 9.0
"""The evidence that the required number of report intervals can add together.

The calls that one pause or reset affects are not independent, so one interval is never a proof.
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


class Evidence:
    """The logarithms of the likelihood ratios for one kind of bad call, one per alternative."""

    __slots__ = ("_interval", "_starts", "gain_max", "logs", "peaks")

    def __init__(self, intervals_min: int) -> None:
        """``intervals_min`` is the number of report intervals that a proof needs at least."""
        self.gain_max = _GAIN_MAX / 2 ** (intervals_min - 1)
        """The most that one report interval can add to a logarithm."""
        self.logs = [0.0] * len(_TIMES_WORSE)
        self.peaks = [(0.0, 0)] * len(_TIMES_WORSE)
        """For each logarithm, the most that one interval has added above 0, and that interval."""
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
        chance = allowed_odds / (1 + allowed_odds)
        for at, times in enumerate(_TIMES_WORSE):
            gain = bad_new * log(times) - (bad_new + bad_old) * log1p((times - 1) * chance)
            start = self._starts[at]
            total = max(self.logs[at] + gain, _FLOOR)
            total = min(total, start + self.gain_max)
            self.logs[at] = total

            peak, peak_in = self.peaks[at]
            added = total - max(start, 0)
            if added > peak:
                self.peaks[at] = added, self._interval
            elif peak and total < peak:
                # The logarithm has fallen, so only this much of the peak remains in it.
                self.peaks[at] = max(total, 0), peak_in


def strength_of(tenants: Sequence[Sequence[Evidence]]) -> float:
    """Return the strength of the joint evidence of some tenants, given that of their subjects."""
    logs = [_tenant_logs(subjects) for subjects in tenants]
    if not logs:
        return 0.0

    gain_max = tenants[0][0].gain_max
    joint = [sum(column) for column in zip(*logs, strict=True)]
    for at, total in enumerate(joint):
        if total > gain_max:
            # All reporters see the same pause or reset, so their sum counts it several times.
            # Subtract what such an event may have added beyond the limit of one interval.
            burst = _burst(tenants, [of_tenant[at] for of_tenant in logs], at)
            joint[at] = max(gain_max, total - max(0, burst - gain_max))
    return _mixed(joint)


def _tenant_logs(subjects: Sequence[Evidence]) -> list[float]:
    """Add up the logarithms of a tenant's subjects for each alternative."""
    by_alternative = zip(*(evidence.logs for evidence in subjects), strict=True)
    return [max(sum(logs), _FLOOR) for logs in by_alternative]


def _burst(tenants: Sequence[Sequence[Evidence]], logs: Sequence[float], at: int) -> float:
    """Return the most evidence for one alternative that one event may have given all tenants.

    ``at`` is the index of the alternative, and ``logs`` has each tenant's logarithm for it.
    """
    bursts = defaultdict[int, float](float)
    for subjects, total in zip(tenants, logs, strict=True):
        own = defaultdict[int, float](float)
        for evidence in subjects:
            peak, interval = evidence.peaks[at]
            # The reports of one event arrive in two adjacent intervals.
            own[interval] += peak
            own[interval + 1] += peak
        for interval, peak in own.items():
            # A tenant must not be able to subtract more than it has added.
            bursts[interval] += min(peak, max(total, 0))
    return max(bursts.values())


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

    def add(self, latency: Mapping[int, int], limit: float, old_calls: int, interval: int) -> None:
        """Add a histogram. ``limit`` is the fractional bucket that stands for the factor 1."""
        calls = sum(latency.values())
        total = 0.0
        for bucket, count in latency.items():
            excess = (bucket - limit) * _LOG_PER_BUCKET
            total += count * excess
            self.squares += count * excess**2

        self.calls += calls
        self.old_calls += old_calls
        self.total += total
        if total > calls * log(COLD_SLOWDOWN):
            latest_two = sorted(self.intervals)[-2:]
            self.intervals = {interval, *latest_two}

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
