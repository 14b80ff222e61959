"""Compare the new version with the old one in the reports of one identity, or of all providers.

Consumers have different workloads, so each has its own ``Comparison``. It compares the calls in
rounds. For each signal, a test counts the bad calls of a round, and passes three numbers to
``Evidence.add``:

1. The new version's bad calls.
2. The old version's bad calls, plus a tolerated share of all its calls. Without that allowance, a
   flawless old version would make every bad call of the new one look like a fault.
3. The tolerated ratio of the first two numbers. If the new version gets one call for every ten to
   the old one, and may be 1.25 times worse, the odds are 0.125.

Three things can make a good version look bad, and the tests allow for each of them:

- Latency depends on the zones at both ends of a call, so it is compared for each pair of zones
  (``Path``).
- A cold instance may be slower than a warm one. Its calls have their own test, ``ColdCalls``.
- A new version may serve calls that the old one fails, refuses or redirects, and answer these
  repaired calls slowly or with a client error. If the old version fails 30% of its calls at once
  and the new one fails none, then 30% of the new version's calls may well be slower.

Failed calls are not in the latency histogram, so the tests of latency do not count them.
"""

from collections.abc import Iterable, Mapping
from math import ceil, log2
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.reports.attempt_keys import OVERDUE_BUCKET
from waypost._base.protocol.reports.traffic import (
    BUCKETS_PER_DOUBLING,
    OVERDUE_S,
    Counts,
    bucket_of,
    upper_bound_s,
)
from waypost._base.protocol.routing.rollout_plan import DEFAULT_MAX_SLOWDOWN, RolloutPlan
from waypost._server.features.rollouts.evidence import (
    ERROR_FACTOR,
    SIGNALS,
    ColdCalls,
    Evidence,
    Failures,
    Signal,
)
from waypost._server.features.rollouts.samples import Path, Sample

# The factor that turns the measured share of repaired calls into an upper estimate.
_REPAIR_MARGIN: Final = 1.25

# The least allowance for client errors. A good version may validate requests more strictly.
CLIENT_ERROR_RATE_MIN: Final = 0.05
# The least allowance for `NO_ROUTE_STATUSES`. It is low, because a rare path can be vital.
NO_ROUTE_RATE_MIN: Final = 0.002
# The client errors with which servers respond to a path or a method that they lack.
NO_ROUTE_STATUSES: Final = ("404", "405", "410", "UNIMPLEMENTED")

