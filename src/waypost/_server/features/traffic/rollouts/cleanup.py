"""Update the rule of a rollout that has ended, so that the rule does not become outdated.

The rule keeps its shares, so a later version receives no calls until it is rolled out. However, a
user may also replace the instances without a rollout. The shares would then send all calls to the
last instance of the replaced version, and later to any forgotten one. They are therefore removed
once other versions take over. The shares of 0 remain, so those versions stay the last resort.

A service that rolls out automatically keeps its shares, because they hold the next version back.
"""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from waypost._protocol.routing import Rollout, RoutingRule
from waypost._server.features.traffic.rollouts.fleet import count_of
from waypost._server.features.traffic.rollouts.transitions import is_returning, within_capacity

REVERTED_MS: Final = 300_000
"""How long only replaced versions must run until they count as deployed again.

A restart of the current version, or an outage of the registry, should end sooner.
"""


class Cleanup:
    """Watches the instances of a service whose rollout has ended."""

    def __init__(self) -> None:
        self._peak = 0
        """The most instances with a share since just before an unlisted version appeared."""
        self._reverted_ms: int | None = None
        """The time since which only replaced versions have usable instances."""

    def decide(
        self, rule: RoutingRule, usable: Counter[str], now_ms: int, *, keeps_shares: bool = False
    ) -> RoutingRule | None:
        """Return the rule that should replace the current one, or None to keep it."""
        rollout = rule.rollout
        assert rollout is not None
        if is_returning(rule):
            share = rule.shares[rollout.version]
            adjusted = replace(rule, rollout=replace(rollout, is_adjusted=True))
            returned = within_capacity(adjusted, share, usable)
            return returned if returned.shares[rollout.version] < share else None
        if rollout.warning and count_of(rollout.baseline, usable) >= rollout.old_instances:
            return _adjusted(rule, rule.shares)
        if keeps_shares:
            return None
        retired = {version: 0.0 for version, share in rule.shares.items() if not share}
        shared = count_of(rule.shares.keys() - retired, usable)
        unlisted = count_of(usable.keys() - rule.shares.keys(), usable)
        self._peak = max(self._peak, shared) if unlisted else shared
        # The instances may have left before the others appeared, or before this node watched them.
        is_remnant = 2 * shared <= min(unlisted, _full_size(rollout))
        is_shrinking = shared < self._peak or is_remnant
        if unlisted and shared <= unlisted and is_shrinking and retired != rule.shares:
            return _adjusted(rule, retired)
        failed = {} if rollout.state == "completed" else {rollout.version: 0.0}
        if shared or unlisted or not count_of(retired.keys() - failed, usable):
            self._reverted_ms = None
        elif self._reverted_ms is None:
            self._reverted_ms = now_ms
        elif now_ms - self._reverted_ms >= REVERTED_MS:
            return _adjusted(rule, failed)
        return None


def _full_size(rollout: Rollout) -> int:
    """Return the number of instances that served all calls when the rollout ended."""
    return (rollout.state == "completed" and rollout.plan.instances) or rollout.old_instances


def _adjusted(rule: RoutingRule, shares: dict[str, float]) -> RoutingRule:
    assert rule.rollout is not None
    return replace(rule, shares=shares, rollout=replace(rule.rollout, warning="", is_adjusted=True))
