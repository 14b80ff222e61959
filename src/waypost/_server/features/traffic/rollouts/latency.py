"""Compare the latency of a new version with that of the old one, in the calls of one reporter.

Three things can make a good version look slow, and the comparison allows for each of them:

- Latency depends on the zones at both ends of a call, so it is compared for each *path*, which is
  the pair of those zones.
- A *cold* instance, which has served few calls, has a wider limit than a *warm* one.
- A call that the old version quickly fails or redirects may be slow on a version that repairs it.

Latencies are histogram buckets, in which a higher number is slower. A call is *timed* if it is in
the histogram, which failed calls are not.
"""

from collections.abc import Mapping
from math import ceil, log2
from typing import Final, NamedTuple

from waypost._protocol.reports.traffic import BUCKETS_PER_DOUBLING, Counts, bucket_of, upper_bound_s
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.rollouts.evidence import ERROR_FACTOR, Evidence, Slowdown
from waypost._server.features.traffic.rollouts.samples import Path, Sample
from waypost._server.features.traffic.rollouts.signals import Signal

SLOWER_S_MIN: Final = 0.002
"""The smallest increase in latency that matters. A new connection alone can cost this much."""
DISTANCE_S: Final = 0.15
"""The extra latency that is allowed on a path without old calls. It suffices to cross an ocean."""
_PATHS_MAX: Final = 16
"""The number of paths that are compared separately, which covers four zones at both ends."""
_REPAIRED_MAX: Final = 0.1
"""The share of repaired calls above which they distort the mean latency of cold instances."""
_OTHER_PATHS: Final = "\0", "\0"
"""The path of the new version's calls beyond ``_PATHS_MAX``. It never has old calls."""


class _Percentile(NamedTuple):
    signal: Signal
    slow_share: float
    """The share of the calls above the percentile, such as 0.1 for the p90."""
    factor: float
    """The slowdown that is allowed in addition to the plan's."""
    slower_s_min: float
    """The smallest increase of the percentile that matters."""


_PERCENTILES: Final = (
    _Percentile("latency", slow_share=0.1, factor=1, slower_s_min=SLOWER_S_MIN),
    # The p99 varies more, and a garbage collection alone can add tens of milliseconds.
    _Percentile("tail", slow_share=0.01, factor=2, slower_s_min=0.05),
    # A few slow calls to the old version raise its p99, and would hide many to the new one.
    _Percentile("wide_tail", slow_share=0.03, factor=2, slower_s_min=0.05),
)


class _Timings:
    """The calls on one path that have not been compared yet."""

    __slots__ = ("cold", "old", "usual", "warm")

    def __init__(self) -> None:
        self.warm = Counts()
        """The calls to warm instances of the new version."""
        self.cold = Counts()
        """The calls to cold instances of the new version."""
        self.old = Counts()
        """The calls to the old version."""
        self.usual = Counts()
        """All earlier calls to the old version, which define a slow call."""


class Round(NamedTuple):
    """The facts about one round of comparisons that apply to all paths."""

    interval: int
    """The number of the current report interval."""
    old: Counts
    """The old version's calls in this round."""
    usual: Counts
    """All calls to the old version so far."""
    repaired: float
    """The share of the calls that only the old version fails, refuses or redirects."""
    skew: float
    """The factor by which this round's calls may understate the new version's current share."""


class _Baseline(NamedTuple):
    """The old version's calls with which the new version's calls on one path are compared."""

    old: Counts
    usual: Counts
    distance_s: float
    """The extra latency that is allowed because these calls were made on other paths."""


