"""Decide when a canary takes its next step, is accepted or is rejected.

Time moves a rollout forward, and only a fault stops it. Evidence that leans against the canary
delays it, and the proof that it repairs a failing version ends it early. The amount of evidence
decides whether an accepted version is labeled "passed" or "not measured".

A decision is a new routing rule, which the caller writes. The rule holds everything that must
survive a restart. A node that starts during a rollout collects new evidence, and holds the step
again.

Each step of a plan limits the canary's share of the calls, and has a *hold*, which is the time for
which it must last. An *obstacle* keeps a step from ending after its hold. ``evidence`` defines the
three strengths of evidence: a *suspicion*, a *doubt* and a *proof*. A *witness* is a reporter whose
calls count as evidence (see ``witnesses``).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from waypost._protocol.durations import format_duration
from waypost._protocol.reports.traffic import REPORT_S, Counts, InstanceCounts, TrafficSource
from waypost._protocol.routing.rollouts import HOW_TO_REPORT, RolloutStatus
from waypost._protocol.routing.rules import RolloutLabel, RoutingRule
from waypost._server.catalog.rollouts import in_state
from waypost._server.features.traffic.rollouts import holds, verdicts
from waypost._server.features.traffic.rollouts.fleet import Fleet, Restarts, Sampler
from waypost._server.features.traffic.rollouts.page_loads import PageLoads
from waypost._server.features.traffic.rollouts.witnesses import PROVIDERS, Witnesses
from waypost._server.features.traffic.sums import Sums, merge
from waypost._server.tenants import tenant_of
from waypost.model import Record

CALLS_MIN: Final = 50
"""The number of calls that a canary must serve without an error to be labeled "passed".

