"""Decide when a rollout takes its next step, waits or rolls back.

Every function here returns a new routing rule, and the caller writes it. The rule holds everything
that must survive a restart. A node that starts during a rollout only has to collect new evidence.
"""

from collections.abc import Mapping
from math import ceil
from typing import Final

from msgspec.structs import replace

from waypost._protocol.rollouts import RolloutStatus, VersionFigures
from waypost._protocol.routing import Rollout, RolloutState, RoutingRule
from waypost._protocol.statuses import UNKNOWN
from waypost._protocol.traffic import OVERDUE_S, REPORT_S, Counts, TrafficSource, upper_bound_s
from waypost._server.features.traffic.rollouts.comparison import (
    Comparison,
    Finding,
    ProviderComparison,
    parties_of,
    total_of,
)
from waypost._server.features.traffic.sums import Sums, merge

CALLS_MIN: Final = 50
"""The number of calls that the new version must serve without an error in each step.

A version that fails a fifth of its calls is very unlikely to look good for this many calls.
"""
WITNESS_CALLS_PER_S: Final = 5 / 60
"""The rate of calls to the new version from which other consumers must confirm a fault.

At a lower rate, a bad version would stay for minutes before they could see the fault.
"""
LOST_MS: Final = 60_000
"""How long the new version may be without its healthy instances. A restart takes less time."""
_HEARD_ALL_S: Final = 2 * REPORT_S
"""The time after which every active consumer has reported, even if a report was delayed."""
_PASSED: Final = "Every step passed."
_PASSED_UNTIMED: Final = f"{_PASSED} The latency was not compared, because no source reports it."
_UNREPORTED: Final = (
    "No consumer or provider reports traffic. Call the service from Python or through xDS, add the "
    "server hook to its providers, or pass a gateway's access log to 'waypost report'."
)
_UNCONFIRMED: Final = "The old or the new version has only suspect or unhealthy instances."
_DISPUTED: Final = (
    "One consumer reports that the new version is worse, but the others do not. Resume the "
    "rollout to ignore that consumer, or abort it."
)


def at_step(rule: RoutingRule, rollout: Rollout, step: int, now_ms: int) -> RoutingRule:
    """Return the rule for a step. A share of 100 leaves nothing to compare, so it is final."""
    share = rollout.steps[step]
    shares = {old: part * (100 - share) / 100 for old, part in rollout.baseline.items()}
    rule = replace(
        rule,
        shares=shares | {rollout.version: share},
        rollout=replace(rollout, step=step, since_ms=now_ms),
    )
    return in_state(rule, "completed", _PASSED, now_ms) if share == 100 else rule


def in_state(
    rule: RoutingRule, state: RolloutState, why: str, now_ms: int, disputed_by: str = ""
) -> RoutingRule:
    """Return the rule with its rollout in another state. A failure restores the old shares."""
    assert rule.rollout is not None
    rollout = replace(rule.rollout, state=state, why=why, since_ms=now_ms, disputed_by=disputed_by)
    if state in ("rolled_back", "aborted"):
        rule = replace(rule, shares=rollout.baseline | {rollout.version: 0.0})
    return replace(rule, rollout=rollout)


class _Step:
    """The calls to the new or the old version in the current step, which are only displayed."""

    def __init__(self) -> None:
        self.called, self.served = Sums(is_counter=True), Sums(is_counter=True)

    def add(self, counts: Counts, source: TrafficSource) -> None:
        if counts.requests or counts.overdue:
            (self.served if source == "provider" else self.called).add_counts(counts, source)

    def merged(self) -> Sums:
        return merge(self.called, self.served)


