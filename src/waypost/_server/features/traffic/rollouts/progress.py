"""Collect one node's observations of a *canary*, which is the new version in a rollout.

A rollout consists of steps, each of which limits the canary's share of the calls. ``decisions``
reads the observations to decide on the next step and on the verdict. They exist only in memory, so
a node that starts during a rollout collects new evidence, and repeats the current step.

The *fleet* is the service's instances. A *witness* is a reporter whose calls count as evidence.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from waypost._protocol.reports.traffic import REPORT_S, Counts, InstanceCounts, TrafficSource
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.features.traffic.rollouts import holds
from waypost._server.features.traffic.rollouts.fleet import Fleet, Restarts
from waypost._server.features.traffic.rollouts.page_loads import PageLoads
from waypost._server.features.traffic.rollouts.samples import Sampler
from waypost._server.features.traffic.rollouts.witnesses import PROVIDERS, Witnesses
from waypost._server.features.traffic.sums import Sums, merge
from waypost._server.tenants import tenant_of
from waypost.model import Record

RESTARTS_MAX: Final = 3
"""The restarts that fail a version. One or two can be the fault of a machine."""
RESTARTED_SHARE_MAX: Final = 0.25
"""The restarts per instance that fail a large fleet, which always has some restarts."""
_TICK_MS_MAX: Final = 3_000
"""The most time that one decision accounts for. In a longer gap, the node has observed nothing."""
_HEARD_ALL_MS: Final = round(2 * REPORT_S * 1000) + _TICK_MS_MAX
"""The time after which every active consumer has reported, even if a report was delayed."""


def has_calls(rows: Sequence[InstanceCounts]) -> bool:
    """Return True if a report shows that a service is in use."""
    return any(row.counts.requests or row.counts.overdue for row in rows)


class _Calls:
    """All calls to the new or the old version, as the callers and the providers report them."""

    def __init__(self) -> None:
        self.called = Sums(is_counter=True)
        self.served = Sums(is_counter=True)

    def add(self, counts: Counts, source: TrafficSource) -> None:
        side = self.served if source == "provider" else self.called
        side.add_counts(counts, source)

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

    failures: int = 0
    """The number of consecutive failures."""
    failure: str = ""
    """The reason why the latest call failed, or "" if it passed."""
    has_passed: bool = False
    """Whether the latest call has passed, and belongs to the current step."""


class Progress:
    """One node's observations of a canary, since it registered or its rollout was last resumed.

    ``add``, ``note_check`` and ``note_crash`` record events as they arrive. ``observe`` runs before
    each decision, about once a second, and advances the timers. ``follow`` adopts a changed rule.
    """

    def __init__(self, rule: RoutingRule, now_ms: int, may_operate: Callable[[str], bool]) -> None:
        """``may_operate`` returns True for the identities that could abort the rollout anyway."""
        rollout = rule.rollout
        assert rollout is not None
        self.rule = rule
        self.rollout = rollout
        self._may_operate = may_operate
        self._began_ms = now_ms
        self.decided_ms = now_ms
        """The time of the latest decision, which the other methods use as the current time."""

        self.fleet = Fleet()
        self._sampler = Sampler(rule)
        self.witnesses = Witnesses(rollout.plan)
        self.has_ignored_reports = False
        """Whether a consumer that is not a witness has reported calls."""
        self._page_loads = PageLoads(rollout.version)
        self.new_restarts = Restarts(lambda version: version == rollout.version)
        self.old_restarts = Restarts(rule.accepts)
        self.new_calls = _Calls()
        self.old_calls = _Calls()

        self.healthy_ms = holds.holds_before(rollout.plan, rollout.step)
        """The time for which the canary has had a healthy instance."""
        self.step_ms = 0
        """The part of that time that belongs to the current step."""
        self.called_ms = now_ms
        """The latest time at which the service may have had a call."""
        self.unhealthy_ms = 0
        """The time since the canary last had a healthy instance."""
        self.restarts_when_healthy = 0
        """The canary's number of restarts when it last had a healthy instance."""

        self._old_instances_max = rollout.old_instances
        """The most healthy old instances so far. An autoscaler may add some beside the canary."""
        self._share = 0.0
        """The canary's share in percent."""
        self._rising_until_ms = 0
        """The time until which reports can include calls from before a rise of that share."""

        self.check = _CheckResults()

    @property
    def is_healthy(self) -> bool:
        """Whether the canary has a healthy instance."""
        return self.fleet.healthy[self.rollout.version] > 0

    def follow(self, rule: RoutingRule) -> None:
        """Continue with a later rule of the same rollout."""
        assert rule.rollout is not None
        if rule.rollout.step != self.rollout.step:
            self.witnesses.begin_step()
            self.step_ms = 0
            self.check.has_passed = False
        self.rule = rule
        self.rollout = rule.rollout

    def add(self, identity: str, rows: Sequence[InstanceCounts], source: TrafficSource) -> None:
        """Add a report."""
        if has_calls(rows):
            self.called_ms = self.decided_ms

        is_provider = source == "provider"
        rejected = self.rule.rejected
        if not (is_provider or self._is_witness(identity)):
            self.has_ignored_reports = True
            return

        rows = [row for row in rows if row.version not in rejected]
        rows = self._page_loads.as_calls(identity, rows)
        samples = self._sampler.take(rows, self.fleet, self.decided_ms, is_provider=is_provider)
        for sample in samples:
            calls = self.new_calls if sample.is_new else self.old_calls
            calls.add(sample.counts, source)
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
        self.new_restarts.note_crash(last)
        self.old_restarts.note_crash(last)

    def see(self, fleet: Fleet) -> None:
        """Take note of the service's current instances."""
        if fleet is self.fleet:
            return

        version = self.rollout.version
        has_appeared = version in fleet.running and version not in self.fleet.running
        if self.healthy_ms and has_appeared:
            self.unhealthy_ms = 0  # The version was deployed again, and needs time to start.

        self.fleet = fleet
        started = self.new_restarts.observe(fleet, self.decided_ms)
        self._sampler.retain(fleet, started)
        self.old_restarts.observe(fleet, self.decided_ms)

    def observe(self, now_ms: int, fleet: Fleet) -> None:
        """Advance the timers to ``now_ms``, and compare the calls that have been reported."""
        gap_ms = max(now_ms - self.decided_ms, 0)
        elapsed_ms = min(gap_ms, _TICK_MS_MAX)
        self.called_ms += gap_ms - elapsed_ms  # The time that the node has missed is no silence.
        self.decided_ms = now_ms

        self.see(fleet)
        self._old_instances_max = max(self._old_instances_max, self._count_old(fleet.healthy))
        if self.is_healthy:
            self.healthy_ms += elapsed_ms
            self.step_ms += elapsed_ms
            self.unhealthy_ms = 0
            self.restarts_when_healthy = self.new_restarts.count
        elif not fleet.running[self.rollout.version]:
            # Neither timer advances while the canary has only suspect instances, because they may
            # merely have lost their connection to the registry.
            self.unhealthy_ms += elapsed_ms

        self._compare_calls(now_ms)

    def _compare_calls(self, now_ms: int) -> None:
        """Let the witnesses compare the new calls, allowing for a recent rise of the share."""
        share = self.fleet.shares(self.rule).get(self.rollout.version, 0)
        if share > self._share > 0:
            self._rising_until_ms = now_ms + _HEARD_ALL_MS
        self._share = share

        elapsed_s = (now_ms - self._began_ms) / 1000
        odds = share / (100 - share) if share < 100 else 0
        self.witnesses.update(elapsed_s, odds, has_risen=now_ms <= self._rising_until_ms)

    def _count_old(self, counts: Mapping[str, int]) -> int:
        return sum(count for version, count in counts.items() if self.rule.accepts(version))

    def share_limit(self) -> float:
        """Return the highest share that the canary may get, in percent.

        That is the step's share or, if larger, the percentage of the old instances that has gone.
        """
        rollout = self.rollout
        gone_percent: float = 0
        if self._old_instances_max:
            remaining = self._count_old(self.fleet.running) / self._old_instances_max
            gone_percent = round(100 * (1 - remaining), 2)

        # The limit never falls while the canary runs. If a deployment is undone, the first old
        # instance to return would otherwise get too many calls.
        is_running = rollout.version in self.fleet.running
        lowest = rollout.limit if is_running else rollout.plan.steps[rollout.step]
        return max(gone_percent, lowest)

    def excess_restarts(self) -> float:
        """Return the canary's restarts beyond the old version's rate, as a share of their limit.

        A result of 1 or more fails the canary.
        """
        new = self.new_restarts
        old = self.old_restarts
        # Twice the old version's rate is allowed, because the counts are small and noisy.
        excess = new.count - 2 * old.count * new.instances / old.instances
        return excess / max(RESTARTS_MAX, RESTARTED_SHARE_MAX * new.instances)

    @property
    def awaits_check(self) -> bool:
        """Whether the plan has an external check that has not passed in this step."""
        return bool(self.rollout.plan.check_url) and not self.check.has_passed

    @property
    def has_restarted(self) -> bool:
        """Whether the canary has an excess restart, or proportionally more in a large fleet."""
        return self.excess_restarts() >= 1 / RESTARTS_MAX
