"""Decide when a rollout takes its next step, waits, pauses or rolls back.

Only evidence moves a rollout forward. Without evidence, the rollout fails.

A decision is a new routing rule, which the caller writes. The rule holds everything that must
survive a restart. A node that starts during a rollout collects new evidence, and holds the step
again.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._protocol.durations import format_duration
from waypost._protocol.rollouts import RolloutStatus
from waypost._protocol.routing import Rollout, RoutingRule
from waypost._protocol.traffic import REPORT_S, Counts, InstanceCounts, TrafficSource
from waypost._server.catalog.restores import WHY_PAUSED
from waypost._server.features.traffic.rollouts import verdicts
from waypost._server.features.traffic.rollouts.comparison import BROKEN_SHARE
from waypost._server.features.traffic.rollouts.fleet import Fleet, Restarts, Sampler, count_of
from waypost._server.features.traffic.rollouts.observation import COVERED_MS_MAX, Observation
from waypost._server.features.traffic.rollouts.transitions import (
    at_step,
    in_state,
    instances_needed,
    within_capacity,
)
from waypost._server.features.traffic.rollouts.witnesses import PROVIDERS, Finding, Witnesses
from waypost._server.features.traffic.sums import Sums, merge
from waypost._server.tenants import tenant_of
from waypost.model import Record

CALLS_MIN: Final = 50
"""The number of calls that the new version must serve without an error in each step.

A version that fails a fifth of its calls is very unlikely to look good for this many calls.
"""
OLD_CALLS_MIN: Final = 10
"""The number of calls to the old version in each step. Fewer cannot reveal an overload."""
WITNESS_CALLS_PER_S: Final = 5 / 60
"""The rate of calls to the new version from which other callers can contradict a tenant.

At a lower rate, a bad version would stay for minutes before they could see the fault.
"""
DISPUTE_MS_MAX: Final = 30_000
"""How long a tenant's calls may keep failing while the rollout waits for other evidence."""
DOUBT_MS_MAX: Final = 300_000
"""How long one tenant's doubt may delay a rollout before it counts as a dispute.

Bad luck is outweighed sooner. Without a limit, a tenant could force a rollback at the deadline.
"""
RESTARTS_MAX: Final = 3
"""The restarts that fail a version. One or two can be the fault of a machine."""
RESTARTED_SHARE_MAX: Final = 0.25
"""The restarts per instance that fail a large fleet, which always has some restarts."""
CHECK_FAILURES_MAX: Final = 3
"""The consecutive failures of the external check that fail a version. One can be a timeout."""
_HEARD_ALL_MS: Final = round(2 * REPORT_S * 1000)
"""The time after which every active consumer has reported, even if a report was delayed."""
_TICK_MS_MAX: Final = 3_000
"""The most time that one decision accounts for. In a longer gap, the node has observed nothing."""


class _Failure(NamedTuple):
    why: str
    witnesses: tuple[str, ...] = ()
    is_broken: bool = False
    """Whether the version cannot be left with any calls, even if the old one has shrunk."""


class _Step:
    """The calls to the new or the old version in the current step, which are only displayed."""

    def __init__(self) -> None:
        self.called, self.served = Sums(is_counter=True), Sums(is_counter=True)

    def add(self, counts: Counts, source: TrafficSource) -> None:
        (self.served if source == "provider" else self.called).add_counts(counts, source)

    def merged(self) -> Sums:
        return merge(self.called, self.served)


