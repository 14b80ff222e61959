"""Compare the new version with the old one in the reports of one identity, or of all providers.

Consumers have different workloads, so each has its own comparison. It keeps separate ``Evidence``
for each *signal*, which is one kind of fault, such as errors or hangs. This module groups the calls
into rounds. ``outcomes`` then tests how they have ended, and ``latency`` how long they have taken.
"""

from collections.abc import Iterable

from waypost._protocol.reports.traffic import Counts
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.rollouts.evidence import Evidence
from waypost._server.features.traffic.rollouts.failures import Failures
from waypost._server.features.traffic.rollouts.latency import LatencyComparison
from waypost._server.features.traffic.rollouts.outcomes import OutcomeComparison
from waypost._server.features.traffic.rollouts.rounds import Round
from waypost._server.features.traffic.rollouts.samples import Sample
from waypost._server.features.traffic.rollouts.signals import SIGNALS, Signal


class Comparison:
    """The evidence against a new version from one reporter.

    ``add`` collects pending calls. Once both versions have some, ``compare`` tests them.
    """

    def __init__(self, plan: RolloutPlan, intervals_min: int) -> None:
        """``intervals_min`` is the number of report intervals that the proof of a fault needs."""
        self.intervals_min = intervals_min
        self.evidence: dict[Signal, Evidence] = {
            signal: Evidence(intervals_min) for signal in SIGNALS if signal != "cold"
        }
        """The evidence by signal.

        The signal "cold", for instances that are slow just after their start, has another kind of
        test. Its figures are in ``latency.cold_calls``.
        """
        self.old_is_worse = Evidence(intervals_min)
        """The evidence that the old version fails more often than the new one."""
        self._outcomes = OutcomeComparison(plan, self.evidence, self.old_is_worse)
        self.latency = LatencyComparison(plan, self.evidence)
        self.failures = Failures()

        self._pending_new = Counts()
        self._pending_old = Counts()
        self._compared_new = Counts()
        self._compared_old = Counts()
        self.compared_in = 0
        """The latest report interval in which calls were compared."""
        self.good = 0
        """The successful calls to the new version that were compared."""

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
                (see ``Round.skew``). With None, they always use the ratio of the pending calls.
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

    def _take_round(self, interval: int, expected_odds: float | None) -> Round:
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
        return Round(
            interval, new, old, all_new=self._compared_new, all_old=self._compared_old, skew=skew
        )
