"""Compare the restarts of a canary, the new version in a rollout, with those of the old version."""

from typing import Final

from waypost._protocol.routing.rules import RoutingRule
from waypost._server.features.traffic.rollouts.fleet import Restarts

RESTARTS_MAX: Final = 3
"""The restarts that fail a version. One or two can be the fault of a machine."""
RESTARTED_SHARE_MAX: Final = 0.25
"""The restarts per instance that fail a large fleet, which always has some restarts."""


class RestartComparison:
    """The restarts of both versions during one rollout.

    The canary's *excess* is the number of its restarts that the old version's rate does not
    explain. The limit on the excess is ``RESTARTS_MAX``, or more if the canary has many instances.
    """

    def __init__(self, rule: RoutingRule, new_version: str) -> None:
        self.new = Restarts(lambda version: version == new_version)
        self.old = Restarts(rule.accepts)
        self.count_when_healthy = 0
        """The canary's number of restarts when it last had a healthy instance."""

    @property
    def is_fault(self) -> bool:
        """Whether the excess has reached the limit."""
        return self._share_of_limit() >= 1

    @property
    def has_excess(self) -> bool:
        """Whether the excess is one restart, or the same share of a higher limit."""
        return self._share_of_limit() >= 1 / RESTARTS_MAX

    def _share_of_limit(self) -> float:
        # Twice the old version's rate is allowed, because the counts are small and noisy.
        explained = 2 * self.old.count * self.new.instances / self.old.instances
        excess = self.new.count - explained
        limit = max(RESTARTS_MAX, RESTARTED_SHARE_MAX * self.new.instances)
        return excess / limit
