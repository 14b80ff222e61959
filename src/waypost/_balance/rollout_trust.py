"""Decides whether a consumer leaves a failing canary to the rollout, or avoids it by itself.

A canary is the new version of a rollout. The registry rolls it back if the consumers report that
its calls fail. If a consumer ejected the canary at the first failures, the registry would see too
few of them to decide. A consumer therefore keeps calling the canary, except in two cases:

- The consumer's reports do not reach the rollout.
- The canary has failed for so long that the rollout should have been rolled back.
"""

from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outliers import FAILING
from waypost._protocol.routing.rules import RoutingRule

FAILING_SECONDS_MAX: Final = 20
"""The number of seconds with failures of the canary after which the pool may eject that version.

A rollout needs at most four report intervals and about 20 failures for its verdict. If the rule has
not changed by then, the registry cannot write, or it ignores or lacks this consumer's reports.
"""


class RolloutTrust:
    """Tracks whether one pool relies on the rollout of its service."""

    def __init__(self) -> None:
        self._rule: RoutingRule | None = None
        self._canary: str | None = None
        """The new version of this site's active rollout, if there is one."""
        self._can_report = True
        """Whether the rollout learns the outcomes of this pool's calls."""
        self._failing_seconds_left = 0
        self._next_second_ns = 0
        """The time from which a failure of the canary uses up another second."""

    @property
    def is_trusted(self) -> bool:
        """Whether a rollout is active, and can be relied on to roll a failing canary back."""
        return self._canary is not None and self._can_report and self._failing_seconds_left > 0

    def set_rule(self, rule: RoutingRule | None, *, can_report: bool) -> None:
        """Set the service's routing rule. Any change of the rule restarts the count of seconds."""
        if rule != self._rule:
            self._failing_seconds_left = FAILING_SECONDS_MAX
        self._rule = rule
        self._can_report = can_report
        # The rollout of another site gets no reports from this one.
        self._canary = None if rule is None or rule.is_remote else rule.canary

    def note_failure(self, endpoint: TrackedEndpoint, now_ns: int) -> bool:
        """Record a failed or rejected call. Return True if it uses up the last second."""
        is_canary = endpoint.instance.version == self._canary
        is_failing_canary = is_canary and endpoint.error_rate > FAILING
        is_new_second = now_ns >= self._next_second_ns
        if not (is_failing_canary and is_new_second and self._failing_seconds_left > 0):
            return False

        self._failing_seconds_left -= 1
        self._next_second_ns = now_ns + 1_000_000_000
        return self._failing_seconds_left == 0