class Progress:
    """One node's observations of an active rollout.

    The consumers' side and the providers have separate evidence, so that no call counts twice.
    Either side can prove a fault, and neither can refute the other: a provider never sees a refused
    connection, and a consumer never sees the calls of those that do not report.
    """

    def __init__(self, rule: RoutingRule, now_ms: int) -> None:
        assert rule.rollout is not None
        self._rule, self.rollout = rule, rule.rollout
        self._began_ms = now_ms
        self._comparison = Comparison()
        self._providers = ProviderComparison()
        self._new, self._old = _Step(), _Step()
        self._healthy_ms: int | None = None
        """The last time at which the new version had a healthy instance."""
        self._waiting = ""

    def follow(self, rule: RoutingRule) -> None:
        """Continue with a later rule of the same rollout."""
        assert rule.rollout is not None
        if rule.rollout.step != self.rollout.step:
            self._comparison.begin_step()
            self._providers.begin_step()
            self._new, self._old = _Step(), _Step()
        self._comparison.forget(rule.rollout.overruled)
        self._rule, self.rollout, self._waiting = rule, rule.rollout, ""

    def add(
        self, identity: str, by_version: Mapping[str, Counts], source: TrafficSource = "python"
    ) -> None:
        """Add a report."""
        rollout, is_provider = self.rollout, source == "provider"
        if is_provider or not any(party in rollout.overruled for party in parties_of(identity)):
            new = by_version.get(rollout.version) or Counts()
            old = total_of(by_version[each] for each in by_version if each in rollout.baseline)
            if is_provider:
                self._providers.add_served(new, old)
            else:
                self._comparison.add(identity, new, old)
            self._new.add(new, source)
            self._old.add(old, source)

    def decide(self, now_ms: int, *, has_instance: bool, is_confirmed: bool) -> RoutingRule | None:
        """Return the rule that should replace the current one, or None to keep it.

        Call this method about once a second. ``has_instance`` states whether the new version has
        a usable instance. ``is_confirmed`` states whether both the new version and an old one have
        a healthy instance that is not suspect.
        """
        rule, rollout, elapsed_s = self._rule, self.rollout, (now_ms - self._began_ms) / 1000
        self._comparison.update(elapsed_s)
        self._providers.update(elapsed_s)
        finding = self._comparison.finding()
        if finding is not None and self._is_decisive(finding, elapsed_s):
            why = _describe(finding, rollout.version, self._new.called, self._old.called)
            return in_state(rule, "rolled_back", why, now_ms)
        if (admitted := self._providers.finding()) is not None:
            why = _describe(admitted, rollout.version, self._new.served, self._old.served)
            return in_state(rule, "rolled_back", why, now_ms)
        if has_instance:
            self._healthy_ms = now_ms
        if not is_confirmed:
            # The old version may be dead, and any version looks good in comparison with that.
            self._comparison.begin_step()
            self._providers.begin_step()
        if rollout.state != "running":
            return None
        if self._healthy_ms is not None and now_ms - self._healthy_ms >= LOST_MS:
            why = f"Version {rollout.version} had no healthy instance for {LOST_MS // 1000} s."
            return in_state(rule, "rolled_back", why, now_ms)
        accuser = None if finding is None else finding.only_identity
        # Name the whole tenant if possible, or its subjects could pause the rollout in turn.
        for party in reversed(parties_of(accuser)) if accuser else ():
            if self._comparison.compared(without=party) >= CALLS_MIN:
                return in_state(rule, "paused", _DISPUTED, now_ms, party)
        is_held = now_ms - rollout.since_ms >= rollout.hold_ms
        self._waiting = self._obstacle(finding, elapsed_s, has_instance, is_held)
        if has_instance and not is_confirmed:
            self._waiting = _UNCONFIRMED
        if self._waiting or not is_held:
            return None
        if rollout.step + 1 == len(rollout.steps):
            rule = in_state(rule, "completed", _PASSED, now_ms)
        else:
            rule = at_step(rule, rollout, rollout.step + 1, now_ms)
        is_timed = any(self._new.merged().latency) and any(self._old.merged().latency)
        if rule.rollout and rule.rollout.state == "completed" and not is_timed:
            return in_state(rule, "completed", _PASSED_UNTIMED, now_ms)
        return rule

    def status(self, service: str, now_ms: int) -> RolloutStatus:
        """Return the rollout with the figures of its current step."""
        return replace(
            status_of(service, self._rule, now_ms),
            waiting=self._waiting,
            new=_figures(self._new.merged()),
            old=_figures(self._old.merged()),
        )

    def _is_decisive(self, finding: Finding, elapsed_s: float) -> bool:
        """Return True if several tenants support a finding, or no other one can test it."""
        if finding.only_identity is None:
            return True
        if elapsed_s < _HEARD_ALL_S:
            return False
        others_per_s = self._comparison.calls(without=finding.only_identity) / elapsed_s
        return others_per_s * self.rollout.steps[self.rollout.step] / 100 < WITNESS_CALLS_PER_S

    def _obstacle(
        self, finding: Finding | None, elapsed_s: float, has_instance: bool, is_held: bool
    ) -> str:
        """Return the reason why the next step cannot begin, apart from the hold time, or ""."""
        version, share = self.rollout.version, self.rollout.steps[self.rollout.step]
        sides = self._comparison, self._providers
        if not has_instance:
            return f"Version {version} has no healthy instance."
        if finding is not None:
            return f"One consumer reports that {version} is worse. Checking whether others agree."
        if not any(side.calls() for side in sides) and elapsed_s >= _HEARD_ALL_S:
            return _UNREPORTED
        if not is_held:
            return ""
        compared = max(self._comparison.compared(), self._providers.routed(share))
        new = self._new.merged()
        if new.requests >= CALLS_MIN and not self._old.merged().requests:
            return f"No calls to the old version are reported, so {version} cannot be compared."
        if compared < CALLS_MIN <= new.errors:
            return f"Both versions fail most calls, so {version} cannot be compared yet."
        if compared < CALLS_MIN:
            return f"Too little traffic: {version} has served {compared} of {CALLS_MIN} calls."
        if any(side.is_doubtful for side in sides):
            return f"Version {version} may be worse. Waiting for more calls."
        return ""


