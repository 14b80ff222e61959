"""Build the routing rule for a rollout's next step or state. The caller writes the rule."""

from collections import Counter
from collections.abc import Mapping
from itertools import islice
from math import ceil
from typing import Final

from msgspec.structs import replace

from waypost._protocol.preference import tiers_of
from waypost._protocol.routing import Rollout, RolloutState, RoutingRule
from waypost._server.features.traffic.rollouts.fleet import count_of
from waypost.model._limits import RULE_ITEMS_MAX, WHY_CHARS_MAX

OVERLOAD_MAX: Final = 1.5
"""The load per instance that a rollback gives the old version, relative to its initial load.

Autoscalers aim at about two thirds of an instance's capacity. This load therefore makes them add
instances, but can still be served.
"""
_NO_OLD_VERSION: Final = (
    "The new version still gets the calls until an instance of the old version is usable. Start "
    "the old version, or keep the new one with 'waypost split NAME VERSION=100'. If a rolling "
    "update has removed the old instances, deploy the next version beside the current one."
)


def instances_needed(rollout: Rollout, step: int) -> int:
    """Return the number of healthy instances that the new version needs for a step."""
    instances = rollout.plan.instances or rollout.old_instances
    return max(1, ceil(round(instances * rollout.plan.steps[step] / 100, 6)))


def with_share(rule: RoutingRule, rollout: Rollout, share: float) -> RoutingRule:
    """Return the rule in which the new version has a share, and the old versions have the rest."""
    shares = {old: part * (100 - share) / 100 for old, part in rollout.baseline.items()}
    shares[rollout.version] = share
    # The versions that earlier rollouts have replaced or rolled back stay the last resort.
    retired = (name for name, part in rule.shares.items() if not part and name not in shares)
    shares |= dict.fromkeys(islice(retired, max(0, RULE_ITEMS_MAX - len(shares))), 0.0)
    return replace(rule, shares=shares, rollout=rollout)


def at_step(
    rule: RoutingRule, step: int, now_ms: int, decided_by: tuple[str, ...] = ()
) -> RoutingRule:
    """Return the rule for the beginning of a step."""
    assert rule.rollout is not None
    rollout = replace(
        rule.rollout, step=step, has_begun=True, since_ms=now_ms, decided_by=decided_by
    )
    if step:
        rollout = replace(rollout, warning="")
    return with_share(rule, rollout, rollout.plan.share_at(step))


def in_state(
    rule: RoutingRule,
    state: RolloutState,
    why: str,
    now_ms: int,
    decided_by: tuple[str, ...] = (),
    disputed_by: str = "",
) -> RoutingRule:
    """Return the rule with its rollout in another state. A failure restores the old shares."""
    assert rule.rollout is not None
    rollout = replace(
        rule.rollout,
        state=state,
        why=why[:WHY_CHARS_MAX],
        warning="",
        since_ms=now_ms,
        decided_by=decided_by,
        disputed_by=disputed_by,
    )
    if rollout.is_active:
        return replace(rule, rollout=rollout)
    return with_share(rule, rollout, rollout.plan.steps[-1] if state == "completed" else 0)


def within_capacity(returned: RoutingRule, share_max: float, usable: Counter[str]) -> RoutingRule:
    """Leave the calls that a shrunken old version cannot serve on the new version, and warn.

    Args:
        returned: The rule of a rollout that was rolled back or aborted.
        share_max: The highest share that the new version may keep, in percent.
        usable: The number of usable instances of each version.
    """
    rollout = returned.rollout
    assert rollout is not None
    count, initial = count_of(rollout.baseline, usable), rollout.old_instances
    excess = max(0.0, round(100 - 100 * OVERLOAD_MAX * count / initial, 1))
    # Without any old instance, the calls reach the new version as the last resort.
    share = min(share_max, excess) if count and usable[rollout.version] else 0.0
    called = next(iter(tiers_of(with_share(returned, rollout, share), +usable)), ())
    warning = ""
    if not count and rollout.version in called:
        warning = _NO_OLD_VERSION
    elif count < initial:
        warning = f"The old version has shrunk from {initial} to {count} usable instances. "
        warning += "Start more of them."
    if share:
        warning += (
            f" Until then, version {rollout.version} keeps {share:g}% of the calls. To return "
            "all calls now, set the split."
        )
    return with_share(returned, replace(rollout, warning=warning), share)


def is_returning(rule: RoutingRule) -> bool:
    """Return True if a version that was rolled back or aborted still has a share."""
    rollout = rule.rollout
    has_failed = rollout is not None and rollout.state in ("rolled_back", "aborted")
    return rollout is not None and has_failed and bool(rule.shares.get(rollout.version))


def final_shares(rollout: Rollout) -> Mapping[str, float]:
    """Return the shares with which a rollout has ended."""
    share = rollout.plan.steps[-1] if rollout.state == "completed" else 0
    return with_share(RoutingRule({}), rollout, share).shares
