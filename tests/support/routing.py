"""Rollouts for tests that write a routing rule themselves."""

from typing import Any

from waypost._protocol.rollout_plan import DURATION_MS_MAX, RolloutPlan
from waypost._protocol.routing import Rollout


def lasting_rollout(version: str, old: str, **progress: Any) -> Rollout:
    """Return a rollout that a node leaves as it is, even without instances or reports."""
    plan = RolloutPlan(steps=(5.0, 100.0), stall_timeout_ms=DURATION_MS_MAX)
    return Rollout(version, {old: 100.0}, plan, ends_ms=2**52, **progress)
