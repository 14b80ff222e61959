"""Decide whether the result of a check is written to the log.

A result that confirms the current status causes no write. A different status is written once enough
consecutive results agree on it (see ``schedule.judge``). There are three exceptions:

- The first result of a check is written at once.
- A new target has a grace period of one interval, in which failures do not change its status.
- A critical check is written again when the cause of its failure changes.
"""

import asyncio
from collections.abc import Callable

from waypost._protocol.health_checks import DIALLED_KINDS, CheckState
from waypost._server.catalog.checks import confirmed_by
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.proposals import Proposals
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.features.checks.schedule import (
    RECHECKS_LAST_MS,
    appears_in_s,
    is_other_failure,
    judge,
    recheck_s,
    second_s,
)
from waypost._server.registry.node import Node


class ResultJudge:
    """Reports the results that change a check, and requests earlier probes where they help."""

    def __init__(
        self,
        node: Node,
        proposals: Proposals,
        is_shared: Callable[[RosterEntry], bool],
        probe_in: Callable[[RosterEntry, float], None],
    ) -> None:
        """Create the object.

        Args:
            node: The node that runs the checks.
            proposals: Writes the results to the log.
            is_shared: Returns True if another member can probe a check's target as well.
            probe_in: Schedules a check's next probe after a delay in seconds.
        """
        self._node = node
        self._proposals = proposals
        self._is_shared = is_shared
        self._probe_in = probe_in
        self._loop = asyncio.get_running_loop()

    def take(self, entry: RosterEntry, result: ProbeResult, *, is_sure: bool) -> None:
        """Report a result, or schedule another probe to confirm it.

        ``is_sure`` is True for a result that comes from the catalog, and not from a probe. Such a
        result needs no confirmation and gets no grace period.
        """
        state = self._proposals.state_of(entry)
        if state is None or entry.is_proposing:
            return

        grace_left_s = entry.grace_ends_s - self._loop.time()
        if grace_left_s > 0 and result.status == "critical" and not is_sure:
            self._tolerate_in_grace(entry, state, result, grace_left_s)
            return

        check = state.check
        is_first = self._counts_as_first(entry, state, result)
        entry.grace_ends_s = 0.0
        is_streak_complete, entry.streak = judge(check, state.status, result.status, entry.streak)
        is_decided = is_first or is_streak_complete

        is_first_failure = entry.streak == -1
        if result.is_unreachable and is_first_failure and self._is_shared(entry):
            # Only one member has failed to reach the target so far. Wait for another to confirm it.
            is_decided = False

        if result.status == "critical" and not result.is_slow and self._keeps_service_down(entry):
            self._probe_in(entry, recheck_s(check))  # Notice the service's recovery sooner.

        is_sure_change = is_sure and result.status != state.status
        is_first_deviation = abs(entry.streak) == 1
        if is_decided or is_sure_change or _has_new_cause(state, result):
            self._proposals.report(entry, result)
        elif is_first_deviation and check.kind != "alias" and not entry.probes:
            # Probe again soon to confirm the result, instead of waiting for a full interval.
            since_s = self._loop.time() - entry.began_s
            self._probe_in(entry, max(0.0, second_s(check) - since_s))

    def _tolerate_in_grace(
        self, entry: RosterEntry, state: CheckState, result: ProbeResult, grace_left_s: float
    ) -> None:
        """Handle the failure of a new target, which may not be listening yet."""
        # A new check starts as critical. Store its first output, so that users can see why.
        if not state.output and state.status == "critical":
            self._proposals.report(entry, result)
        self._probe_in(entry, appears_in_s(state.check, grace_left_s))

    def _counts_as_first(self, entry: RosterEntry, state: CheckState, result: ProbeResult) -> bool:
        """Return True if a result is reported at once, because no earlier one is trusted."""
        ends_grace = entry.grace_ends_s > 0
        if not state.output or ends_grace:
            return True
        # After a restore from a backup, a good result confirms that the instances still exist.
        return result.status != "critical" and bool(confirmed_by(self._node.catalog, state))

    def _keeps_service_down(self, entry: RosterEntry) -> bool:
        """Return True if a failing check belongs to the only instance, and the failure is new."""
        node = self._node
        state = entry.state
        service, _, _, _ = entry.key
        is_alone = len(node.catalog.services.by_name.get(service, ())) == 1
        age_ms = node.writes.cluster_ms(node.clock()) - state.since_ms

        if state.status == "critical":
            is_new = age_ms < RECHECKS_LAST_MS
        else:
            # Wait until the check is about to turn critical. Faster probes before that would
            # shorten the outage that ``down_after`` is meant to tolerate.
            failures_in_a_row = -entry.streak
            is_new = failures_in_a_row >= state.check.down_after
        return is_alone and is_new and state.check.kind in DIALLED_KINDS


def _has_new_cause(state: CheckState, result: ProbeResult) -> bool:
    """Return True if a check stays critical, but its stored state no longer says why."""
    if state.status != "critical" or result.status != "critical":
        return False

    if state.has_timed_out:
        has_cause_ended = not result.is_slow
    else:
        has_cause_ended = state.is_silent and not result.is_silent
    has_begun_to_answer = result.is_answered and not state.has_failed
    if has_cause_ended or has_begun_to_answer:
        return True
    return is_other_failure(state.check, state.output, result.output)
