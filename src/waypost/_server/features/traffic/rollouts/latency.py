"""Compare the latency of a new version with that of the old one, in the calls of one reporter.

Three things can make a good version look slow, and the comparison allows for each of them:

- Latency depends on the zones at both ends of a call, so it is compared for each *path*, which is
  the pair of those zones.
- A *cold* instance, which has served few calls, may be slower than a *warm* one. Its calls have
  their own test, in ``cold_start``.
- A call that the old version quickly fails or redirects may be slow on a version that *repairs*
  it by serving it properly.

Latencies are histogram buckets, in which a higher number is slower. A call is *timed* if it is in
the histogram, which failed calls are not.
"""

from collections.abc import Mapping
from math import ceil, log2
from typing import Final, NamedTuple

from waypost._protocol.reports.traffic import BUCKETS_PER_DOUBLING, Counts, bucket_of, upper_bound_s
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.rollouts.cold_start import ColdCalls
from waypost._server.features.traffic.rollouts.evidence import Evidence
from waypost._server.features.traffic.rollouts.rounds import Round, count_above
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
_SKEW_MAX: Final = 1.25
"""The highest ``Round.skew`` at which the two versions are assumed to serve similar calls."""
DEFAULT_MAX_SLOWDOWN: Final = 1.25
"""The default of a plan's ``max_slowdown``, which the limits in ``cold_start`` already include."""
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


class _PathCalls:
    """The calls on one path. They are *pending* until they have been compared."""

    __slots__ = ("all_old", "pending_cold", "pending_old", "pending_warm")

    def __init__(self) -> None:
        self.pending_warm = Counts()
        """The calls to warm instances of the new version."""
        self.pending_cold = Counts()
        """The calls to cold instances of the new version."""
        self.pending_old = Counts()
        self.all_old = Counts()
        """The old version's calls in all rounds so far."""


class _Baseline(NamedTuple):
    """The old version's calls with which the new version's calls on one path are compared."""

    recent: Counts
    """The calls of the current round."""
    usual: Counts
    """The calls of all rounds, whose percentiles define a slow call."""
    is_same_path: bool

    @property
    def distance_s(self) -> float:
        """The extra latency that is allowed because these calls were made on other paths."""
        return 0 if self.is_same_path else DISTANCE_S