A version that fails a fifth of its calls is very unlikely to look good for this many calls.
"""
RESTARTS_MAX: Final = 3
"""The restarts that fail a version. One or two can be the fault of a machine."""
RESTARTED_SHARE_MAX: Final = 0.25
"""The restarts per instance that fail a large fleet, which always has some restarts."""
CHECK_FAILURES_MAX: Final = 3
"""The consecutive failures of the external check that fail a version. One can be a timeout."""
_PROOF_MS: Final = 30_000
"""The time in which a clear fault is proved. The providers need four reports, 5 s apart."""
_TICK_MS_MAX: Final = 3_000
"""The most time that one decision accounts for. In a longer gap, the node has observed nothing."""
_HEARD_ALL_MS: Final = round(2 * REPORT_S * 1000) + _TICK_MS_MAX
"""The time after which every active consumer has reported, even if a report was delayed."""


def has_calls(rows: Sequence[InstanceCounts]) -> bool:
    """Return True if a report shows that a service is in use."""
    return any(row.counts.requests or row.counts.overdue for row in rows)


class _Calls:
    """The calls to the new or the old version, which are only displayed."""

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


class Progress:
    """One node's observations of a canary, since it registered or its rollout was last resumed."""

    def __init__(self, rule: RoutingRule, now_ms: int, may_operate: Callable[[str], bool]) -> None:
        """``may_operate`` returns True for the identities that could abort the rollout anyway."""
        rollout = rule.rollout
        assert rollout is not None
        self._rule = rule
        self.rollout = rollout
        self._may_operate = may_operate
        self._began_ms = now_ms
        self._decided_ms = now_ms
        """The time of the latest decision, which the other methods use as the current time."""

        self._fleet = Fleet()
        self._sampler = Sampler(rule)
        self._witnesses = Witnesses(rollout.plan)
        self._has_ignored_reports = False
        self._page_loads = PageLoads(rollout.version)
        self._new_restarts = Restarts(lambda version: version == rollout.version)
        self._old_restarts = Restarts(rule.accepts)
        self._new = _Calls()
        self._old = _Calls()

        self._healthy_ms = holds.holds_before(rollout.plan, rollout.step)
        """The time for which the canary has had a healthy instance."""
        self._step_ms = 0
        """The part of that time that belongs to the current step."""
        self.called_ms = now_ms
        """The latest time at which the service may have had a call."""
        self._unhealthy_ms = 0
        """The time since the canary last had a healthy instance."""
        self._earlier_restarts = 0
        """The canary's number of restarts when it last had a healthy instance."""

        self._old_instances_max = rollout.old_instances
        """The most healthy old instances so far. An autoscaler may add some beside the canary."""
        self._share = 0.0
        """The canary's share in percent."""
        self._rising_until_ms = 0
        """The time until which reports can include calls from before a rise of that share."""

        self._check_failures = 0
        self._check_failure = ""
        self._is_checked = False
        """Whether the latest external check has passed, and belongs to this step."""

    @property
    def is_healthy(self) -> bool:
        """Whether the canary has a healthy instance."""
        return self._fleet.healthy[self.rollout.version] > 0

    def follow(self, rule: RoutingRule) -> None:
        """Continue with a later rule of the same rollout."""
        assert rule.rollout is not None
        if rule.rollout.step != self.rollout.step:
            self._witnesses.begin_step()
            self._step_ms = 0
            self._is_checked = False
        self._rule = rule
        self.rollout = rule.rollout

    def add(self, identity: str, rows: Sequence[InstanceCounts], source: TrafficSource) -> None:
        """Add a report."""
        if has_calls(rows):
            self.called_ms = self._decided_ms

        is_provider = source == "provider"
        rejected = self._rule.rejected
        if not (is_provider or self._is_witness(identity)):
            self._has_ignored_reports = True
            return

        rows = [row for row in rows if row.version not in rejected]
        rows = self._page_loads.as_calls(identity, rows)
        samples = self._sampler.take(rows, self._fleet, self._decided_ms, is_provider=is_provider)
        for sample in samples:
            calls = self._new if sample.is_new else self._old
            calls.add(sample.counts, source)
        self._witnesses.add(PROVIDERS if is_provider else identity, samples)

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
        self._check_failures = self._check_failures + 1 if failure else 0
        self._check_failure = failure
        self._is_checked = not failure

    def note_crash(self, last: Record) -> None:
        """Count a crash that an instance's provider has reported."""
        self._new_restarts.note_crash(last)
        self._old_restarts.note_crash(last)

    def see(self, fleet: Fleet) -> None:
        """Take note of the service's current instances."""
        if fleet is self._fleet:
            return

        version = self.rollout.version
        if self._healthy_ms and version in fleet.running and version not in self._fleet.running:
            self._unhealthy_ms = 0  # The version was deployed again, and needs time to start.

        self._fleet = fleet
        started = self._new_restarts.observe(fleet, self._decided_ms)
        self._sampler.retain(fleet, started)
        self._old_restarts.observe(fleet, self._decided_ms)

    def decide(self, now_ms: int, fleet: Fleet) -> RoutingRule | None:
        """Return the rule that should replace the current one, or None to keep it.

        Call this method about once a second, with the service's current instances. Pass the same
        object for as long as they do not change.
        """
        self._observe(now_ms, fleet)
        rule = self._rule
        rollout = self.rollout
        plan = self.rollout.plan
        # A decision makes at most one change. The next decision continues from the new rule.
        if not rollout.has_failed:
            ended = self._after_fault() or self._after_absence()
            if ended:
                return ended

        limit = self._limit()
        if limit != rollout.limit:
            return rule.with_rollout(limit=limit)
        is_failing = self._witnesses.failing() is not None
        if is_failing != rollout.is_failing:
            return rule.with_rollout(is_failing=is_failing)

        if rollout.state == "paused":
            return None
        if accepted := self._after_repair():
            return accepted
        if self._hold_left_ms() or self._obstacle():
            return None

        if (step := rollout.step + 1) < len(plan.steps):
            limit = max(rollout.limit, plan.steps[step])
            return rule.with_rollout(step=step, limit=limit, since_ms=now_ms)
        return self._after_holds()

    def status(self, service: str) -> RolloutStatus:
        """Return the rollout with its figures."""
        is_running = self.rollout.state == "running"
        return replace(
            verdicts.status_of(service, self._rule, self._fleet),
            waiting=self._concern() if is_running else "",
            step_hold_ms=self._hold_ms() if is_running else 0,
            hold_left_ms=self._hold_left_ms() if is_running else 0,
            new=verdicts.figures_of(self._new.merged()),
            old=verdicts.figures_of(self._old.merged()),
        )

    # Observations

    def _observe(self, now_ms: int, fleet: Fleet) -> None:
        """Advance the timers to ``now_ms``, and compare the calls that have been reported."""
        gap_ms = max(now_ms - self._decided_ms, 0)
        elapsed_ms = min(gap_ms, _TICK_MS_MAX)
        self.called_ms += gap_ms - elapsed_ms  # The time that the node has missed is no silence.
        self._decided_ms = now_ms

        self.see(fleet)
        self._old_instances_max = max(self._old_instances_max, self._count_old(fleet.healthy))
        if self.is_healthy:
            self._healthy_ms += elapsed_ms
            self._step_ms += elapsed_ms
            self._unhealthy_ms = 0
            self._earlier_restarts = self._new_restarts.count
        elif not fleet.running[self.rollout.version]:
            # Neither timer advances while the canary has only suspect instances, because they may
            # merely have lost their connection to the registry.
            self._unhealthy_ms += elapsed_ms

        share = fleet.shares(self._rule).get(self.rollout.version, 0)
        if share > self._share > 0:
            self._rising_until_ms = now_ms + _HEARD_ALL_MS
        self._share = share

        elapsed_s = (now_ms - self._began_ms) / 1000
        odds = share / (100 - share) if share < 100 else 0
        self._witnesses.update(elapsed_s, odds, has_risen=now_ms <= self._rising_until_ms)

    def _count_old(self, counts: Mapping[str, int]) -> int:
        return sum(count for version, count in counts.items() if self._rule.accepts(version))

    def _limit(self) -> float:
        """Return the highest share that the canary may get, in percent.

        That is the step's share or, if larger, the percentage of the old instances that has gone.
        """
        rollout = self.rollout
        most = self._old_instances_max
        gone = round(100 * (1 - self._count_old(self._fleet.running) / most), 2) if most else 0
        # The limit never falls while the canary runs. If a deployment is undone, the first old
        # instance to return would otherwise get too many calls.
        is_running = rollout.version in self._fleet.running
        return max(gone, rollout.limit if is_running else rollout.plan.steps[rollout.step])

    def _excess_restarts(self) -> float:
        """Return the canary's restarts beyond the old version's rate, as a share of their limit.

        A result of 1 or more fails the canary.
        """
        new = self._new_restarts
        old = self._old_restarts
        # Twice the old version's rate is allowed, because the counts are small and noisy.
        excess = new.count - 2 * old.count * new.instances / old.instances
        return excess / max(RESTARTS_MAX, RESTARTED_SHARE_MAX * new.instances)

    def _missing_evidence(self) -> str:
        """Return the reason why the canary cannot be labeled "passed", or ""."""
        version = self.rollout.version
        good = self._witnesses.good_calls
        if not self._witnesses.has_callers:
            if self._has_ignored_reports:
                return (
                    "No caller that reports is a witness of this rollout. A witness must be named "
                    "in the plan or, by default, have called the service before the canary began."
                )
            if not self.rollout.callers:
                return f"No caller has reported calls to this service. {HOW_TO_REPORT}"

        if good < CALLS_MIN:
            calls = self._new.merged()
            return (
                f"There were too few calls to compare. Version {version} has had "
                f"{calls.requests:,.0f}, of which {calls.errors:,.0f} failed. {good} successful "
                f"calls of reporting callers could be compared, but {CALLS_MIN} are needed."
            )

        if suspicion := self._suspicion():
            return f"{suspicion}, but that was not proved."
        if signal := self._witnesses.doubt():
            doubt = verdicts.describe_suspicion(signal, version)
            return f"{doubt}, but it has had too few calls to tell."
        return ""

    # Waiting

    def _hold_ms(self) -> int:
        is_silent = self._decided_ms - self.called_ms >= holds.SILENCE_MS
        return holds.hold_of(self.rollout.plan, self.rollout.step, is_silent=is_silent)

    def _hold_left_ms(self) -> int:
        return max(0, self._hold_ms() - self._step_ms)

    @property
    def _awaits_check(self) -> bool:
        return bool(self.rollout.plan.check_url) and not self._is_checked

    @property
    def _has_restarted(self) -> bool:
        """Whether the canary has an excess restart, or proportionally more in a large fleet."""
        return self._excess_restarts() >= 1 / RESTARTS_MAX

    def _concern(self) -> str:
        """Return the step's obstacle, or else a suspicion, which may become one after the hold."""
        if obstacle := self._obstacle():
            return obstacle

        suspicion = self._suspicion()
        return f"{suspicion}." if suspicion else ""

    def _obstacle(self) -> str:
        """Return the reason why the step cannot end, apart from its hold, or ""."""
        if not self.is_healthy:
            return f"Version {self.rollout.version} has no healthy instance."
        if self._hold_left_ms():
            return ""
        if self._awaits_check:
            return f"Waiting for the external check to pass. {self._check_failure}".strip()

        is_last_step = self.rollout.step + 1 == len(self.rollout.plan.steps)
        return self._obstacle_to_verdict() if is_last_step else self._obstacle_to_next_step()

    def _obstacle_to_next_step(self) -> str:
        limit_ms = holds.SUSPECTED_STEP_MS
        if self._step_ms < limit_ms and (suspicion := self._suspicion()):
            return f"{suspicion}, so this step lasts up to {limit_ms // 1000} s."
        return ""

    def _obstacle_to_verdict(self) -> str:
        """Return the reason why the last step must continue after its hold, or ""."""
        version = self.rollout.version
        plan = self.rollout.plan
        if self.rollout.is_failing:  # There is nothing to wait for, as the verdict is a failure.
            return ""

        limit_ms = holds.SUSPECTED_CANARY_MS
        if self._healthy_ms < limit_ms and (suspicion := self._suspicion()):
            return f"{suspicion}, so its canary lasts up to {limit_ms // 60_000} minutes."

        limit_ms = holds.length_after_restart(plan)
        if self._healthy_ms < limit_ms and self._has_restarted:
            return (
                f"An instance of version {version} has restarted, so its canary lasts "
                f"{format_duration(limit_ms * 10**6)}."
            )

        signal = self._witnesses.doubt()
        may_be_worse = self._new.merged().errors or signal
        if may_be_worse and self._healthy_ms < _PROOF_MS:
            doubt = verdicts.describe_suspicion(signal or "errors", version)
            return f"{doubt}, and the holds were too short to tell."
        return self._missing_evidence() if self._healthy_ms < plan.deadline_ms else ""

    def _suspicion(self) -> str:
        """Describe the fault toward which the evidence leans, or return ""."""
        signal = self._witnesses.suspicion()
        return verdicts.describe_suspicion(signal, self.rollout.version) if signal else ""

    # Verdicts

    def _after_fault(self) -> RoutingRule | None:
        """Return the rule that fails the canary if a fault is proved, or else None."""
        version = self.rollout.version
        if (finding := self._witnesses.finding) is not None:
            is_served = finding.witnesses[0] == PROVIDERS
            new = self._new.served if is_served else self._new.called
            old = self._old.served if is_served else self._old.called
            why = verdicts.describe(finding.signal, version, new, old)
            return self._failed(f"{why} {self._coverage()}", finding.witnesses)

        if self._excess_restarts() >= 1:
            new_count = self._new_restarts.count
            old_count = self._old_restarts.count
            return self._failed(
                f"The instances of version {version} restarted or failed their health checks "
                f"{new_count} times, against {old_count} for the old version. Check their logs."
            )

        if self._check_failures >= CHECK_FAILURES_MAX:
            why = f"The external check failed {self._check_failures} times in a row."
            return self._failed(f"{why} {self._check_failure}")
        return None

    def _after_absence(self) -> RoutingRule | None:
        """Return the rule for a canary that has been unhealthy for too long, or else None.

        A canary that is gone and has not restarted was stopped on purpose, so its rollout is
        canceled instead of failed.
        """
        version = self.rollout.version
        timeout_ms = self.rollout.plan.stall_timeout_ms
        if self._unhealthy_ms < timeout_ms:
            return None

        has_restarted = self._new_restarts.count != self._earlier_restarts
        if version not in self._fleet.running and not has_restarted:
            why = f"Version {version} was stopped before its verdict."
            return in_state(self._rule, "canceled", why, self._decided_ms)
        return self._failed(
            f"Version {version} had no healthy instance for {format_duration(timeout_ms * 10**6)}. "
            "Check its log. If it starts slowly, raise the stall timeout."
        )

    def _after_repair(self) -> RoutingRule | None:
        """Accept a canary at once if its holds would only keep calls on a failing version."""
        repaired = self._witnesses.repaired()
        if repaired is None or not self.is_healthy or self._awaits_check:
            return None
        if self.rollout.is_failing or self._has_restarted or self._suspicion():
            return None
        if self._new.are_mostly_turned_away:  # Such responses do not show that anything works.
            return None

        lacks_evidence = bool(self._missing_evidence())
        if lacks_evidence and self.rollout.plan.require_evidence:
            return None

        failures, names = repaired
        why = verdicts.describe_repair(self.rollout.version, failures)
        label: RolloutLabel = "not measured" if lacks_evidence else "passed"
        return in_state(
            self._rule, "completed", why, self._decided_ms, label=label, decided_by=names
        )

    def _after_holds(self) -> RoutingRule:
        """Return the rule with the verdict at the end of the last step."""
        rule = self._rule
        now_ms = self._decided_ms
        if failing := self._witnesses.failing() or self._witnesses.failing_overall():
            failures, names = failing
            return self._failed(verdicts.describe_failures(self.rollout.version, failures), names)

        if not (missing := self._missing_evidence()):
            why = f"Every step passed. {self._coverage()}"
            names = self._witnesses.in_favor()
            return in_state(rule, "completed", why, now_ms, label="passed", decided_by=names)

        if self.rollout.plan.require_evidence:
            return self._failed(f"{missing} The plan requires evidence.")
        if self._witnesses.has_callers and not self.rollout.plan.deadline_ms:
            missing += " To wait for more calls next time, set a deadline in the rollout's plan."
        return in_state(rule, "completed", missing, now_ms, label="not measured")

    def _failed(self, why: str, witnesses: tuple[str, ...] = ()) -> RoutingRule:
        """Return the rule that pauses or rolls back the rollout, as its plan says."""
        rule = self._rule.with_rollout(has_failed=True)
        pauses = self.rollout.plan.on_failure == "pause"
        return in_state(
            rule, "paused" if pauses else "rolled_back", why, self._decided_ms, decided_by=witnesses
        )

    def _coverage(self) -> str:
        return verdicts.coverage(self.rollout.plan, self._witnesses, self._new.merged())
