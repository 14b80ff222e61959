"""When a check is probed, and how many results in a row change its status.

A failure counts only if two probes in a row find it, and still it is known within the interval plus
the timeout.  For this, the first probe starts early enough that a second one can start within the
same interval, without waiting for the answer to the first.  Each probe has its whole timeout, so a
target that is slow but healthy passes.  Only the second probe is early: a check that needs five
failures in a row is meant to ignore a failure that ends within a few intervals.

A program often registers a moment before it listens, or moves to a new port a moment before it
opens it.  A new target therefore has one interval in which it may be missing.  Until then it is
probed less and less often, and a failure does not count.

These functions are pure: the caller passes times and random numbers.
"""

from typing import Final

from waypost._protocol.health_checks import SEVERITIES, Check, CheckState, CheckStatus

SECOND_SHARE: Final = 20
SECOND_S_MAX: Final = 1.0
SOON_S: Final = 0.25
EARLIEST: Final = 0.94
LATEST: Final = 0.99


def second_s(check: Check) -> float:
    """How long after the start of one probe another one may confirm or contradict it."""
    return min(SECOND_S_MAX, check.interval_ms / 1000 / SECOND_SHARE)


def next_s(check: Check, fraction: float) -> float:
    """How long after the start of one probe the next one starts; ``drawn`` spreads checks apart.

    Together with ``second_s`` this is less than the interval.
    """
    room_s = check.interval_ms / 1000 - second_s(check)
    return room_s * (EARLIEST + (LATEST - EARLIEST) * fraction)


def appears_in_s(check: Check, left_s: float) -> float:
    """How soon to probe a missing new target again, with ``left_s`` left of its interval."""
    return min(left_s, max(SOON_S, check.interval_ms / 1000 - left_s))


def needs_second(state: CheckState, streak: int) -> bool:
    """Whether a first failure would need a second one to count, so that both may run at once.

    A script never runs twice at once.
    """
    is_known_well = bool(state.output) and state.status != "critical"
    if state.check.kind == "script":
        return False
    return is_known_well and streak >= 0 and state.check.down_after > 1


def judge(check: Check, known: CheckStatus, found: CheckStatus, streak: int) -> tuple[bool, int]:
    """Return whether the status should change to what was found, and the new streak.

    The streak counts the results in a row that are better than the known status; worse ones count
    as negative numbers.  A result that confirms the known status, or differs from it in the other
    direction, starts the count anew.
    """
    if found == known:
        return False, 0
    if SEVERITIES[found] > SEVERITIES[known]:
        streak = min(streak, 0) - 1
        return -streak >= check.down_after, streak
    streak = max(streak, 0) + 1
    return streak >= check.up_after, streak
