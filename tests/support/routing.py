"""Rollouts for tests that write a routing rule themselves."""

from typing import Any

from waypost._protocol.rollout_plan import DURATION_MS_MAX, RolloutPlan
from waypost._protocol.routing import Rollout


def lasting_rollout(version: str, **fields: Any) -> Rollout:
    """Return a rollout at a step of 5%, which a node leaves as it is. Write it with ``cas``."""
    plan = RolloutPlan(hold_ms=DURATION_MS_MAX, stall_timeout_ms=DURATION_MS_MAX)
    return Rollout(version, **{"limit": 5.0, "plan": plan, "callers": ()} | fields)