# The highest usual latency at which an overdue call is a fault, and not merely a slow call.
_QUICK_BUCKET: Final = bucket_of(OVERDUE_S * 10**9 // 2)

# The smallest increase in latency that matters. A new connection alone can cost this much.
SLOWER_S_MIN: Final = 0.002
# The extra latency that is allowed on a path without old calls. It suffices to cross an ocean.
DISTANCE_S: Final = 0.15

# The number of paths that are compared separately, which covers four zones at both ends.
_PATHS_MAX: Final = 16

# Above this share, repaired calls distort the mean latency of cold instances.
_REPAIRED_MAX: Final = 0.1
# Up to this `_Round.skew`, the two versions are assumed to serve similar calls.
_SKEW_MAX: Final = 1.25
# The path of the new version's calls beyond `_PATHS_MAX`. It never has old calls.
_OTHER_PATHS: Final = "\0", "\0"


class _Round(NamedTuple):
    """The calls of one reporter that are compared together. The old version has at least one."""

    interval: int
    new: Counts
    old: Counts
    all_new: Counts  # The new version's calls in this round and all earlier ones.
    all_old: Counts  # The old version's calls in this round and all earlier ones.
    # The factor, at least 1, by which the ratio of new to old calls is lower than it should be.
    # Suppose that the new version's share rises to 50% late in a round, which then has 100 new and
    # 400 old calls. An outage after the rise fails equally many calls on both versions, so the
    # tests must tolerate a ratio of 1:1 and not of 1:4. The skew is 4.
    skew: float

    def share_repaired_from_errors(self) -> float:
        """Return the share of the calls that only the old version fails or redirects."""
        return self._old_excess(self.new.errors, self.old.errors) + self._repaired_redirects()

    def share_repaired(self) -> float:
        """Return the share of the calls that only the old version fails, refuses or redirects."""
        new_unserved = self.new.errors + self.new.client_errors
        old_unserved = self.old.errors + self.old.client_errors
        return self._old_excess(new_unserved, old_unserved) + self._repaired_redirects()

    def _repaired_redirects(self) -> float:
        if not _mostly_redirects(self.all_old):
            return 0.0
        return self._old_excess(self.new.redirects, self.old.redirects)

    def _old_excess(self, new_bad: int, old_bad: int) -> float:
        """Return an upper estimate of how much the old version's share of bad calls is higher."""
        old_share = old_bad / self.old.requests
        new_share = new_bad / max(self.new.requests, 1)
        return max(0.0, _REPAIR_MARGIN * (old_share - new_share))


def _mostly_redirects(counts: Counts) -> bool:
    """Return True if a version redirects most of its calls, which suggests that it is broken.

    Fewer redirects are normal, because a version may move a page, or redirect after a form.
    """
    return counts.redirects > counts.requests / 2


def _count_above(counts: Counts, bucket: int) -> int:
    return sum(count for other, count in counts.latency.items() if other > bucket)


class _OutcomeComparison:
    """Turns the outcomes of one reporter's calls into evidence."""

    def __init__(
        self, plan: RolloutPlan, evidence: Mapping[Signal, Evidence], old_is_worse: Evidence
    ) -> None:
        """Start a comparison of outcomes.

        ``evidence`` gets the results by kind of fault, and ``old_is_worse`` those in favor.
        """
        self._error_allowance = plan.max_error_increase / 100
        self._evidence = evidence
        self._old_is_worse = old_is_worse

    def compare(self, calls: _Round) -> None:
        """Run all tests on the calls of one round."""
        odds = ERROR_FACTOR * calls.skew * calls.new.requests / calls.old.requests
        self._test_errors(calls, odds)
        self._test_missing_routes(calls, odds)
        self._test_client_errors(calls, odds)
        self._test_redirects(calls, odds)
        self._test_errors_in_reverse(calls)
        self._test_hangs(calls)

    def _test_errors(self, calls: _Round, odds: float) -> None:
        allowance = self._error_allowance * calls.old.requests
        self._evidence["errors"].add(calls.new.errors, calls.old.errors + allowance, odds)

    def _test_missing_routes(self, calls: _Round, odds: float) -> None:
        old_bad = _count_no_route(calls.old) + self._refusal_allowance(calls, NO_ROUTE_RATE_MIN)
        self._evidence["no_route"].add(_count_no_route(calls.new), old_bad, odds)

    def _test_client_errors(self, calls: _Round, odds: float) -> None:
        old_bad = calls.old.client_errors + self._refusal_allowance(calls, CLIENT_ERROR_RATE_MIN)
        self._evidence["client_errors"].add(calls.new.client_errors, old_bad, odds)

    def _test_redirects(self, calls: _Round, odds: float) -> None:
        """Count redirects like client errors, but only if most new calls are redirected."""
        new_bad = calls.new.redirects if _mostly_redirects(calls.all_new) else 0
        old_bad = calls.old.redirects + self._refusal_allowance(calls, CLIENT_ERROR_RATE_MIN)
        self._evidence["redirects"].add(new_bad, old_bad, odds)

    def _refusal_allowance(self, calls: _Round, rate_min: float) -> float:
        """Return the allowance for a kind of client error, as a number of calls.

        It includes the calls that only the old version fails or redirects, because the right
        response to those may be a client error.
        """
        rate = max(self._error_allowance, rate_min) + calls.share_repaired_from_errors()
        return rate * calls.old.requests

    def _test_errors_in_reverse(self, calls: _Round) -> None:
        """Test whether the old version fails more often than the new one."""
        if calls.new.requests:
            odds = ERROR_FACTOR * calls.old.requests / calls.new.requests
            allowance = self._error_allowance * calls.new.requests
            self._old_is_worse.add(calls.old.errors, calls.new.errors + allowance, odds)

    def _test_hangs(self, calls: _Round) -> None:
        """Compare the overdue calls, unless the old version's calls usually take almost as long."""
        usual_p90 = calls.all_old.quantile_bucket(0.9) or 0
        if usual_p90 > _QUICK_BUCKET:
            return

        old_attempts = _count_ended_or_overdue(calls.old)
        if old_attempts:
            allowance = (self._error_allowance + calls.share_repaired()) * old_attempts
            odds = ERROR_FACTOR * calls.skew * _count_ended_or_overdue(calls.new) / old_attempts
            self._evidence["overdue"].add(calls.new.overdue, calls.old.overdue + allowance, odds)


def _count_no_route(counts: Counts) -> int:
    return sum(counts.statuses.get(status, 0) for status in NO_ROUTE_STATUSES)


def _count_ended_or_overdue(counts: Counts) -> int:
    """Return the number of attempts that have ended in time, or have become overdue.

    A long attempt is reported twice: in ``overdue`` when it becomes overdue, and in ``requests``
    when it ends. The second report is left out here.
    """
    return counts.requests - _count_above(counts, OVERDUE_BUCKET) + counts.overdue


class _Percentile(NamedTuple):
    signal: Signal
    slow_share: float  # The share of the calls above the percentile, such as 0.1 for the p90.
    factor: float  # The slowdown that is allowed in addition to the plan's.
    slower_s_min: float


_PERCENTILES: Final = (
    _Percentile("latency", slow_share=0.1, factor=1, slower_s_min=SLOWER_S_MIN),
    # The p99 varies more, and a garbage collection alone can add tens of milliseconds.
    _Percentile("tail", slow_share=0.01, factor=2, slower_s_min=0.05),
    # A few slow calls to the old version raise its p99, and would hide many to the new one.
    _Percentile("wide_tail", slow_share=0.03, factor=2, slower_s_min=0.05),
)


class _PathCalls(msgspec.Struct, eq=False):
    """The calls on one path. They are pending until they have been compared."""

    # The calls to warm instances of the new version.
    pending_warm: Counts = msgspec.field(default_factory=Counts)

    # The calls to cold instances of the new version.
    pending_cold: Counts = msgspec.field(default_factory=Counts)

    pending_old: Counts = msgspec.field(default_factory=Counts)

    # The old version's calls in all rounds so far.
    all_old: Counts = msgspec.field(default_factory=Counts)


class _Baseline(NamedTuple):
    """The old version's calls with which the new version's calls on one path are compared."""

    recent: Counts  # The calls of the current round.
    usual: Counts  # The calls of all rounds, whose percentiles define a slow call.
    is_same_path: bool

    @property
    def distance_s(self) -> float:
        """The extra latency that is allowed because these calls were made on other paths."""
        return 0 if self.is_same_path else DISTANCE_S


class _LatencyComparison:
    """Collects calls by path with ``add``, and turns them into evidence with ``compare``."""

    def __init__(self, plan: RolloutPlan, evidence: Mapping[Signal, Evidence]) -> None:
        """Start a comparison of latencies.

        The results for warm instances go to ``evidence``, and the others to ``cold_calls``.
        """
        self._plan = plan
        self._evidence = evidence
        self._paths: dict[Path, _PathCalls] = {}

        # The latency of the calls to cold instances. It is reset by a round without such calls.
        self.cold_calls = ColdCalls()

        # The new version's latencies that were compared with old calls on the same path.
        self.same_path_count = 0

        # The new version's latencies that had to be compared with old calls on other paths.
        self.other_path_count = 0

        # The new version's latencies of warm instances that were compared, on any path.
        self.warm_count = 0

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

    def compare(self, current: _Round) -> None:
        """Compare the calls that were added since the previous round."""
        if not any(calls.pending_cold.requests for calls in self._paths.values()):
            self.cold_calls = ColdCalls()

        for calls in self._paths.values():
            baseline = _take_baseline(calls, current)
            # Without a baseline, the new version's calls stay pending until a later round.
            if _latency_count(baseline.recent):
                self._compare_path(calls.pending_warm, calls.pending_cold, baseline, current)
                calls.pending_warm = Counts()
                calls.pending_cold = Counts()

    def _compare_path(
        self, warm: Counts, cold: Counts, baseline: _Baseline, current: _Round
    ) -> None:
        self.warm_count += _latency_count(warm)
        if baseline.is_same_path:
            self.same_path_count += _latency_count(warm) + _latency_count(cold)
        else:
            self.other_path_count += _latency_count(warm) + _latency_count(cold)

        if _latency_count(warm):
            self._compare_warm(warm, baseline, current)
        # The test for cold instances compares means, so both versions must serve similar calls.
        are_calls_similar = current.share_repaired() <= _REPAIRED_MAX and current.skew <= _SKEW_MAX
        if _latency_count(cold) and are_calls_similar:
            reference = self._cold_reference_bucket(baseline)
            self.cold_calls.add(
                cold.latency, reference, _latency_count(baseline.recent), current.interval
            )

    def _compare_warm(self, warm: Counts, baseline: _Baseline, current: _Round) -> None:
        """Test each percentile by counting the slow calls of both versions.

        An old call is slow above the old version's percentile, and a new call above that percentile
        plus the tolerated slowdown. A version that is just as slow as is tolerated thus has the
        same share of slow calls as the old one, and any more are evidence against it.
        """
        old_count = _latency_count(baseline.recent)
        # With equal shares of slow calls, their ratio equals the ratio of all calls.
        odds = current.skew * _latency_count(warm) / old_count
        repaired_count = current.share_repaired() * old_count

        for percentile in _PERCENTILES:
            old_bucket = baseline.usual.quantile_bucket(1 - percentile.slow_share) or 0
            limit_bucket = self._limit_bucket(old_bucket, percentile, baseline.distance_s)
            slow_new = _count_above(warm, limit_bucket)
            # Buckets are coarse, so fewer calls than the nominal share may be above ``old_bucket``.
            nominal_count = percentile.slow_share * old_count
            slow_old = max(_count_above(baseline.recent, old_bucket), nominal_count)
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
        mean_bucket = sum(bucket * count for bucket, count in old.latency.items()) / _latency_count(
            old
        )

        # Buckets are logarithmic, so the allowances must be applied in seconds.
        mean_s = upper_bound_s(mean_bucket)
        # The limits for cold calls already include the default.
        plan_factor = max(1, self._plan.max_slowdown / DEFAULT_MAX_SLOWDOWN)
        reference_s = max(mean_s, SLOWER_S_MIN) * plan_factor + baseline.distance_s
        return mean_bucket + BUCKETS_PER_DOUBLING * log2(reference_s / mean_s)


def _take_baseline(calls: _PathCalls, current: _Round) -> _Baseline:
    """Consume a path's pending old calls, and return the baseline for its new calls.

    If the old version has never reported a latency on the path, its calls on all paths are used.
    """
    recent = calls.pending_old
    calls.pending_old = Counts()
    calls.all_old.add(recent)
    if calls.all_old.latency:
        return _Baseline(recent, calls.all_old, is_same_path=True)
    return _Baseline(current.old, current.all_old, is_same_path=False)


def _latency_count(counts: Counts) -> int:
    return sum(counts.latency.values())


class Comparison:
    """The evidence against a new version from one reporter.

    ``add`` collects pending calls. Once both versions have some, ``compare`` tests them.
    """

    def __init__(self, plan: RolloutPlan, intervals_min: int) -> None:
        """Start without evidence.

        ``intervals_min`` is the number of report intervals that the proof of a fault needs.
        """
        self.intervals_min = intervals_min

        # The evidence by signal. The signal "cold", for instances that are slow just after their
        # start, has another kind of test. Its figures are in `latency.cold_calls`.
        self.evidence: dict[Signal, Evidence] = {
            signal: Evidence(intervals_min) for signal in SIGNALS if signal != "cold"
        }

        # The evidence that the old version fails more often than the new one.
        self.old_is_worse = Evidence(intervals_min)
        self._outcomes = _OutcomeComparison(plan, self.evidence, self.old_is_worse)
        self.latency = _LatencyComparison(plan, self.evidence)
        self.failures = Failures()

        self._pending_new = Counts()
        self._pending_old = Counts()
        self._compared_new = Counts()
        self._compared_old = Counts()
        self.compared_in = 0  # The latest report interval in which calls were compared.
        self.good = 0  # The number of successful calls to the new version that were compared.

    def add(self, samples: Iterable[Sample]) -> None:
        """Add the calls of one report."""
        for sample in samples:
            pending = self._pending_new if sample.is_new else self._pending_old
            pending.add(sample.counts)
            self.failures.add(sample.counts, is_new=sample.is_new)
            if sample.is_new and sample.warmth == "ignored":
                # During the plan's warm-up, errors count, but slow and overdue calls do not.
                self._pending_new.overdue -= sample.counts.overdue
            else:
                self.latency.add(sample)

    def begin_step(self) -> None:
        """Let the calls of the rollout's next step weigh more than those of the earlier ones."""
        for evidence in self.evidence.values():
            evidence.begin_step()

    def compare(self, interval: int, expected_odds: float | None) -> bool:
        """Turn the pending calls into evidence. Return False unless both versions have some.

        Args:
            interval: The number of the current report interval.
            expected_odds: The ratio of new to old calls that the new version's share implies, such
                as 1/3 for 25%. If the pending calls have a lower ratio, the tests use this one
                (see ``_Round.skew``). With None, they always use the ratio of the pending calls.
        """
        has_new_calls = self._pending_new.requests or self._pending_new.overdue
        if not has_new_calls or not self._pending_old.requests:
            return False

        if interval != self.compared_in:
            for evidence in (*self.evidence.values(), self.old_is_worse):
                evidence.begin_interval(interval)
        self.compared_in = interval

        calls = self._take_round(interval, expected_odds)
        self.good += calls.new.requests - calls.new.errors
        self.failures.record_outage(calls.new, calls.old)
        self._outcomes.compare(calls)
        self.latency.compare(calls)
        return True

    def _take_round(self, interval: int, expected_odds: float | None) -> _Round:
        """Move the pending calls to the compared ones, and return them."""
        new = self._pending_new
        old = self._pending_old
        self._pending_new = Counts()
        self._pending_old = Counts()
        self._compared_new.add(new)
        self._compared_old.add(old)

        skew = 1.0
        if expected_odds is not None:
            expected_new_calls = expected_odds * old.requests
            skew = max(1, expected_new_calls / max(new.requests, 1))
        return _Round(
            interval, new, old, all_new=self._compared_new, all_old=self._compared_old, skew=skew
        )
