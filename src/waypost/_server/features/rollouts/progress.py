"""Collect one node's observations of a canary, from which ``decisions`` decides.

They exist only in memory, so a node that starts during a rollout collects new evidence, and repeats
the current step. Shares are in percent. A name that ends in ``_at_ms`` is a point in time. The
times advance only when a decision is made.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from waypost._base.protocol.reports.traffic import REPORT_S, Counts, InstanceCounts, TrafficSource
from waypost._base.protocol.routing.rules import Rollout, RoutingRule
from waypost._server.features.rollouts import holds
from waypost._server.features.rollouts.fleet import Fleet, RestartComparison
from waypost._server.features.rollouts.samples import PageLoads, Sampler
from waypost._server.features.rollouts.witnesses import PROVIDERS, Witnesses
from waypost._server.features.traffic.merging import merge
from waypost._server.features.traffic.sums import Sums
from waypost._server.tenants import tenant_of
from waypost.model import Record

# The most time that one decision accounts for. In a longer gap, the node has observed nothing.
TICK_MS_MAX: Final = 3_000

# After this time, every active consumer has reported, even if a report was delayed.
_HEARD_ALL_MS: Final = round(2 * REPORT_S * 1000) + TICK_MS_MAX


class _CanaryShare:
    def __init__(self, rollout: Rollout) -> None:
        self._version = rollout.version
        # The most healthy old instances so far. An autoscaler may add some beside the canary.
        self._old_instances_max = rollout.old_instances
        self._percent = 0.0
        # Until this time, reports can include calls from before a rise of the share.
        self._rising_until_ms = 0

    def update(self, rule: RoutingRule, fleet: Fleet, now_ms: int) -> None:
        """Compute the share that results from the current rule and instances."""
        self._old_instances_max = max(self._old_instances_max, _count_old(rule, fleet.healthy))

        percent = fleet.shares(rule).get(self._version, 0)
        if percent > self._percent > 0:
            self._rising_until_ms = now_ms + _HEARD_ALL_MS
        self._percent = percent

    @property
    def odds(self) -> float:
        """The expected ratio of new to old calls, such as 1/3 at 25%. It is 0 without old calls."""
        return self._percent / (100 - self._percent) if self._percent < 100 else 0

    def has_just_risen(self, now_ms: int) -> bool:
        """Return True while reports can include calls from before a rise of the share."""
        return now_ms <= self._rising_until_ms

    def limit(self, rule: RoutingRule, fleet: Fleet) -> float:
        """Return the highest share that the canary may get, which is the largest of these:

        - The share of the rollout's current step.
        - The percentage of the old instances that has gone, because the canary replaces them.
        - The previous limit, as long as the canary runs. If a deployment is undone, the first old
          instance to return would otherwise get too many calls.
        """
        rollout = rule.rollout
        assert rollout is not None
        gone_percent: float = 0
        if self._old_instances_max:
            remaining = _count_old(rule, fleet.running) / self._old_instances_max
            gone_percent = round(100 * (1 - remaining), 2)

        if rollout.version in fleet.running:
            return max(gone_percent, rollout.limit)  # That limit includes the step's share.
        return max(gone_percent, rollout.plan.steps[rollout.step])


def _count_old(rule: RoutingRule, instances_by_version: Mapping[str, int]) -> int:
    return sum(count for version, count in instances_by_version.items() if rule.accepts(version))


def has_calls(rows: Sequence[InstanceCounts]) -> bool:
    """Return True if a report shows that a service is in use."""
    return any(row.counts.requests or row.counts.overdue for row in rows)


class _Calls:
    """All calls to the new or the old version, as the callers and the providers report them."""

    def __init__(self) -> None:
        self.called = Sums(is_counter=True)
        self.served = Sums(is_counter=True)

    def add(self, counts: Counts, reporter_kind: TrafficSource) -> None:
        side = self.served if reporter_kind == "provider" else self.called
        side.add_counts(counts, reporter_kind)

    def merged(self) -> Sums:
        return merge(self.called, self.served)

    @property
    def are_mostly_turned_away(self) -> bool:
        """Whether the callers or the providers have mostly seen redirects and client errors."""
        sides = self.called, self.served
        return any(side.redirects + side.client_errors > side.requests / 2 for side in sides)


@dataclass(slots=True)
class _CheckResults:
    """The latest results of the plan's external check, which is a webhook."""

    failures: int = 0  # The number of consecutive failures.
    failure: str = ""  # Why the latest call failed, or "" if it passed.
    has_passed: bool = False  # Whether the latest call has passed, and belongs to the current step.