class LatencyComparison:
    """Collects calls by path with ``add``, and turns them into evidence with ``compare``."""

    def __init__(self, plan: RolloutPlan, evidence: Mapping[Signal, Evidence]) -> None:
        """The results for warm instances go to ``evidence``, and the others to ``cold_calls``."""
        self._plan = plan
        self._evidence = evidence
        self._paths: dict[Path, _PathCalls] = {}
        self.cold_calls = ColdCalls()
        """The latency of the calls to cold instances. It is reset by a round without such calls."""
        self.same_path_count = 0
        """The new version's timed calls that were compared with old calls on the same path."""
        self.other_path_count = 0
        """The new version's timed calls that had to be compared with old calls on other paths."""
        self.warm_count = 0
        """The new version's timed calls to warm instances that were compared, on any path."""

    def add(self, sample: Sample) -> None:
        """Add the calls to one instance. Old calls on a path beyond ``_PATHS_MAX`` are dropped."""
        path = sample.path
        if path not in self._paths and len(self._paths) >= _PATHS_MAX:
            if not sample.is_new:
                return
            path = _OTHER_PATHS
        if path not in self._paths:
            self._paths[path] = _PathCalls()

        calls = self._paths[path]
        if not sample.is_new:
            calls.pending_old.add(sample.counts)
        elif sample.warmth == "warm":
            calls.pending_warm.add(sample.counts)
        else:
            calls.pending_cold.add(sample.counts)

    def compare(self, current: Round) -> None:
        """Compare the calls that were added since the previous round."""
        if not any(calls.pending_cold.requests for calls in self._paths.values()):
            self.cold_calls = ColdCalls()

        for calls in self._paths.values():
            baseline = _take_baseline(calls, current)
            # Without a baseline, the new version's calls stay pending until a later round.
            if _timed(baseline.recent):
                self._compare_path(calls.pending_warm, calls.pending_cold, baseline, current)
                calls.pending_warm = Counts()
                calls.pending_cold = Counts()

    def _compare_path(
        self, warm: Counts, cold: Counts, baseline: _Baseline, current: Round
    ) -> None:
        self.warm_count += _timed(warm)
        if baseline.is_same_path:
            self.same_path_count += _timed(warm) + _timed(cold)
        else:
            self.other_path_count += _timed(warm) + _timed(cold)

        if _timed(warm):
            self._compare_warm(warm, baseline, current)
        # The test for cold instances compares means, so both versions must serve similar calls.
        are_calls_similar = current.share_repaired() <= _REPAIRED_MAX and current.skew <= _SKEW_MAX
        if _timed(cold) and are_calls_similar:
            reference = self._cold_reference_bucket(baseline)
            self.cold_calls.add(cold.latency, reference, _timed(baseline.recent), current.interval)

    def _compare_warm(self, warm: Counts, baseline: _Baseline, current: Round) -> None:
        """Test each percentile by counting the slow calls of both versions.

        An old call is slow above the old version's percentile, and a new call above that percentile
        plus the tolerated slowdown. A version that is just as slow as is tolerated thus has the
        same share of slow calls as the old one, and any more are evidence against it.
        """
        old_count = _timed(baseline.recent)
        # With equal shares of slow calls, their ratio equals the ratio of all calls.
        odds = current.skew * _timed(warm) / old_count
        repaired_count = current.share_repaired() * old_count

        for percentile in _PERCENTILES:
            old_bucket = baseline.usual.quantile_bucket(1 - percentile.slow_share) or 0
            limit_bucket = self._limit_bucket(old_bucket, percentile, baseline.distance_s)
            slow_new = count_above(warm, limit_bucket)
            # Buckets are coarse, so fewer calls than the nominal share may be above ``old_bucket``.
            nominal_count = percentile.slow_share * old_count
            slow_old = max(count_above(baseline.recent, old_bucket), nominal_count)
            self._evidence[percentile.signal].add(slow_new, slow_old + repaired_count, odds)

    def _limit_bucket(self, old_bucket: int, percentile: _Percentile, distance_s: float) -> int:
        """Return the bucket that exceeds ``old_bucket`` by a factor and by a noticeable time."""
        factor = self._plan.max_slowdown * percentile.factor
        by_factor = old_bucket + ceil(BUCKETS_PER_DOUBLING * log2(factor))
        noticeable_s = upper_bound_s(old_bucket) + percentile.slower_s_min + distance_s
        return max(by_factor, bucket_of(round(noticeable_s * 1e9)))

    def _cold_reference_bucket(self, baseline: _Baseline) -> float:
        """Return the latency against which cold calls are measured, as a fractional bucket.

        That is the old version's mean latency, plus the allowances of the plan and of the path.
        """
        old = baseline.recent
        mean_bucket = sum(bucket * count for bucket, count in old.latency.items()) / _timed(old)

        # Buckets are logarithmic, so the allowances must be applied in seconds.
        mean_s = upper_bound_s(mean_bucket)
        plan_factor = max(1, self._plan.max_slowdown / DEFAULT_MAX_SLOWDOWN)
        reference_s = max(mean_s, SLOWER_S_MIN) * plan_factor + baseline.distance_s
        return mean_bucket + BUCKETS_PER_DOUBLING * log2(reference_s / mean_s)


def _take_baseline(calls: _PathCalls, current: Round) -> _Baseline:
    """Consume a path's pending old calls, and return the baseline for its new calls.

    If the old version has never had a timed call on the path, its calls on all paths are used.
    """
    recent = calls.pending_old
    calls.pending_old = Counts()
    calls.all_old.add(recent)
    if calls.all_old.latency:
        return _Baseline(recent, calls.all_old, is_same_path=True)
    return _Baseline(current.old, current.all_old, is_same_path=False)


def _timed(counts: Counts) -> int:
    return sum(counts.latency.values())