def _describe(finding: Finding, version: str, new: Sums, old: Sums) -> str:
    """Return the reason for a rollback, with the figures of the side that has proved the fault."""
    if finding.signal == "errors":
        why = (
            f"Version {version} fails more often than the old version. In this step, "
            f"{new.errors:,.0f} of its {new.requests:,.0f} calls failed, against "
            f"{old.errors:,.0f} of {old.requests:,.0f}."
        )
        if new.errors and (status := next(iter(new.by_status()))) != UNKNOWN:
            why += f" The most frequent status was {status}."
    elif finding.signal == "client_errors":
        why = (
            f"Version {version} returns many more client errors, such as 404, than the old "
            f"version. In this step, it did so for {new.client_errors:,.0f} of "
            f"{new.requests:,.0f} calls, against {old.client_errors:,.0f} of {old.requests:,.0f}."
        )
    elif finding.signal == "overdue":
        why = (
            f"Version {version} hangs more often than the old version. In this step, "
            f"{new.overdue:,.0f} of its calls had no response after {OVERDUE_S} s, against "
            f"{old.overdue:,.0f}."
        )
    else:
        why = f"Version {version} is slower than the old version."
        new_ms, old_ms = _figures(new).p90_ms, _figures(old).p90_ms
        if new_ms is not None and old_ms is not None:
            why += f" In this step, its p90 was {new_ms:,g} ms, against {old_ms:,g} ms."
    return f"{why} Reported by: {', '.join(new.sources)}." if new.sources else why


def status_of(service: str, rule: RoutingRule, now_ms: int) -> RolloutStatus:
    """Return the status of a rule's rollout, without the figures that only ``Progress`` has."""
    rollout = rule.rollout
    assert rollout is not None
    held_ms = max(0, now_ms - rollout.since_ms)  # The writer's clock may be ahead.
    return RolloutStatus(
        service=service,
        version=rollout.version,
        state=rollout.state,
        why=rollout.why,
        steps=rollout.steps,
        step=rollout.step,
        shares=rule.shares,
        started_ms=rollout.started_ms,
        hold_ms=rollout.hold_ms,
        hold_left_ms=max(0, rollout.hold_ms - held_ms) if rollout.state == "running" else 0,
        disputed_by=rollout.disputed_by,
    )


def _figures(sums: Sums) -> VersionFigures:
    buckets = sums.quantile_bucket(0.5), sums.quantile_bucket(0.9)
    p50_ms, p90_ms = (
        None if each is None else float(f"{upper_bound_s(ceil(each)) * 1000:.2g}")
        for each in buckets
    )
    requests, errors = round(sums.requests), round(sums.errors)
    return VersionFigures(
        requests, errors, p50_ms, p90_ms, tuple(sums.sources), sums.unaccounted_share
    )
