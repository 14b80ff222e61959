"""Decide whether a version is accepted, is a canary or is rejected.

Each function takes a service's routing rule and returns the next one. A rollout can be started
before its canary has registered, but it begins only with that registration. The argument
``running`` maps each version with an instance that is not draining to its number of healthy
instances, which may be 0.

The catalog calls ``after_registration`` in the log entry that registers an instance, so neither a
consumer nor a readiness probe can see a new version before its rule. Operators and the rollout
controller use the other functions. ``docs/explanation/rollouts.md`` states the rules for users.
"""

from collections.abc import Collection, Mapping
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import Rollout, RolloutLabel, RolloutState, RoutingRule
from waypost.model._limits import WHY_CHARS_MAX

# A rule remembers this many accepted versions, and as many rejected ones. A Kubernetes Deployment
# keeps ten revisions too.
REMEMBERED: Final = 10

Running = Mapping[str, int]


def is_new(rule: RoutingRule, version: str) -> bool:
    """Return True if a version has no verdict, and is not the canary. "" is never new."""
    return version not in ("", rule.canary, *rule.accepted, *rule.rejected)


def after_registration(
    rule: RoutingRule, version: str, running: Running, declared: DeclaredService, now_ms: int
) -> list[RoutingRule]:
    """Return the rules to store, in order, when a new version registers its first instance.

    If an earlier matter must be settled first, the list starts with the rule that settles it. The
    function then calls itself to judge the new version under that rule.
    """
    if running and all(other in rule.rejected for other in running):
        # Only rejected versions are running, so the team has chosen to keep them. Accept them
        # first, or the first instance of the new version would get all calls.
        rule = accepting(rule, running)
        return [rule, *after_registration(rule, version, running, declared, now_ms)]

    rollout = rule.active_rollout
    if rollout is not None and rollout.version == version:  # The rollout awaits this version.
        return [begun(rule, running, now_ms)]

    # A canary needs automatic rollouts, another version to compare with, and no operator's split.
    can_have_canary = declared.automatic and bool(running) and not rule.shares
    # A running version only looks new, because it has run for so long that the rule forgot it.
    is_already_running = version in running
    if not can_have_canary or is_already_running:
        rule = accepting(rule, [version])
        has_skipped_canary = declared.automatic and not is_already_running
        return [_mark_unmeasured(rule, version) if has_skipped_canary else rule]

    if rollout is not None:  # End the rollout of the other version first.
        rule = overtaken(rule, version, running, now_ms)
        return [rule, *after_registration(rule, version, running, declared, now_ms)]

    # Start an automatic rollout. ``may_skip`` lets ``after_first_health`` complete it at once.
    plan = declared.rollout or RolloutPlan()
    rule = started(rule, version, plan, declared.origin, now_ms).with_rollout(may_skip=True)
    return [begun(rule, running, now_ms)]


def after_first_health(rule: RoutingRule, now_ms: int, *, is_alone: bool) -> RoutingRule:
    """Return the rule for an automatic canary that has its first healthy instance.

    ``is_alone`` is True if no other version has a healthy or suspect instance. The service is then
    down, so a canary would protect no caller and would only delay the fix.
    """
    rule = rule.with_rollout(may_skip=False)
    assert rule.rollout is not None
    if not is_alone or rule.rollout.state == "paused":
        return rule
    why = f"No other version had a working instance, so version {rule.canary} needed no canary."
    return in_state(rule, "completed", why, now_ms, label="not measured")


def accepting(rule: RoutingRule, versions: Collection[str]) -> RoutingRule:
    """Return the rule with ``versions`` added or moved to the end of its accepted versions."""
    rule = _without_verdicts(rule, versions)
    named = [version for version in versions if version]
    accepted = (*rule.accepted, *named)
    return replace(rule, accepted=accepted[-REMEMBERED:])


def _mark_unmeasured(rule: RoutingRule, version: str) -> RoutingRule:
    others = (other for other in rule.unmeasured if other != version and other in rule.accepted)
    return replace(rule, unmeasured=(*others, version))