class LatencyComparison:
    """Collects calls by path with ``add``, and turns them into evidence with ``compare``."""

    def __init__(self, plan: RolloutPlan, evidence: Mapping[Signal, Evidence]) -> None:
        """The results for warm instances go to ``evidence``, and the others to ``slowdown``."""
        self._plan = plan
        self._evidence = evidence
        self._paths: dict[Path, _Timings] = {}
        self.slowdown = Slowdown()
        """The latency of the calls to cold instances. It is reset by a round without such calls."""
        self.near = 0
        """The new version's timed calls on the paths that also have old calls."""
        self.distant = 0
        """The new version's timed calls on the other paths."""
        self.warm = 0
        """The new version's timed calls to warm instances."""

    def add(self, sample: Sample) -> None:
        """Add the calls to one instance. Old calls on a path beyond ``_PATHS_MAX`` are dropped."""
        path = sample.path
        if path not in self._paths and len(self._paths) >= _PATHS_MAX:
            if not sample.is_new:
                return
            path = _OTHER_PATHS
        if path not in self._paths:
            self._paths[path] = _Timings()

        timings = self._paths[path]
        if not sample.is_new:
            timings.old.add(sample.counts)
        elif sample.warmth == "warm":
            timings.warm.add(sample.counts)
        else:
            timings.cold.add(sample.counts)

    def compare(self, current: Round) -> None:
        """Compare the calls that were added since the previous round."""
        if not any(timings.cold.requests for timings in self._paths.values()):
            self.slowdown = Slowdown()
        for timings in self._paths.values():
            self._compare_path(timings, current)

    def _compare_path(self, timings: _Timings, current: Round) -> None:
        """Compare the pending calls on one path.

        If the old version has no timed calls on that path, its calls on all paths are used instead,
        and the new version is allowed ``DISTANCE_S`` more.
        """
        timings.usual.add(timings.old)
        is_near = bool(timings.usual.latency)
        if is_near:
            baseline = _Baseline(timings.old, timings.usual, distance_s=0)
        else:
            baseline = _Baseline(current.old, current.usual, distance_s=DISTANCE_S)
        timings.old = Counts()
        if not _timed(baseline.old):
            return  # The new version's calls wait for a later round.

        warm = timings.warm
        cold = timings.cold
        timings.warm = Counts()
        timings.cold = Counts()

        self.warm += _timed(warm)
        if is_near:
            self.near += _timed(warm) + _timed(cold)
        else:
            self.distant += _timed(warm) + _timed(cold)

        if _timed(warm):
            self._compare_warm(warm, baseline, current)
        # The test for cold instances compares means, so both versions must serve similar calls.
        are_calls_similar = current.repaired <= _REPAIRED_MAX and current.skew <= ERROR_FACTOR
        if _timed(cold) and are_calls_similar:
            self._compare_cold(cold, baseline, current.interval)

    def _compare_warm(self, warm: Counts, baseline: _Baseline, current: Round) -> None:
        """Count the calls to warm instances that exceed the limit of each percentile."""
        old, usual, distance_s = baseline
        old_count = _timed(old)
        odds = current.skew * _timed(warm) / old_count
        for signal, slow_share, factor, slower_s_min in _PERCENTILES:
            bucket = usual.quantile_bucket(1 - slow_share) or 0
            # A slow call exceeds the old percentile both by a factor and by a noticeable time.
            allowed_buckets = ceil(BUCKETS_PER_DOUBLING * log2(self._plan.max_slowdown * factor))
            noticeable_s = upper_bound_s(bucket) + slower_s_min + distance_s
            limit = max(bucket + allowed_buckets, bucket_of(round(noticeable_s * 1e9)))

            slow_new = count_above(warm, limit)
            slow_old = max(count_above(old, bucket), slow_share * old_count)
            self._evidence[signal].add(slow_new, slow_old + current.repaired * old_count, odds)

    def _compare_cold(self, cold: Counts, baseline: _Baseline, interval: int) -> None:
        """Measure the calls to cold instances against the old version's mean latency."""
        old = baseline.old
        old_count = _timed(old)
        mean_bucket = sum(bucket * count for bucket, count in old.latency.items()) / old_count
        mean_s = upper_bound_s(mean_bucket)

        # The limits for cold instances already include the default slowdown.
        slowdown = max(1, self._plan.max_slowdown / ERROR_FACTOR)
        limit_s = max(mean_s, SLOWER_S_MIN) * slowdown + baseline.distance_s
        limit_bucket = mean_bucket + BUCKETS_PER_DOUBLING * log2(limit_s / mean_s)
        self.slowdown.add(cold.latency, limit_bucket, old_count, interval)


def _timed(counts: Counts) -> int:
    return sum(counts.latency.values())


def count_above(counts: Counts, bucket: int) -> int:
    """Return the number of calls that were slower than a latency bucket."""
    return sum(count for other, count in counts.latency.items() if other > bucket)
