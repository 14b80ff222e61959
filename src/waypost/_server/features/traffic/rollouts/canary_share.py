"""Follow the share of the calls that a canary, the new version in a rollout, gets and may get.

Shares are in percent. A ``Fleet`` has the service's instances at one time.
"""

from collections.abc import Mapping
from typing import Final

from waypost._protocol.reports.traffic import REPORT_S
from waypost._protocol.routing.rules import Rollout, RoutingRule
from waypost._server.features.traffic.rollouts.fleet import Fleet
from waypost._server.features.traffic.rollouts.timers import TICK_MS_MAX

_HEARD_ALL_MS: Final = round(2 * REPORT_S * 1000) + TICK_MS_MAX
"""The time after which every active consumer has reported, even if a report was delayed."""


class CanaryShare:
    """The current share of one canary, and the limit on it."""

    def __init__(self, rollout: Rollout) -> None:
        self._version = rollout.version
        self._old_instances_max = rollout.old_instances
        """The most healthy old instances so far. An autoscaler may add some beside the canary."""
        self._percent = 0.0
        self._rising_until_ms = 0
        """The time until which reports can include calls from before a rise of the share."""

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
