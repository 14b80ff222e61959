"""Test whether the cold instances of a new version are slower than a cold start explains.

An instance is *cold* until it has served enough calls to fill its caches and compile its code. A
slow version must be told apart from a cold one within about 50 calls. Counting the slow calls would
waste too much of such a small sample, so this test uses the latency of every call.

A call's *slowdown* is its latency divided by a reference, which is based on the old version's mean
latency. The test judges the geometric mean of the slowdowns, so it calculates with logarithms.
"""

from collections.abc import Mapping, Sequence
from math import exp, inf, log, sqrt
from typing import Final

from waypost._protocol.reports.traffic import BUCKETS_PER_DOUBLING
from waypost._server.features.traffic.rollouts.evidence import DOUBT

_NORMAL_SLOWDOWN: Final = 3.0
"""The slowdown that a cold start explains."""
_DOUBTFUL_SLOWDOWN: Final = 3.5
"""The slowdown that suggests a fault. The margin allows for machines that differ in speed."""
_FAULTY_SLOWDOWN: Final = 4.1
"""The lowest slowdown that can prove a fault."""
_STANDARD_ERRORS_MIN: Final = 4.25
"""The distance from ``_NORMAL_SLOWDOWN`` that a proof needs. It allows for repeated testing."""
_COLD_CALLS_MIN: Final = 10
"""The number of calls from which their variance is a usable estimate."""
_LOG_PER_BUCKET: Final = log(2) / BUCKETS_PER_DOUBLING
"""The logarithm of the ratio between the latencies of two adjacent histogram buckets."""
_SLOW_INTERVALS_KEPT: Final = 3
"""The most slow report intervals that any proof needs."""


class ColdCalls:
    """The slowdowns of one reporter's calls to cold instances."""

    __slots__ = ("calls", "log_squares", "log_sum", "old_calls", "slow_intervals")

    def __init__(self) -> None:
        self.calls = 0
        self.old_calls = 0
        """The number of calls to the old version from which the reference was computed."""
        self.log_sum = 0.0
        """The sum of the logarithms of the slowdowns."""
        self.log_squares = 0.0
        """The sum of the squares of those logarithms, for the variance."""
        self.slow_intervals = set[int]()
        """The latest report intervals in which the calls were slower than a cold start explains."""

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

    These results can be compared with the thresholds in ``evidence``. A proof needs slow calls in
    at least ``intervals_min`` report intervals, so that one pause of an instance is not enough.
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
