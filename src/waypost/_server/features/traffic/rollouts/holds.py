"""The times for which a canary runs. All of them count only while it has a healthy instance."""

from typing import Final

from waypost._protocol.routing.rollout_plan import RolloutPlan

SHORT_STEP_MS: Final = 10_000
"""The default hold of each step but the last. Every caller reports twice in this time."""
LAST_STEP_MS: Final = 80_000
"""The default hold of the last step. At one call a second, the canary gets about 40 calls in it."""
CHECKED_STEP_MS: Final = 55_000
"""The default hold under an external check, whose metrics need time to show a step's effect."""
SILENCE_MS: Final = 60_000
"""The time without a call after which a canary is unlikely to get any calls by waiting."""
SILENT_CANARY_MS: Final = 30_000
"""The default length of the canary of a silent service, which can still show an early crash."""
SUSPECTED_STEP_MS: Final = 55_000
"""The time up to which suspicion extends an early step. A small share proves a fault too slowly."""
SUSPECTED_CANARY_MS: Final = 600_000
"""The time up to which suspicion extends a canary. Kubernetes waits as long for a Deployment."""
RESTARTED_CANARY_MS: Final = 330_000
"""The default length of a canary after a restart. A crash once a minute recurs twice in it."""


def hold_of(plan: RolloutPlan, step: int, *, is_silent: bool = False) -> int:
    """Return the shortest time of a step in milliseconds. The first step includes the warm-up.

    ``is_silent`` is True if nobody has called the service for ``SILENCE_MS``.
    """
    warm_up_ms = plan.warm_up_ms if step == 0 else 0
    if plan.hold_ms is not None:
        return warm_up_ms + plan.hold_ms
    if plan.check_url:
        return warm_up_ms + CHECKED_STEP_MS
    if step + 1 < len(plan.steps):
        return warm_up_ms + SHORT_STEP_MS

    # A plan that requires evidence would reject the version for the calls that it did not await.
    if is_silent and not plan.require_evidence:
        return warm_up_ms + max(SHORT_STEP_MS, SILENT_CANARY_MS - step * SHORT_STEP_MS)
    return warm_up_ms + LAST_STEP_MS


def holds_before(plan: RolloutPlan, step: int) -> int:
    """Return the sum of the holds before a step, in milliseconds."""
    return sum(hold_of(plan, earlier) for earlier in range(step))


def length_after_restart(plan: RolloutPlan) -> int:
    """Return the shortest time of a canary that has restarted, in milliseconds."""
    doubled_ms = 2 * holds_before(plan, len(plan.steps))
    return max(doubled_ms, RESTARTED_CANARY_MS) if plan.hold_ms is None else doubled_ms
