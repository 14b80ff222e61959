"""The times for which a canary lasts.

By default, a rollout of three steps has holds of 10 s, 10 s and 80 s. Time counts only while the
canary has a healthy instance.
"""

from typing import Final

from waypost._base.protocol.routing.rollout_plan import RolloutPlan

# The default hold of each step but the last. Every caller reports twice in this time.
SHORT_STEP_MS: Final = 10_000
# The default hold of the last step. At one call a second, the canary gets about 40 calls in it.
LAST_STEP_MS: Final = 80_000
# The default hold under an external check, whose metrics need time to show a step's effect.
CHECKED_STEP_MS: Final = 55_000
# After this time without a call, a service counts as idle, and is unlikely to get calls soon.
IDLE_MS: Final = 60_000
# The default sum of all holds of an idle service. An early crash still shows in this time.
IDLE_CANARY_MS: Final = 30_000
# The default time for which a canary stays on trial if one of its instances has restarted. One
# restart does not fail a version, but three can. An instance that crashes every minute or so has
# ample time to reach that number.
RESTARTED_CANARY_MS: Final = 330_000


def hold_of(plan: RolloutPlan, step: int, *, is_idle: bool = False) -> int:
    """Return a step's hold in milliseconds. The first step includes the plan's warm-up.

    ``is_idle`` is True if nobody has called the service for ``IDLE_MS``.
    """
    warm_up_ms = plan.warm_up_ms if step == 0 else 0
    if plan.hold_ms is not None:
        return warm_up_ms + plan.hold_ms
    if plan.check_url:
        return warm_up_ms + CHECKED_STEP_MS
    if step + 1 < len(plan.steps):
        return warm_up_ms + SHORT_STEP_MS

    # An idle service gets a shorter last step, because waiting would bring no calls. A plan that
    # requires evidence keeps the full hold, because it rejects a version that had too few calls.
    if is_idle and not plan.require_evidence:
        remaining_ms = IDLE_CANARY_MS - step * SHORT_STEP_MS
        return warm_up_ms + max(SHORT_STEP_MS, remaining_ms)
    return warm_up_ms + LAST_STEP_MS


def holds_before(plan: RolloutPlan, step: int) -> int:
    """Return the sum of the holds before a step, in milliseconds."""
    return sum(hold_of(plan, earlier) for earlier in range(step))


def length_after_restart(plan: RolloutPlan) -> int:
    """Return the milliseconds for which a canary stays on trial after an instance has restarted.

    The holds are doubled, so that a crash that has occurred once during them has time to recur.
    """
    doubled_ms = 2 * holds_before(plan, len(plan.steps))
    return max(doubled_ms, RESTARTED_CANARY_MS) if plan.hold_ms is None else doubled_ms
