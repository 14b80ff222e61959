"""Decide which version of a service with ``automatic = true`` is rolled out next.

The catalog has already kept the calls away from new versions (``catalog/releases.py``). They are
rolled out one at a time, in the order in which they appeared, so the latest one ends up with the
calls. A version is new only until a rule lists it, so it gets one automatic rollout at most.

A version is *held* if it was deployed, but gets no calls and has no rollout. The rule lists these
versions, so that all nodes report the same ones.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from msgspec.structs import replace

from waypost._protocol.preference import tiers_of
from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.routing import RoutingRule
from waypost._server.catalog.releases import adopted
from waypost._server.catalog.tables.releases import Releases
from waypost._server.features.traffic.rollouts.cleanup import REVERTED_MS
from waypost._server.features.traffic.rollouts.fleet import Fleet, count_of
from waypost._server.features.traffic.rollouts.transitions import is_returning
from waypost.model._limits import RULE_ITEMS_MAX

HELD_MS: Final = 15_000
"""How long a usable version waits until it is reported. A node that has just started needs 10 s."""
VERSIONS_MAX: Final = 256
"""The number of running versions that are considered, which bounds the work of each decision."""


class Automatic:
    """Watches the versions of one service."""

    def __init__(self) -> None:
        self._waiting_ms: dict[str, int] = {}
        """The time since which each version has been waiting for calls."""
        self._unshared_ms: int | None = None
        """The time since which only versions without a share have been usable."""

    def next_rule(
        self,
        rule: RoutingRule,
        releases: Releases,
        fleet: Fleet,
        now_ms: int,
        start: Callable[[str], RoutingRule | None],
    ) -> RoutingRule | None:
        """Return the rule that should replace one without an active rollout, or None to keep it.

        ``start`` returns the rule that begins a version's rollout, or None if none can begin.
        """
        usable, shared = fleet.usable, [name for name, share in rule.shares.items() if share]
        new = [name for name in _versions(fleet) if fleet.healthy[name] and releases.is_new(name)]
        if count_of(shared, usable) or not usable:
            self._unshared_ms = None
            can_start = new and count_of(shared, fleet.healthy) and not is_returning(rule)
            return start(new[0]) if can_start else None
        if new:  # The version already gets the calls, and there is nothing to compare it with.
            return adopted(rule, {new[0]: 1})
        if self._unshared_ms is None:
            self._unshared_ms = now_ms
        # An earlier version was deployed again. A failed one must yield when the old one returns.
        failed = {releases.rolled_back or None}
        if rule.rollout is not None and rule.rollout.state != "completed":
            failed.add(rule.rollout.version)
        others = {name: usable[name] for name in _versions(fleet) if usable[name]}
        others = {name: count for name, count in others.items() if name not in failed}
        is_settled = now_ms - self._unshared_ms >= REVERTED_MS
        return adopted(rule, others) if others and is_settled else None

    def with_held(
        self, rule: RoutingRule, releases: Releases, plan: RolloutPlan, fleet: Fleet, now_ms: int
    ) -> RoutingRule | None:
        """Return the rule with the versions that are held now, or None if it lists them already."""
        versions, usable = _versions(fleet), fleet.usable
        called = next(iter(tiers_of(rule, filter(usable.__getitem__, versions))), ())
        in_use = rule.versions_in_use.union(called)

        def is_waiting(version: str) -> bool:
            # The instances that a release leaves behind are normal, and are not reported.
            is_deployed = fleet.usable_since_ms.get(version, 0) > releases.retired_ms
            return is_deployed or version in rule.held or releases.is_new(version)

        def is_held(version: str) -> bool:
            # A version without a usable instance may still be starting.
            limit_ms = plan.stall_timeout_ms
            if usable[version]:
                limit_ms = min(limit_ms, HELD_MS)
            return version in rule.held or now_ms - self._waiting_ms[version] >= limit_ms

        waiting = [name for name in versions if name not in in_use and is_waiting(name)]
        self._waiting_ms = {name: self._waiting_ms.get(name, now_ms) for name in waiting}
        held = tuple(sorted(islice(filter(is_held, waiting), RULE_ITEMS_MAX)))
        return replace(rule, held=held) if held != rule.held and rule.has_shares else None


def _versions(fleet: Fleet) -> list[str]:
    """Return the versions that run, beginning with the one whose instances registered first."""
    arrivals = fleet.arrivals
    return sorted(islice(arrivals, VERSIONS_MAX), key=arrivals.__getitem__)
