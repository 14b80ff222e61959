"""Compare the new version with the old one in the reports of one identity, or of all providers.

Consumers have different workloads, so each has its own comparison. It keeps separate ``Evidence``
for each *signal*, which is one kind of fault, such as errors or hangs. This module tests the
outcomes of calls, and ``latency`` tests their durations.

Each test passes three numbers to ``Evidence.add``:

1. The new version's bad calls.
2. The old version's bad calls, plus an allowance.
3. The *odds*, which are the ratio of the first two numbers that is still tolerated. That is the
   ratio of new to old calls, times the factor by which the new version may be worse.

A new version may repair calls that the old one fails, refuses or redirects. It may then answer them
slowly or with a client error, without being worse. ``repaired`` is always the share of such calls,
and is added to the allowance.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from waypost._protocol.reports.traffic import OVERDUE_S, Counts, bucket_of
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.rollouts.evidence import (
    ERROR_FACTOR,
    Evidence,
    cold_strength_of,
    strength_of,
)
from waypost._server.features.traffic.rollouts.failures import Failures
from waypost._server.features.traffic.rollouts.latency import LatencyComparison, Round, count_above
from waypost._server.features.traffic.rollouts.samples import Sample
from waypost._server.features.traffic.rollouts.signals import SIGNALS, Signal

CLIENT_ERROR_RATE_MIN: Final = 0.05
"""The rate of client errors that is added to the old version's, for stricter validation."""
NO_ROUTE_RATE_MIN: Final = 0.002
"""The rate that is added for the client errors of a lost route. A rare route can be important."""
NO_ROUTE_STATUSES: Final = ("404", "405", "410", "UNIMPLEMENTED")
"""The client errors with which servers respond to a path or a method that they lack."""
_OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 10**9)
_QUICK_BUCKET: Final = bucket_of(OVERDUE_S * 10**9 // 2)
"""The highest usual latency at which an overdue call is a fault, and not merely a slow call."""


class Comparison:
    """The evidence against a new version from one reporter.

    ``add`` collects pending calls in ``_new`` and ``_old``. Once both versions have some,
    ``compare`` turns them into evidence, and moves them to ``_compared_new`` and ``_compared_old``.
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
        self.latency = LatencyComparison(plan, self.evidence)

        self._new = Counts()
        self._old = Counts()
        self._compared_old = Counts()
        self._compared_new = Counts()
        self._skew = 1.0
        """The factor by which the pending calls may understate the new version's current share.

        It exceeds 1 if some old calls could not have gone to the new version, for example because
        they were made before its share rose.
        """

        self.compared_in = 0
        """The latest report interval in which calls were compared."""
        self.failures = Failures()
        self.good = 0
        """The successful calls to the new version that were compared."""

    def add(self, samples: Iterable[Sample]) -> None:
        """Add the calls of one report."""
        for sample in samples:
            totals = self._new if sample.is_new else self._old
            totals.add(sample.counts)
            self.failures.add(sample.counts, is_new=sample.is_new)
            if sample.is_new and sample.warmth == "ignored":
                # During the warm-up, errors count, but slow and overdue calls do not.
                self._new.overdue -= sample.counts.overdue
            else:
                self.latency.add(sample)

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
        self._compared_old.add(old)
        self._compared_new.add(new)
        self._skew = max(1, odds_min * old.requests / max(new.requests, 1))

        self.good += new.requests - new.errors
        self.failures.compare(new, old)
        self._compare_errors(new, old)
        self._look_for_repair(new, old)

        repaired = _repaired(_refused(new), new.requests, _refused(old), old.requests)
        repaired += self._repaired_redirects(new, old)
        self._compare_hangs(new, old, repaired)
        self.latency.compare(Round(interval, old, self._compared_old, repaired, self._skew))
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
        if not _mostly_redirects(self._compared_old):
            return 0.0
        return _repaired(new.redirects, new.requests, old.redirects, old.requests)

    def _look_for_repair(self, new: Counts, old: Counts) -> None:
        """Apply the test for errors with the roles of the versions reversed."""
        if new.requests:
            odds = ERROR_FACTOR * old.requests / new.requests
            self.repair.add(old.errors, new.errors + self._error_margin * new.requests, odds)

    @property
    def _error_margin(self) -> float:
        """The increase of the error rate that the plan tolerates, as a fraction."""
        return self._plan.max_error_increase / 100

    def _compare_hangs(self, new: Counts, old: Counts, repaired: float) -> None:
        """Compare the overdue calls, unless the old version's calls usually take almost as long."""
        usual_p90 = self._compared_old.quantile_bucket(0.9) or 0
        if usual_p90 > _QUICK_BUCKET:
            return

        old_begun = _begun(old)
        if old_begun:
            allowed = (self._error_margin + repaired) * old_begun
            odds = ERROR_FACTOR * self._skew * _begun(new) / old_begun
            self.evidence["overdue"].add(new.overdue, old.overdue + allowed, odds)

    def suspects(self, signal: Signal) -> bool:
        """Return True if a signal has any evidence of a fault."""
        if signal == "cold":
            return self.latency.slowdown.factor > 1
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
    slowdowns = [comparison.latency.slowdown for comparison in comparisons]
    return cold_strength_of(slowdowns, intervals_min)


def _repaired(new_bad: int, new_calls: int, old_bad: int, old_calls: int) -> float:
    """Return an upper estimate of the share of the calls that only the old version refuses."""
    return max(0.0, ERROR_FACTOR * (old_bad / old_calls - new_bad / max(new_calls, 1)))


def _refused(counts: Counts) -> int:
    return counts.errors + counts.client_errors


def _mostly_redirects(counts: Counts) -> bool:
    return counts.redirects > counts.requests / 2


def _no_route(counts: Counts) -> int:
    return sum(counts.statuses.get(status, 0) for status in NO_ROUTE_STATUSES)


def _begun(counts: Counts) -> int:
    """Return the number of attempts that began recently, which excludes long ones that ended."""
    return counts.requests - count_above(counts, _OVERDUE_BUCKET) + counts.overdue