def _without_verdicts(rule: RoutingRule, versions: Collection[str]) -> RoutingRule:
    return replace(
        rule,
        accepted=tuple(version for version in rule.accepted if version not in versions),
        rejected=tuple(version for version in rule.rejected if version not in versions),
    )


def started(
    rule: RoutingRule, version: str, plan: RolloutPlan, origin: str, now_ms: int
) -> RoutingRule:
    """Return the rule with a new rollout, which waits for the first instance of its version."""
    # Two rollouts must differ in their start time, even within one millisecond.
    earliest_ms = rule.rollout.started_ms + 1 if rule.rollout else 0
    started_ms = max(now_ms, earliest_ms)
    rollout = Rollout(version, plan=plan, since_ms=now_ms, started_ms=started_ms, origin=origin)
    unmeasured = tuple(other for other in rule.unmeasured if other != version)
    return replace(_without_verdicts(rule, [version]), rollout=rollout, unmeasured=unmeasured)


def begun(rule: RoutingRule, running: Running, now_ms: int) -> RoutingRule:
    """Return the rule in which the first step has begun, because the canary has registered."""
    rollout = rule.rollout
    assert rollout is not None
    accepted_counts = {
        version: count for version, count in running.items() if rule.accepts(version)
    }
    rollout = replace(
        rollout,
        limit=rollout.plan.steps[0],
        old_instances=sum(accepted_counts.values()),
        since_ms=now_ms,
    )
    return replace(accepting(rule, accepted_counts), rollout=rollout)


def overtaken(rule: RoutingRule, version: str, running: Running, now_ms: int) -> RoutingRule:
    """End the active rollout of another version, because ``version`` is taking its place.

    The earlier canary is canceled if it has stopped, and is rolled back if anything speaks against
    it. Otherwise, it is accepted as "not measured".
    """
    rollout = rule.active_rollout
    if rollout is None or rollout.version == version:
        return rule

    why = f"Version {version} has overtaken version {rollout.version}."
    if rollout.has_failed:
        return in_state(rule, "rolled_back", rollout.why, now_ms, decided_by=rollout.decided_by)
    if rollout.version not in running:
        return in_state(rule, "canceled", why, now_ms)
    if rollout.state == "paused" or running[rollout.version] == 0:
        return in_state(rule, "rolled_back", f"{why} That canary was paused or unhealthy.", now_ms)
    if rollout.is_failing:
        return in_state(rule, "rolled_back", f"{why} That canary failed most calls.", now_ms)
    if rollout.plan.require_evidence:
        return in_state(rule, "rolled_back", f"{why} The plan requires evidence.", now_ms)
    return in_state(rule, "completed", why, now_ms, label="not measured")


def canceled(rule: RoutingRule, version: str, now_ms: int) -> RoutingRule:
    """Return the rule in which a version that has stopped is neither a canary nor accepted."""
    rollout = rule.active_rollout
    if rollout is not None and rollout.version == version:
        why = f"Version {version} was stopped before its verdict."
        return in_state(rule, "canceled", why, now_ms)
    return _without_verdicts(rule, [version]) if version in rule.accepted else rule


def in_state(
    rule: RoutingRule,
    state: RolloutState,
    why: str,
    now_ms: int,
    *,
    label: RolloutLabel = "",
    decided_by: tuple[str, ...] = (),
) -> RoutingRule:
    """Return the rule with its rollout in another state, and with the verdict of that state."""
    assert rule.rollout is not None
    version = rule.rollout.version
    rule = rule.with_rollout(
        state=state, why=why[:WHY_CHARS_MAX], label=label, since_ms=now_ms, decided_by=decided_by
    )

    if state in ("rolled_back", "aborted"):
        return replace(rule, rejected=(*rule.rejected, version)[-REMEMBERED:])
    if state != "completed":
        return rule
    rule = accepting(rule, [version])
    return _mark_unmeasured(rule, version) if label == "not measured" else rule
