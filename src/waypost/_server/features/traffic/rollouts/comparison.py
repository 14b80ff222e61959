"""Compare the new version with the old one in the reports of one identity, or of all providers.

Consumers have different workloads, so each has its own comparison. Three things can make a good
version look slow, and the comparison allows for each of them:

- Latency depends on the zones at both ends of a call, so it is compared for each *path*.
- A *cold* instance, which has served few calls, has a wider limit.
- A call that the old version quickly fails or redirects may be slow on a version that repairs it.

A *signal* is one kind of fault, with its own ``Evidence``. Each test passes three numbers to
``Evidence.add``: the new version's bad calls, the old version's bad calls plus an allowance, and
the *odds*. The odds are the ratio of new to old calls, times any factor by which the new version
may be worse. ``repaired`` is always the share of the calls that only the old version fails, refuses
or redirects. Latencies are histogram buckets, in which a higher number is slower.
"""

from collections.abc import Iterable, Sequence
from math import ceil, log2
from typing import Final, Literal, NamedTuple, get_args

from waypost._protocol.reports.traffic import (
    BUCKETS_PER_DOUBLING,
    OVERDUE_S,
    Counts,
    bucket_of,
    upper_bound_s,
)
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.rollouts.evidence import (
    Evidence,
    Slowdown,
    cold_strength_of,
    strength_of,
)
from waypost._server.features.traffic.rollouts.failures import Failures