class Progress:
    """One node's observations of an active rollout, since it started or was last resumed."""

    def __init__(self, rule: RoutingRule, now_ms: int, may_operate: Callable[[str], bool]) -> None:
        """``may_operate`` returns True for the identities that could set the split themselves."""
        rollout = rule.rollout
        assert rollout is not None
        self._rule, self.rollout = rule, rollout
        self._decided_ms = now_ms
        self._began_ms = now_ms
        """The time from which this node has compared calls."""
        self._fleet, self._sampler = Fleet(), Sampler(rollout)
        self._witnesses = Witnesses(rollout, may_operate)
        self._observation = Observation(has_warm_up=rollout.plan.warm_up_ms > 0)
        self._restarts = Restarts([rollout.version]), Restarts(rollout.baseline)
        self._new, self._old = _Step(), _Step()
        self._absent_ms = 0
        """The time since the new version last had a usable instance."""
        self._accused_ms: int | None = None
        """The time at which one tenant proved a fault that no other witness has confirmed."""
        self._doubted_ms = 0
        """The time for which the doubt of exactly one witness has delayed the next step."""
        self._has_unbelieved = False
        """Whether a consumer has reported that is not heard, or is not credible."""
        self._check_failures, self._check_failure = 0, ""
        self._is_checked = False
        """Whether the latest external check has passed, and belongs to this step."""
        self._waiting, self._needed = "", 0

    @property
    def share(self) -> float:
        """The new version's share in percent, which is 0 until the first step begins."""
        return self._rule.shares[self.rollout.version]

    def follow(self, rule: RoutingRule) -> None:
        """Continue with a later rule of the same rollout."""
        assert rule.rollout is not None
        if not self.share:
            self._began_ms = self._decided_ms
        is_next_step = rule.rollout.step != self.rollout.step
        self._rule, self.rollout, self._waiting, self._needed = rule, rule.rollout, "", 0
        self._witnesses.follow(rule.rollout)
        if is_next_step:
            self._witnesses.begin_step()
            self._witnesses.count_again()
            self._observation.hold_again()
            self._new, self._old, self._is_checked = _Step(), _Step(), False

    def add(self, identity: str, rows: Sequence[InstanceCounts], source: TrafficSource) -> None:
        """Add a report."""
        rollout, witnesses, now_ms = self.rollout, self._witnesses, self._decided_ms
        rows = [
            row
            for row in rows
            if (row.version == rollout.version or row.version in rollout.baseline)
            and not row.is_marked
        ]
        if not (rows and self.share):
            return
        is_provider = source == "provider"
        is_heard = is_provider or witnesses.hears(identity)
        is_believed = is_provider or (is_heard and witnesses.is_credible(identity))
        self._has_unbelieved |= not is_believed
        if not is_heard:
            return
        samples = self._sampler.samples(rows, self._fleet, now_ms, is_provider=is_provider)
        for each in samples:
            (self._new if each.is_new else self._old).add(each.counts, source)
        if is_provider:
            witnesses.add_served(samples, self.share)
        else:
            witnesses.add_called(identity, samples)
        if is_believed:
            self._sampler.count(rows, now_ms, is_provider=is_provider)
            # Only named witnesses can pass a step, and a disputing tenant avoids the new version.
            if not (rollout.plan.witnesses if is_provider else _disputes(identity, rollout)):
                self._observation.add(samples, self.share)

    def note_check(self, failure: str) -> None:
        """Add a result of the external check: the reason why it failed, or "" if it passed."""
        self._check_failures = self._check_failures + 1 if failure else 0
        self._check_failure, self._is_checked = failure, not failure

    def decide(self, now_ms: int, fleet: Fleet) -> RoutingRule | None:
        """Return the rule that should replace the current one, or None to keep it.

        Call this method about once a second, with the service's current instances. Pass the same
        object for as long as they do not change.
        """
        self._observe(now_ms, fleet)
        rule, rollout = self._rule, self.rollout
        fault = self._fault(now_ms)
        if failure := fault or self._timeout(now_ms):
            return self._failed(failure, now_ms, is_fault=fault is not None)
        if not rollout.disputed_by and (accuser := self._contradicted_tenant(now_ms)):
            witnesses = accuser, *self._witnesses.in_favor(without=accuser)
            return in_state(rule, "paused", verdicts.DISPUTED, now_ms, witnesses, accuser)
        if rollout.state != "running":
            return None
        self._needed = 0
        self._waiting = self._obstacle()
        if self._waiting or (self.share and self._observation.held_ms < rollout.plan.hold_ms):
            return None
        if not self.share:
            return at_step(rule, 0, now_ms)
        if rollout.step + 1 < len(rollout.plan.steps):
            return at_step(rule, rollout.step + 1, now_ms, self._witnesses.in_favor())
        why = f"Every step passed. {self._coverage()}"
        return in_state(rule, "completed", why, now_ms, self._witnesses.in_favor())

    def status(self, service: str, now_ms: int) -> RolloutStatus:
        """Return the rollout with the figures of its current step."""
        rollout, observation = self.rollout, self._observation
        held_ms = observation.held_ms + observation.pending_ms * (not self._waiting)
        warning = "" if observation.has_reports else rollout.warning
        return replace(
            verdicts.status_of(service, self._rule, now_ms),
            waiting=self._waiting,
            warning=self._blind_spot() if observation.blind_ms >= COVERED_MS_MAX else warning,
            hold_left_ms=max(0, rollout.plan.hold_ms - held_ms) * (rollout.state == "running"),
            instances_needed=self._needed,
            new=verdicts.figures_of(self._new.merged()),
            old=verdicts.figures_of(self._old.merged()),
        )

    # Observations

    def note_crash(self, last: Record) -> None:
        """Count a crash that an instance's provider has reported."""
        before = self._restarts[0].count
        for restarts in self._restarts:
            restarts.note_crash(last)
        self._hold_again_after_restarts(before)

    def _hold_again_after_restarts(self, before: int) -> None:
        if self._restarts[0].count > before and self._excess_restarts() >= 1 / RESTARTS_MAX:
            self._observation.hold_again()

    def _observe(self, now_ms: int, fleet: Fleet) -> None:
        rollout, elapsed_ms = self.rollout, min(max(now_ms - self._decided_ms, 0), _TICK_MS_MAX)
        self._decided_ms = now_ms
        if fleet is not self._fleet:
            self._fleet, (new, old), before = fleet, self._restarts, self._restarts[0].count
            self._sampler.retain(fleet, new.observe(fleet, now_ms))
            old.observe(fleet, now_ms)
            self._hold_again_after_restarts(before)
        has_instance = fleet.usable[rollout.version] > 0
        self._absent_ms = 0 if has_instance else self._absent_ms + elapsed_ms
        is_healthy = not self._shortage(rollout.step)
        if self.share and has_instance:
            self._observation.advance(elapsed_ms, is_healthy=is_healthy)
        has_risen = rollout.step > 0 and now_ms - rollout.since_ms <= _HEARD_ALL_MS + _TICK_MS_MAX
        self._witnesses.update((now_ms - self._began_ms) / 1000, self.share * has_risen)
        # A report that arrives early in a step has calls from the step before. And if the old
        # version may be dead, any version looks good in comparison with it.
        is_early = rollout.step and now_ms - rollout.since_ms <= REPORT_S * 1000
        if is_early or not (is_healthy and has_instance):
            self._witnesses.count_again()
        if self._witnesses.finding is None:
            self._accused_ms = None
        elif self._accused_ms is None:
            self._accused_ms = now_ms
        is_due = self._observation.held_ms >= rollout.plan.hold_ms
        is_delayed = is_due and len(self._witnesses.doubters) == 1
        self._doubted_ms = self._doubted_ms + elapsed_ms if is_delayed else 0

    def _excess_restarts(self) -> float:
        """Return the restarts that the old version's do not explain, relative to their limit."""
        new, old = self._restarts
        # Twice the old version's rate is allowed, because the counts are small and noisy.
        excess = new.count - 2 * old.count * new.instances / old.instances
        return excess / max(RESTARTS_MAX, RESTARTED_SHARE_MAX * new.instances)

    def _blind_spot(self) -> str:
        """Return the reason why the versions are not being compared, and the fix."""
        observation, rollout = self._observation, self.rollout
        if not count_of(rollout.baseline, self._fleet.usable):
            return "The old version has no healthy instance. Start it again."
        if observation.is_new_silent:
            return verdicts.one_sided(f"version {rollout.version}")
        if observation.is_old_silent:
            return verdicts.one_sided("the old version")
        if rollout.plan.witnesses:
            return verdicts.UNWITNESSED
        return verdicts.UNCONFIRMED if self._has_unbelieved else verdicts.UNREPORTED

    def _coverage(self) -> str:
        return verdicts.coverage(self.rollout.plan, self._witnesses, self._new.merged())

    # Failures

    def _fault(self, now_ms: int) -> _Failure | None:
        """Return the proof that the new version is worse, if there is one."""
        version, finding = self.rollout.version, self._witnesses.finding
        if finding is not None and self._is_decisive(finding, now_ms):
            is_served = finding.witnesses[0] == PROVIDERS
            new, old = (
                each.served if is_served else each.called for each in (self._new, self._old)
            )
            why = f"{verdicts.describe(finding.signal, version, new, old)} {self._coverage()}"
            failed = new.errors + new.client_errors + new.overdue
            return _Failure(why, finding.witnesses, failed >= BROKEN_SHARE * new.requests > 0)
        if self._excess_restarts() >= 1:
            new_count, old_count = (each.count for each in self._restarts)
            return _Failure(
                f"The instances of version {version} restarted or failed their health checks "
                f"{new_count} times, against {old_count} for the old version. Check their logs.",
                is_broken=True,
            )
        if self._check_failures >= CHECK_FAILURES_MAX:
            why = f"The external check failed {self._check_failures} times in a row."
            return _Failure(f"{why} {self._check_failure}")
        return None

    def _timeout(self, now_ms: int) -> _Failure | None:
        """Return the failure of a rollout that has lacked evidence for too long, if it has."""
        rollout, timeout_ms = self.rollout, self.rollout.plan.stall_timeout_ms
        timeout = format_duration(timeout_ms * 10**6)
        if self._absent_ms >= timeout_ms:
            return _Failure(
                f"Version {rollout.version} had no healthy instance for {timeout}. Check its log "
                "and the spelling of the version. If it starts slowly, raise --stall-timeout."
            )
        if self._observation.blind_ms >= timeout_ms:
            return _Failure(f"Nothing was measured for {timeout}. {self._blind_spot()}")
        if now_ms >= rollout.ends_ms:
            last = self._waiting or ("It was paused." if rollout.state == "paused" else "")
            allowed = format_duration(rollout.plan.allowed_ms * 10**6)
            why = f"The rollout missed its deadline of {allowed}. {last}".strip()
            names = (rollout.disputed_by,) if rollout.disputed_by else self._witnesses.doubters
            return _Failure(why, names)
        return None

    def _failed(self, failure: _Failure, now_ms: int, *, is_fault: bool) -> RoutingRule | None:
        rule, rollout = self._rule, self.rollout
        if rollout.plan.on_failure == "pause":
            paused = in_state(rule, "paused", failure.why, now_ms, failure.witnesses)
            # The operator must learn about the fault before resuming the rollout.
            is_news = is_fault and rollout.why in (verdicts.PAUSED, WHY_PAUSED)
            return paused if rollout.state == "running" or is_news else None
        returned = in_state(rule, "rolled_back", failure.why, now_ms, failure.witnesses)
        return within_capacity(returned, 0 if failure.is_broken else self.share, self._fleet.usable)

    def _is_decisive(self, finding: Finding, now_ms: int) -> bool:
        """Return True if several witnesses support a finding, or no other caller can test it."""
        if (tenant := finding.only_tenant) is None:
            return True
        if tenant == self.rollout.disputed_by or now_ms - self._began_ms < _HEARD_ALL_MS:
            return False
        _, calls = self._witnesses.contradicting(tenant)
        if self._witnesses.is_newcomer(tenant):
            # Any client could be this tenant, and the pause of a dispute protects it just as well.
            return not (calls or self.rollout.callers)
        calls_per_s = calls / (now_ms - self._began_ms) * 1000
        return calls_per_s * self.share / 100 < WITNESS_CALLS_PER_S

    def _contradicted_tenant(self, now_ms: int) -> str:
        """Return the only tenant that reports a fault, once the others have failed to see it."""
        witnesses = self._witnesses
        if witnesses.finding is not None and (tenant := witnesses.finding.only_tenant):
            good, _ = witnesses.contradicting(tenant)
            is_late = now_ms - (self._accused_ms or now_ms) >= DISPUTE_MS_MAX
            if is_late or (good >= CALLS_MIN and not witnesses.others_doubt(tenant)):
                return tenant
        elif self._doubted_ms >= DOUBT_MS_MAX and (doubter := witnesses.doubters[0]) != PROVIDERS:
            good, _ = witnesses.contradicting(doubter)
            if good >= CALLS_MIN:
                return doubter
        return ""

    # Waiting

    def _shortage(self, step: int) -> str:
        """Return the instances that a step lacks, or ""."""
        rollout, fleet = self.rollout, self._fleet
        version, needed = rollout.version, instances_needed(rollout, step)
        if (healthy := fleet.healthy[version]) < needed:
            self._needed = needed
            if needed == 1:
                return f"Version {version} has no healthy instance."
            return (
                f"Version {version} needs {needed} healthy instances for "
                f"{rollout.plan.steps[step]:g}% of the calls, but has {healthy}. Start more, or "
                "abort and start again with --instances if it needs fewer than the old version."
            )
        if not count_of(rollout.baseline, fleet.healthy):
            return "The old version has only suspect or unhealthy instances, or none."
        return ""

    def _obstacle(self) -> str:
        """Return the reason why the next step cannot begin, apart from the hold time, or ""."""
        rollout, witnesses = self.rollout, self._witnesses
        version, plan = rollout.version, rollout.plan
        if (shortage := self._shortage(rollout.step)) or not self.share:
            return shortage
        if witnesses.finding is not None:
            return f"One tenant reports that {version} is worse. Checking whether others agree."
        if self._observation.blind_ms >= _HEARD_ALL_MS + _TICK_MS_MAX:
            return self._blind_spot()
        if self._observation.held_ms < plan.hold_ms:
            return ""
        if lack := self._lack_of_calls():
            return lack
        if witnesses.doubters:
            return f"Version {version} may be worse. Waiting for more calls."
        steps_left = len(plan.steps) - rollout.step - 1
        # Small steps would take long to warm an instance up, and the last has few old calls.
        if steps_left <= 1 and witnesses.is_warming_up:
            return f"Version {version} is slower, but may still be warming up."
        if steps_left and (shortage := self._shortage(rollout.step + 1)):
            return shortage
        if plan.check_url and not self._is_checked:
            return f"Waiting for the external check to pass. {self._check_failure}".strip()
        return ""

    def _lack_of_calls(self) -> str:
        version, (good, old) = self.rollout.version, self._witnesses.counted(self.share)
        if good < CALLS_MIN <= self._new.merged().errors:
            return f"Both versions fail most calls, so {version} cannot be compared yet."
        if good < CALLS_MIN:
            return f"Too little traffic: {version} has served {good} of {CALLS_MIN} calls."
        if old < OLD_CALLS_MIN:
            return f"Too little traffic: the old version has had {old} of {OLD_CALLS_MIN} calls."
        return ""


def _disputes(identity: str, rollout: Rollout) -> bool:
    return tenant_of(identity) == rollout.disputed_by
