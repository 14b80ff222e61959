"""A service's routing rule, which splits its traffic between versions, and the rule's rollout.

A service has at most one rule. The rule is replicated state, and its shares do not depend on the
number of instances. A rollout is part of the rule, so a single write changes both.
"""

from collections.abc import Collection
from typing import Final, Literal

import msgspec

from waypost.model import Revision

PIN_HEADER: Final = "waypost-version"
"""The request header that selects a version, if the rule allows it."""

RolloutState = Literal["running", "paused", "completed", "rolled_back", "aborted"]


class Rollout(msgspec.Struct, frozen=True):
    """The plan and the progress of a gradual move to one version."""

    version: str
    """The version that is being rolled out."""
    baseline: dict[str, float]
    """The shares before the rollout, in percent. A rollback restores them."""
    steps: tuple[float, ...]
    """The increasing shares of the new version, in percent."""
    hold_ms: int
    """The minimum duration of each step."""
    step: int = 0
    """The index of the current step, or of the step at which the rollout ended."""
    state: RolloutState = "running"
    why: str = ""
    """The reason for the state, or "" while the rollout is running."""
    since_ms: int = 0
    """The cluster time at which the step or the state last changed."""
    overruled: tuple[str, ...] = ()
    """The identities whose reports an operator has excluded by resuming the rollout."""
    disputed_by: str = ""
    """The identity whose unconfirmed reports have paused the rollout, if any."""

    @property
    def is_active(self) -> bool:
        """Whether the rollout has not ended, so that the versions are still being compared."""
        return self.state in ("running", "paused")


class RoutingRule(msgspec.Struct, frozen=True):
    """The share of a service's calls that each version receives."""

    shares: dict[str, float]
    """The percentage for each version. They add up to 100, and an unlisted version has 0."""
    allows_pinning: bool = False
    """Whether ``PIN_HEADER`` may select a version, including one without a share."""
    rollout: Rollout | None = None
    """The rollout that set the shares, or None if an operator set them."""
    revision: Revision = 0
    """The revision at which the rule was stored."""

    def shares_among(self, available: Collection[str]) -> dict[str, float]:
        """Return each version's fraction of the calls, given the versions that can serve them.

        The share of an unavailable version goes to the others in proportion. The result is empty
        if no version with a share is available. Calls then ignore the rule, because any instance
        is better than none.
        """
        shares = {
            version: share
            for version, share in self.shares.items()
            if share and version in available
        }
        total = sum(shares.values())
        return {version: share / total for version, share in shares.items()}
