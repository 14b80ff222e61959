"""Probe timing, and the number of consecutive results needed to change a check's status.

By default a failure needs two consecutive failed probes, yet it is detected within the interval
plus the timeout. To achieve this, the first probe starts early enough for a confirmation probe to
start in the same interval, without waiting for the first to complete. Each probe gets its full
timeout, so a slow but healthy target passes. Further probes do not start early, because a check
that requires five consecutive failures is meant to tolerate an outage of a few intervals.

A program often registers, or changes its port, shortly before it starts listening. A new target
therefore gets a grace period of one interval, during which it is probed with increasing delays and
failures are ignored.

These functions are pure. The caller passes in times and random numbers.
"""

import re
from typing import Final

from waypost._base.protocol.health_checks import (
    DIALLED_KINDS,
    SEVERITIES,
    Check,
    CheckState,
    CheckStatus,
    cut_output,
)

# The ratio of a check's interval to the delay before a confirmation probe. Regular probes start
# earlier by this delay, so a short delay keeps the probe rate close to the configured rate.
CONFIRMATION_SHARE: Final = 20
# The longest delay before a failed probe is repeated, regardless of the check's interval.
CONFIRMATION_S_MAX: Final = 1.0
# The shortest delay between probes in a new target's grace period. It avoids flooding a target that
# is still starting.
SOON_S: Final = 0.25

# The lower bound of the random factor that is applied to the time between probes. This jitter
# prevents many checks from running at the same time.
EARLIEST: Final = 0.94

# The upper bound of the random factor that is applied to the time between probes. The bound is
# below 1, so that a probe still starts within the interval if its timer fires slightly late.
LATEST: Final = 0.99

# How many times per interval a service's only instance is probed after it has failed. These probes
# notice the service's recovery sooner than the regular probes would.
_RECOVERY_PROBES_PER_INTERVAL: Final = 5

# The minimum time between those probes, which bounds their load. It is HAProxy's default interval.
_RECOVERY_INTERVAL_S_MIN: Final = 2.0

# How long they continue. After a longer outage, one more interval matters little.
RECOVERY_PROBES_LAST_MS: Final = 300_000

# The part of an output that quotes the target, and may differ in every response.
_QUOTED: Final = re.compile(r" (?:Location|Output): .*", re.DOTALL)


def confirmation_delay_s(check: Check) -> float:
    """Return the delay in seconds from the start of a probe to its confirmation probe."""
    return min(CONFIRMATION_S_MAX, check.interval_ms / 1000 / CONFIRMATION_SHARE)


def next_s(check: Check, fraction: float) -> float:
    """Return the seconds between the starts of two regular probes.

    ``fraction`` is a random number between 0 and 1 that adds jitter. The result plus
    ``confirmation_delay_s`` is always less than the check's interval.
    """
    room_s = check.interval_ms / 1000 - confirmation_delay_s(check)
    return room_s * (EARLIEST + (LATEST - EARLIEST) * fraction)


def recovery_interval_s(check: Check) -> float:
    """Return the seconds until the next probe, while a check's failure keeps its service down."""
    interval_s = next_s(check, 0)
    return min(
        interval_s, max(_RECOVERY_INTERVAL_S_MIN, interval_s / _RECOVERY_PROBES_PER_INTERVAL)
    )


def grace_delay_s(check: Check, left_s: float) -> float:
    """Return the seconds until the next probe of a new target that has not responded yet.

    ``left_s`` is the remaining time in the target's grace period, which lasts one interval. The
    delay equals the part of that period that has passed, so it doubles with each probe.
    """
    return min(left_s, max(SOON_S, check.interval_ms / 1000 - left_s))


def needs_confirmation(state: CheckState, streak: int, *, is_shared: bool = False) -> bool:
    """Return True if a confirmation probe may start while the first probe is still running.

    It speeds up failure detection if the check is not critical yet and needs more than one failure
    to become critical. ``is_shared`` means that another member can probe the target. A timeout then
    always needs two failures, because the first may be the probing member's own fault. Script
    checks never run in parallel. ``update_streak`` defines ``streak``.
    """
    if state.check.kind == "script":
        return False

    has_result = bool(state.output)
    is_known_good = has_result and state.status != "critical"
    has_failed_before = streak < 0
    needs_two_failures = is_shared or state.check.down_after > 1
    return is_known_good and not has_failed_before and needs_two_failures


def is_other_failure(check: Check, known: str, latest: str) -> bool:
    """Return True if the outputs of two failed probes name different causes.

    The outputs of a script are never compared, because they may differ in every run.
    """
    known_cause = _QUOTED.sub("", cut_output(known))
    latest_cause = _QUOTED.sub("", cut_output(latest))
    return check.kind in DIALLED_KINDS and known_cause != latest_cause


def update_streak(
    check: Check, known: CheckStatus, latest: CheckStatus, streak: int
) -> tuple[bool, int]:
    """Return whether the status should change from ``known`` to ``latest``, and the new streak.

    The streak counts consecutive results that differ from the known status. It is positive for
    better results and negative for worse ones. A result that matches the known status, or differs
    in the opposite direction, restarts the count. For example, two critical results of a passing
    check give the streaks -1 and -2, and the second one changes the status if ``down_after`` is 2.
    """
    if latest == known:
        return False, 0
    if SEVERITIES[latest] > SEVERITIES[known]:
        streak = min(streak, 0) - 1
        return -streak >= check.down_after, streak
    streak = max(streak, 0) + 1
    return streak >= check.up_after, streak