class Progress:
    """One node's observations of a canary, since it registered or its rollout was last resumed.

    ``add``, ``note_check`` and ``note_crash`` record events as they arrive. ``advance`` runs before
    each decision, about once a second. ``follow`` adopts a changed rule.
    """

    def __init__(
        self,
        rule: RoutingRule,
        now_ms: int,
        may_operate: Callable[[str], bool],
        *,
        idle_ms: int = 0,
    ) -> None:
        """Begin to observe the canary of ``rule``.

        ``may_operate`` returns True for the identities that could abort the rollout anyway.
        ``idle_ms`` is the time for which the service is known to have had no calls.
        """
        rollout = rule.rollout
        assert rollout is not None
        self.rule = rule
        self.rollout = rollout
        self._may_operate = may_operate

        # The cluster time from which calls count.
        self._counts_from_ms = min(rollout.since_ms, now_ms)

        # If the rollout is past its first step, assume that each earlier step took its least time.
        earlier_steps_ms = holds.holds_before(rollout.plan, rollout.step)
        self.began_at_ms = now_ms
        # The time of the latest decision, which serves as the current time until the next one.
        self.decided_at_ms = now_ms
        # The latest time at which the service may have had a call.
        self.called_at_ms = now_ms - idle_ms

        # The time for which the canary has had a healthy instance.
        self.healthy_ms = earlier_steps_ms

        # The part of `healthy_ms` that belongs to the current step of the rollout.
        self.step_ms = 0

        self.unhealthy_ms = 0  # The time since the canary last had a healthy instance.
        self.fleet = Fleet()
        self.share = _CanaryShare(rollout)
        self.restarts = RestartComparison(rule, rollout.version)
        self.check = _CheckResults()

        self._page_loads = PageLoads(rollout.version)
        self._sampler = Sampler(rule)
        self.witnesses = Witnesses(rollout.plan)
        self.new_calls = _Calls()
        self.old_calls = _Calls()
        # Whether a consumer that is not a witness has reported calls.
        self.has_ignored_reports = False

    @property
    def is_healthy(self) -> bool:
        """Whether the canary has a healthy instance."""
        return self.fleet.healthy[self.rollout.version] > 0

    @property
    def awaits_check(self) -> bool:
        """Whether the plan has an external check that has not passed in this step."""
        return bool(self.rollout.plan.check_url) and not self.check.has_passed

    def follow(self, rule: RoutingRule) -> None:
        """Continue with a later rule of the same rollout."""
        assert rule.rollout is not None
        if rule.rollout.step != self.rollout.step:
            self.witnesses.begin_step()
            self.step_ms = 0
            self.check.has_passed = False
        self.rule = rule
        self.rollout = rule.rollout

    def add(
        self,
        identity: str,
        rows: Sequence[InstanceCounts],
        reporter_kind: TrafficSource,
        *,
        began_ms: float = inf,
    ) -> None:
        """Add a traffic report, which has one row of counts for each instance that was called.

        ``began_ms`` is the cluster time at which its period began. A report from before the canary
        is left out, because it may be about an earlier instance with the same id and version.
        """
        if has_calls(rows):
            self.called_at_ms = self.decided_at_ms
        if began_ms < self._counts_from_ms:
            return

        is_provider = reporter_kind == "provider"
        rejected = self.rule.rejected
        if not (is_provider or self._is_witness(identity)):
            self.has_ignored_reports = True
            return

        rows = [row for row in rows if row.version not in rejected]
        # A web page counts as one call, however many requests it makes.
        rows = self._page_loads.as_calls(identity, rows)
        samples = self._sampler.take(rows, self.fleet, self.decided_at_ms, is_provider=is_provider)
        for sample in samples:
            calls = self.new_calls if sample.is_new else self.old_calls
            calls.add(sample.counts, reporter_kind)
        self.witnesses.add(PROVIDERS if is_provider else identity, samples)

    def _is_witness(self, identity: str) -> bool:
        """Return True if a consumer's reports count as evidence.

        If the plan names witnesses, only they count. Otherwise the earlier callers count, and so
        does any identity that may operate the service. While the callers are unknown, all count.
        """
        tenant = tenant_of(identity)
        callers = self.rollout.callers
        if named := self.rollout.plan.witnesses:
            return identity in named or tenant in named
        return callers is None or tenant in callers or self._may_operate(identity)

    def note_check(self, failure: str) -> None:
        """Add a result of the external check: the reason why it failed, or "" if it passed."""
        self.check.failures = self.check.failures + 1 if failure else 0
        self.check.failure = failure
        self.check.has_passed = not failure

    def note_crash(self, last: Record) -> None:
        """Count a crash that an instance's provider has reported."""
        self.restarts.new.note_crash(last)
        self.restarts.old.note_crash(last)

    def set_fleet(self, fleet: Fleet) -> None:
        """Adopt the service's current instances, and count any restarts among them."""
        if fleet is self.fleet:
            return

        version = self.rollout.version
        was_ever_healthy = self.healthy_ms > 0
        has_appeared = version in fleet.running and version not in self.fleet.running
        if was_ever_healthy and has_appeared:
            # The version was deployed again, and needs time to start.
            self.unhealthy_ms = 0

        self.fleet = fleet
        started = self.restarts.new.observe(fleet, self.decided_at_ms)
        self._sampler.retain(fleet, started)
        self.restarts.old.observe(fleet, self.decided_at_ms)

    def advance(self, now_ms: int, fleet: Fleet) -> None:
        """Advance the timers to ``now_ms``, and compare the calls that have been reported."""
        elapsed_ms = self._advance_clock(now_ms)
        self.set_fleet(fleet)
        self._count_health(elapsed_ms)

        self.share.update(self.rule, self.fleet, now_ms)
        elapsed_s = (now_ms - self.began_at_ms) / 1000
        has_risen = self.share.has_just_risen(now_ms)
        self.witnesses.update(elapsed_s, self.share.odds, has_risen=has_risen)

    def _count_health(self, elapsed_ms: int) -> None:
        """Count some time as healthy or as unhealthy.

        It counts as neither if the canary's resolvable instances are all suspect. The registry has
        then lost contact with them, but they may still work.
        """
        resolvable_instances = self.fleet.running[self.rollout.version]
        if self.is_healthy:
            self.healthy_ms += elapsed_ms
            self.step_ms += elapsed_ms
            self.unhealthy_ms = 0
            self.restarts.count_when_healthy = self.restarts.new.count
        elif not resolvable_instances:
            self.unhealthy_ms += elapsed_ms

    @property
    def idle_ms(self) -> int:
        """The time for which the service is known to have had no calls."""
        return self.decided_at_ms - self.called_at_ms

    def _advance_clock(self, now_ms: int) -> int:
        """Set the time of a new decision. Return the time that was observed since the last one."""
        gap_ms = max(now_ms - self.decided_at_ms, 0)
        observed_ms = min(gap_ms, TICK_MS_MAX)
        # The service may have had calls in the rest of the gap, so that does not count as silence.
        self.called_at_ms += gap_ms - observed_ms
        self.decided_at_ms = now_ms
        return observed_ms