ERROR_FACTOR: Final = 1.25
"""The factor by which the new version's rate of any kind of error may exceed the old version's."""
CLIENT_ERROR_RATE_MIN: Final = 0.05
"""The rate of client errors that is added to the old version's, for stricter validation."""
NO_ROUTE_RATE_MIN: Final = 0.002
"""The rate that is added for the client errors of a lost route. A rare route can be important."""
NO_ROUTE_STATUSES: Final = ("404", "405", "410", "UNIMPLEMENTED")
"""The client errors with which servers respond to a path or a method that they lack."""
_OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 10**9)
_QUICK_BUCKET: Final = bucket_of(OVERDUE_S * 10**9 // 2)
"""The highest usual latency at which an overdue call is a fault, and not merely a slow call."""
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
SIGNALS: Final[tuple[Signal, ...]] = get_args(Signal)
Path = tuple[str, str]
"""The zones of a consumer and of the instance that it calls."""
Warmth = Literal["ignored", "cold", "warm"]
"""Whether an instance is in the plan's warm-up, has served few calls, or has served many."""


class _Percentile(NamedTuple):
    signal: Signal
    slow_share: float
    """The share of the calls above the percentile, such as 0.1 for the p90."""
    factor: float
    """The slowdown that is allowed in addition to the plan's."""
    slower_s_min: float
    """The smallest increase of the percentile that matters."""


_PERCENTILES: Final = (
    _Percentile("latency", 0.1, 1, SLOWER_S_MIN),
    # The p99 varies more, and a garbage collection alone can add tens of milliseconds.
    _Percentile("tail", 0.01, 2, 0.05),
    # A few slow calls to the old version raise its p99, and would hide many to the new one.
    _Percentile("wide_tail", 0.03, 2, 0.05),
)


class Sample(NamedTuple):
    """The calls to one instance in one report."""

    is_new: bool
    path: Path
    warmth: Warmth
    counts: Counts


class _Timings:
    """The calls on one path that have not been compared yet."""

    __slots__ = ("cold", "old", "usual", "warm")

    def __init__(self) -> None:
        self.warm = Counts()
        self.cold = Counts()
        self.old = Counts()
        self.usual = Counts()
        """All earlier calls to the old version, which define a slow call."""


class Comparison:
    """The evidence against a new version from one reporter.

    ``add`` collects pending calls in ``_new``, ``_old`` and ``_paths``. Once both versions have
    some, ``compare`` turns them into evidence, and moves them to ``_compared_new`` and ``_usual``.
    """

    def __init__(self, plan: RolloutPlan, intervals_min: int) -> None:
        """``intervals_min`` is the number of report intervals that a proof needs at least."""
        self._plan = plan
        self.intervals_min = intervals_min
        self.evidence: dict[Signal, Evidence] = {
            signal: Evidence(intervals_min) for signal in SIGNALS if signal != "cold"
        }
        self.repair = Evidence(intervals_min)
        """The evidence that the old version fails more often than the new one."""
        self.slowdown = Slowdown()
        """The latency of the calls to cold instances, since there were last none."""

        self._new = Counts()
        self._old = Counts()
        self._usual = Counts()
        self._compared_new = Counts()
        """All earlier calls to the new version, as ``_usual`` has those to the old one."""
        self._paths: dict[Path, _Timings] = {}
        self._skew = 1.0
        """The factor by which the pending calls may understate the new version's current share."""

        self.compared_in = 0
        """The latest report interval in which calls were compared."""
        self.failures = Failures()
        self.good = 0
        """The successful calls to the new version that were compared."""
        self.near = 0
        """The new version's timed calls on the paths that also have old calls."""
        self.distant = 0
        """The new version's timed calls on the other paths."""
        self.warm = 0
        """The new version's timed calls to warm instances."""

    def add(self, samples: Iterable[Sample]) -> None:
        """Add the calls of one report."""
        for is_new, path, warmth, counts in samples:
            totals = self._new if is_new else self._old
            totals.add(counts)
            self.failures.add(counts, is_new=is_new)
            if is_new and warmth == "ignored":
                # During the warm-up, errors count, but slow and overdue calls do not.
                self._new.overdue -= counts.overdue
            elif timings := self._timings(path, is_new):
                if not is_new:
                    timings.old.add(counts)
                elif warmth == "warm":
                    timings.warm.add(counts)
                else:
                    timings.cold.add(counts)

    def _timings(self, path: Path, is_new: bool) -> _Timings | None:
        """Find or create a path's entry. Return None for old calls on a path beyond the limit."""
        if path not in self._paths and len(self._paths) >= _PATHS_MAX:
            if not is_new:
                return None
            path = _OTHER_PATHS
        if path not in self._paths:
            self._paths[path] = _Timings()
        return self._paths[path]

    def begin_step(self) -> None:
        """Let the calls of the next step weigh more than those of the earlier ones."""
        for evidence in self.evidence.values():
            evidence.begin_step()

    def compare(self, interval: int, odds_min: float = 0) -> bool:
        """Turn the pending calls into evidence. Return False unless both versions have some.

        ``odds_min`` is the ratio of new to old calls that the canary's share stands for. Pass it
        if the pending calls may include old ones that were not divided in that ratio.
        """
        new = self._new
        old = self._old
        has_new_calls = new.requests or new.overdue
        if not has_new_calls or not old.requests:
            return False

        if interval != self.compared_in:
            for evidence in (*self.evidence.values(), self.repair):
                evidence.begin_interval(interval)
        self.compared_in = interval

        self._new = Counts()
        self._old = Counts()
        self._usual.add(old)
        self._compared_new.add(new)
        self._skew = max(1, odds_min * old.requests / max(new.requests, 1))

        self.good += new.requests - new.errors
        self.failures.compare(new, old)
        self._compare_errors(new, old)
        self._look_for_repair(new, old)

        repaired = _repaired(_refused(new), new.requests, _refused(old), old.requests)
        repaired += self._repaired_redirects(new, old)
        self._compare_hangs(new, old, repaired)

        if not any(timings.cold.requests for timings in self._paths.values()):
            self.slowdown = Slowdown()
        for timings in self._paths.values():
            self._compare_latency(timings, old, repaired)
        return True

    def _compare_errors(self, new: Counts, old: Counts) -> None:
        odds = ERROR_FACTOR * self._skew * new.requests / old.requests
        margin = self._error_margin
        self.evidence["errors"].add(new.errors, old.errors + margin * old.requests, odds)

        # A repair can turn an error into the client error that was always due.
        repaired = _repaired(new.errors, new.requests, old.errors, old.requests)
        repaired += self._repaired_redirects(new, old)
        allowed = (max(margin, NO_ROUTE_RATE_MIN) + repaired) * old.requests
        self.evidence["no_route"].add(_no_route(new), _no_route(old) + allowed, odds)
        allowed = (max(margin, CLIENT_ERROR_RATE_MIN) + repaired) * old.requests
        self.evidence["client_errors"].add(new.client_errors, old.client_errors + allowed, odds)

        # A good release may move a page, or redirect after a form. A broken one does little else.
        redirects = new.redirects if _mostly_redirects(self._compared_new) else 0
        self.evidence["redirects"].add(redirects, old.redirects + allowed, odds)

    def _repaired_redirects(self, new: Counts, old: Counts) -> float:
        """Return the share of the calls that only a broken old version redirects."""
        if not _mostly_redirects(self._usual):
            return 0.0
        return _repaired(new.redirects, new.requests, old.redirects, old.requests)

    def _look_for_repair(self, new: Counts, old: Counts) -> None:
        """Apply the test for errors with the roles of the versions reversed."""
        if new.requests:
            odds = ERROR_FACTOR * old.requests / new.requests
            self.repair.add(old.errors, new.errors + self._error_margin * new.requests, odds)

    @property
    def _error_margin(self) -> float:
        return self._plan.max_error_increase / 100

    def _compare_hangs(self, new: Counts, old: Counts, repaired: float) -> None:
        """Compare the overdue calls, unless the old version's calls usually take almost as long."""
        usual_p90 = self._usual.quantile_bucket(0.9) or 0
        if usual_p90 <= _QUICK_BUCKET and (old_begun := _begun(old)):
            self.evidence["overdue"].add(
                new.overdue,
                old.overdue + (self._error_margin + repaired) * old_begun,
                ERROR_FACTOR * self._skew * _begun(new) / old_begun,
            )

    def _compare_latency(self, timings: _Timings, all_old: Counts, repaired: float) -> None:
        """Compare the pending calls on one path.

        If the old version has no timed calls on that path, its calls on all paths are used instead,
        and the new version is allowed ``DISTANCE_S`` more.
        """
        timings.usual.add(timings.old)
        is_near = bool(timings.usual.latency)
        old = timings.old if is_near else all_old
        usual = timings.usual if is_near else self._usual
        distance_s = 0 if is_near else DISTANCE_S
        timings.old = Counts()
        if not _timed(old):
            return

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
            self._compare_warm(warm, old, usual, distance_s, repaired)
        # A mean cannot be corrected for the calls that have skipped the canary.
        if _timed(cold) and repaired <= _REPAIRED_MAX and self._skew <= ERROR_FACTOR:
            self._compare_cold(cold, old, distance_s)

    def _compare_warm(
        self, warm: Counts, old: Counts, usual: Counts, distance_s: float, repaired: float
    ) -> None:
        """Count the calls to warm instances that exceed the limit of each percentile."""
        old_count = _timed(old)
        odds = self._skew * _timed(warm) / old_count
        for signal, slow_share, factor, slower_s_min in _PERCENTILES:
            bucket = usual.quantile_bucket(1 - slow_share) or 0
            # A slow call exceeds the old percentile both by a factor and by a noticeable time.
            allowed_buckets = ceil(BUCKETS_PER_DOUBLING * log2(self._plan.max_slowdown * factor))
            noticeable_s = upper_bound_s(bucket) + slower_s_min + distance_s
            limit = max(bucket + allowed_buckets, bucket_of(round(noticeable_s * 1e9)))

            slow_new = _count_above(warm, limit)
            slow_old = max(_count_above(old, bucket), slow_share * old_count)
            self.evidence[signal].add(slow_new, slow_old + repaired * old_count, odds)

    def _compare_cold(self, cold: Counts, old: Counts, distance_s: float) -> None:
        """Measure the calls to cold instances against the old version's mean latency."""
        old_count = _timed(old)
        mean_bucket = sum(bucket * count for bucket, count in old.latency.items()) / old_count
        mean_s = upper_bound_s(mean_bucket)

        # The limits for cold instances already include the default slowdown.
        slowdown = max(1, self._plan.max_slowdown / ERROR_FACTOR)
        limit_s = max(mean_s, SLOWER_S_MIN) * slowdown + distance_s
        limit_bucket = mean_bucket + BUCKETS_PER_DOUBLING * log2(limit_s / mean_s)
        self.slowdown.add(cold.latency, limit_bucket, old_count, self.compared_in)

    def suspects(self, signal: Signal) -> bool:
        """Return True if a signal has any evidence of a fault."""
        if signal == "cold":
            return self.slowdown.factor > 1
        return max(self.evidence[signal].logs) > 0


def suspected_signals(comparisons: Sequence[Comparison]) -> list[Signal]:
    """Return the signals with any evidence of a fault. Testing the others would waste time."""
    return [
        signal
        for signal in SIGNALS
        if any(comparison.suspects(signal) for comparison in comparisons)
    ]


def strength(signal: Signal, tenants: Sequence[Sequence[Comparison]]) -> float:
    """Return the strength of some tenants' joint evidence. Each has one comparison per identity."""
    if signal != "cold":
        evidence = [[subject.evidence[signal] for subject in subjects] for subjects in tenants]
        return strength_of(evidence)
    comparisons = [comparison for subjects in tenants for comparison in subjects]
    intervals_min = max((comparison.intervals_min for comparison in comparisons), default=0)
    return cold_strength_of([comparison.slowdown for comparison in comparisons], intervals_min)


def _repaired(new_bad: int, new_calls: int, old_bad: int, old_calls: int) -> float:
    """Return an upper estimate of the share of the calls that only the old version refuses."""
    return max(0.0, ERROR_FACTOR * (old_bad / old_calls - new_bad / max(new_calls, 1)))


def _refused(counts: Counts) -> int:
    return counts.errors + counts.client_errors


def _mostly_redirects(counts: Counts) -> bool:
    return counts.redirects > counts.requests / 2


def _no_route(counts: Counts) -> int:
    return sum(counts.statuses.get(status, 0) for status in NO_ROUTE_STATUSES)


def _timed(counts: Counts) -> int:
    return sum(counts.latency.values())


def _count_above(counts: Counts, bucket: int) -> int:
    return sum(count for other, count in counts.latency.items() if other > bucket)


def _begun(counts: Counts) -> int:
    """Return the number of attempts that began recently, which excludes long ones that ended."""
    return counts.requests - _count_above(counts, _OVERDUE_BUCKET) + counts.overdue
