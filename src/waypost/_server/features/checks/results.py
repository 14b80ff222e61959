"""Decide whether the result of a check is written to the log, and write it.

A result that matches the current status causes no write. A different status is written once its
streak is long enough. A streak of -2 means two results in a row that are worse than the status, and
+1 means one that is better. A check has one write at a time.

These results are written without waiting for a streak:

- The first result of a check, and the first one that counts for a new target.
- A good result that confirms instances which were restored from a backup.
- A changed status that is read from the catalog, like that of an alias check.
- A failure of a critical check whose cause has changed.

These results do not change the status yet:

- A failure during a new target's grace period, in which it may still be starting.
- The first failure to reach a target, if another cluster member can try as well.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._base.protocol.health_checks import DIALLED_KINDS, Check, CheckState
from waypost._base.protocol.native.commands import Command, Outcome, ReportCheck, encode_part
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.catalog.instances.checks import confirmed_by
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.features.checks.schedule import (
    RECOVERY_PROBES_LAST_MS,
    confirmation_delay_s,
    grace_delay_s,
    is_other_failure,
    recovery_interval_s,
    update_streak,
)
from waypost._server.registry.node import Node
from waypost.errors import WaypostError

log = logging.getLogger("waypost.health_checks")

# The delay before retrying a write that expires a TTL check or deregisters an instance. It gives
# the first attempt time to commit.
RETRY_S: Final = 1.0


class _WriteListener(msgspec.Struct, eq=False):
    """Waits for a check's status update to finish, and then allows the check's next update."""

    entry: RosterEntry
    probe_in: Callable[[RosterEntry, float], None]
    release: Callable[[], None]

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        self.release()
        self.entry.is_proposing = False
        self.entry.streak = 0
        # The target of an alias check may have changed again during the write.
        if self.entry.alias_service and self.entry.is_late:
            self.probe_in(self.entry, 0)

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        self.release()
        self.entry.is_proposing = False
        log.debug("The update for check %s was not committed: %s", self.entry.key, error)


class Results:
    """Reports the results that change a check, and requests earlier probes where they help."""

    def __init__(
        self,
        node: Node,
        is_held: Callable[[], bool],
        is_shared: Callable[[RosterEntry], bool],
        probe_in: Callable[[RosterEntry, float], None],
    ) -> None:
        """Create the object.

        Args:
            node: The node that runs the checks.
            is_held: Returns True from the loss of the quorum until the runner has discarded the
                results that it collected meanwhile. Nothing is proposed in that time.
            is_shared: Returns True if another member can probe a check's target as well.
            probe_in: Schedules a check's next probe after a delay in seconds.
        """
        self._node = node
        self._is_held = is_held
        self._is_shared = is_shared
        self._probe_in = probe_in
        self._loop = asyncio.get_running_loop()

    def take(self, entry: RosterEntry, result: ProbeResult, *, is_from_catalog: bool) -> None:
        """Report a result, or schedule another probe to confirm it.

        ``is_from_catalog`` is True if the result was read from the catalog, and not probed. Such a
        result needs no confirmation and gets no grace period.
        """
        state = self.state_of(entry)
        if state is None or entry.is_proposing:
            return

        grace_left_s = entry.grace_ends_s - self._loop.time()
        if grace_left_s > 0 and result.status == "critical" and not is_from_catalog:
            self._tolerate_in_grace(entry, state, result, grace_left_s)
            return

        is_decided = self._count(entry, state, result)
        if result.status == "critical" and not result.is_slow and self._keeps_service_down(entry):
            # Notice the service's recovery sooner.
            self._probe_in(entry, recovery_interval_s(state.check))

        is_catalog_change = is_from_catalog and result.status != state.status
        if is_decided or is_catalog_change or _has_new_cause(state, result):
            self.report(entry, result)
        else:
            self._schedule_confirmation(entry, state.check)

    def _count(self, entry: RosterEntry, state: CheckState, result: ProbeResult) -> bool:
        """Add a result to the streak and end the grace period. Return True to report the result."""
        needs_no_streak = self._needs_no_streak(entry, state, result)
        entry.grace_ends_s = 0.0
        is_streak_complete, entry.streak = update_streak(
            state.check, state.status, result.status, entry.streak
        )

        is_first_failure = entry.streak == -1
        if result.is_unreachable and is_first_failure and self._is_shared(entry):
            return False  # The fault may be this member's. Wait for another one to confirm it.
        return needs_no_streak or is_streak_complete

    def _schedule_confirmation(self, entry: RosterEntry, check: Check) -> None:
        """Probe again soon if a streak has just begun, instead of waiting for a full interval."""
        has_streak_begun = abs(entry.streak) == 1
        if has_streak_begun and check.kind != "alias" and not entry.probes:
            elapsed_s = self._loop.time() - entry.began_s
            self._probe_in(entry, max(0.0, confirmation_delay_s(check) - elapsed_s))

    def _tolerate_in_grace(
        self, entry: RosterEntry, state: CheckState, result: ProbeResult, grace_left_s: float
    ) -> None:
        """Handle the failure of a new target, which may not be listening yet."""
        # A new check starts as critical. Store its first output, so that users can see why.
        if not state.output and state.status == "critical":
            self.report(entry, result)
        self._probe_in(entry, grace_delay_s(state.check, grace_left_s))

    def _needs_no_streak(self, entry: RosterEntry, state: CheckState, result: ProbeResult) -> bool:
        """Return True if a result is reported at once, because no earlier one is trusted."""
        is_first_result = not state.output
        has_new_target = entry.grace_ends_s > 0
        if is_first_result or has_new_target:
            return True
        if result.status == "critical":
            return False

        # After a restore from a backup, a good result confirms that the instances still exist.
        instances_to_confirm = confirmed_by(self._node.catalog, state)
        return bool(instances_to_confirm)

    def _keeps_service_down(self, entry: RosterEntry) -> bool:
        """Return True if a failing check belongs to the only instance, and the failure is new."""
        node = self._node
        state = entry.state
        service, _, _, _ = entry.key
        is_alone = len(node.catalog.services.by_name.get(service, ())) == 1
        age_ms = node.writes.cluster_ms(node.clock()) - state.since_ms

        if state.status == "critical":
            is_new = age_ms < RECOVERY_PROBES_LAST_MS
        else:
            # Wait until the check is about to turn critical. Faster probes before that would
            # shorten the outage that ``down_after`` is meant to tolerate.
            failures_in_a_row = -entry.streak
            is_new = failures_in_a_row >= state.check.down_after
        return is_alone and is_new and state.check.kind in DIALLED_KINDS

    def report(self, entry: RosterEntry, result: ProbeResult) -> None:
        """Propose a new status and output for a check."""
        command = ReportCheck(
            *entry.key,
            result.status,
            result.output,
            is_silent=result.is_silent,
            has_timed_out=result.is_slow,
            is_answered=result.is_answered,
        )
        self.offer(entry, command)

    def offer(self, entry: RosterEntry, command: Command) -> None:
        """Propose a command for a check, unless the node is overloaded or has no quorum."""
        if self._is_held() or self._node.is_cut_off:
            return

        node = self._node
        part = encode_part([command])
        owner = node.catalog.owners.owner_of_check(entry.key)
        try:
            node.admit("register")
            # Count the write toward its owner's limit, until ``release`` is called.
            release = node.pending_results.begin(owner, 1, len(part))
        except WaypostError as error:
            log.debug("%s: %s", entry.key, error)
            if entry.state.check.kind != "ttl":  # An overdue TTL check has its own timer.
                self._probe_in(entry, RETRY_S)
            return

        entry.is_proposing = True
        node.writes.own.offer([command], _WriteListener(entry, self._probe_in, release))

    def state_of(self, entry: RosterEntry) -> CheckState | None:
        """Return the check's state in the catalog, which may be newer than ``entry.state``."""
        service, instance_id, node, check_id = entry.key
        return self._node.catalog.checks.find((service, instance_id), node, check_id)


def _has_new_cause(state: CheckState, result: ProbeResult) -> bool:
    """Return True if a check stays critical, but its stored state no longer says why.

    That is the case after any of these transitions:

    - The probes timed out, and this one has failed in time.
    - The probes got no connection, and this one has failed in another way.
    - The target has answered with an error, such as HTTP 500, for the first time in this outage.
    - The output names another cause.
    """
    if state.status != "critical" or result.status != "critical":
        return False

    # Timeouts come first, because the catalog may store a timeout as ``is_silent`` too.
    if state.has_timed_out:
        times_out_again = result.is_slow
        if not times_out_again:
            return True
    elif state.is_silent and not result.is_silent:
        return True

    has_answered_before = state.has_failed  # Only an error from the target itself sets this flag.
    if result.is_answered and not has_answered_before:
        return True
    return is_other_failure(state.check, state.output, result.output)
