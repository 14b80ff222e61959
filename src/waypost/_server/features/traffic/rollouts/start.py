"""Build the rule that starts a rollout, for an operator or for an automatic start."""

from waypost._protocol.identities import ANYONE
from waypost._protocol.preference import tier_of, tiers_of
from waypost._protocol.rollouts import RolloutRequest
from waypost._protocol.routing import Rollout, RoutingRule
from waypost._server.features.traffic.rollouts.fleet import Fleet, count_of
from waypost._server.features.traffic.rollouts.transitions import (
    at_step,
    instances_needed,
    is_returning,
    with_share,
)
from waypost._server.features.traffic.rollouts.verdicts import UNREPORTED
from waypost._server.features.traffic.store import TrafficStore
from waypost.errors import Rejected


def started(
    request: RolloutRequest,
    rule: RoutingRule | None,
    fleet: Fleet,
    store: TrafficStore,
    origin: str,
    now_ms: int,
) -> RoutingRule:
    """Return the rule with the requested rollout, or raise ``Rejected`` if it cannot start."""
    service = request.service
    rule, version, plan = rule or RoutingRule({}), request.version, request.plan
    if (before := rule.rollout) is not None:
        if before.is_active and (before.version, before.plan) != (version, plan):
            raise Rejected(
                f"A rollout of version {before.version} is already in progress, with another "
                "plan. Wait for it to end, or abort it."
            )
        if before.is_active or (before.version == version and rule.shares.get(version) == 100):
            return rule
        if is_returning(rule):
            # The failed version would become a baseline, to which a rollback returns calls.
            raise Rejected(
                f"Version {before.version} has failed, but still has a share because the old "
                "version has shrunk. Start more old instances, or set a split."
            )
    baseline = _baseline(request, rule, fleet)
    rollout = Rollout(
        version,
        baseline,
        plan,
        has_begun=False,
        warning="" if store.is_reported(service) else UNREPORTED,
        since_ms=now_ms,
        # Two rollouts must differ in their start time, even within one millisecond.
        started_ms=max(now_ms, 0 if before is None else before.started_ms + 1),
        ends_ms=now_ms + plan.allowed_ms,
        old_instances=count_of(baseline, fleet.usable),
        callers=tuple(each or ANYONE for each in store.callers_of(service)),
        origin=origin,
    )
    rule = with_share(rule, rollout, 0)
    has_instances = fleet.healthy[version] >= instances_needed(rollout, 0)
    return at_step(rule, 0, now_ms) if has_instances else rule


def _baseline(request: RolloutRequest, rule: RoutingRule, fleet: Fleet) -> dict[str, float]:
    """Return the shares of the versions that receive the calls apart from the new one."""
    version = request.version
    best = next(iter(tiers_of(rule, sorted(fleet.usable.keys() - {version}))), None)
    if best is None or (
        version in fleet.usable and tier_of(rule, version) < tier_of(rule, best[0])
    ):
        raise Rejected(
            f"No version of {request.service!r} other than {version} receives traffic, so "
            "there is nothing to compare it with. Start the old version, or give it a share."
        )
    if rule.shares_among(best):
        weights = rule.shares_among(rule.shares.keys() - {version})
    else:
        weights = {old: fleet.usable[old] for old in best}
    total = sum(weights.values())
    return {old: 100 * weight / total for old, weight in weights.items()}
