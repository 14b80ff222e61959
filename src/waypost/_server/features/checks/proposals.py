"""Write the results of health checks to the log, one write per check at a time."""

import logging
from collections.abc import Callable
from typing import Final

from waypost._probes.probe_result import ProbeResult
from waypost._protocol.health_checks import CheckState
from waypost._protocol.native.commands import Command, Outcome, ReportCheck, encode_part
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node
from waypost.errors import WaypostError

log = logging.getLogger("waypost.health_checks")

RETRY_S: Final = 1.0
"""The delay before retrying a write that expires a TTL check or deregisters an instance.

The delay gives the first attempt time to commit.
"""


class Proposals:
    """Proposes the commands that follow from the checks on this node."""

    def __init__(
        self,
        node: Node,
        is_held: Callable[[], bool],
        probe_in: Callable[[RosterEntry, float], None],
    ) -> None:
        """Create the object.

        Args:
            node: The node whose log receives the commands.
            is_held: Returns True from the loss of the quorum until the runner has discarded the
                results that it collected meanwhile. Nothing is proposed in that time.
            probe_in: Schedules a check's next probe after a delay in seconds.
        """
        self._node = node
        self._is_held = is_held
        self._probe_in = probe_in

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

    def offer(self, entry: RosterEntry, *commands: Command) -> None:
        """Propose commands for a check, unless the node is overloaded or has no quorum."""
        if self._is_held() or self._node.is_cut_off:
            return

        node = self._node
        part = encode_part([*commands])
        owner = node.catalog.owners.owner_of_check(entry.key)
        try:
            node.admit("register")
            # Count the write toward its owner's limit, until ``release`` is called.
            release = node.pending_results.begin(owner, len(commands), len(part))
        except WaypostError as error:
            log.debug("%s: %s", entry.key, error)
            if entry.state.check.kind != "ttl":  # An overdue TTL check has its own timer.
                self._probe_in(entry, RETRY_S)
            return

        entry.is_proposing = True
        request_id = 0  # The listener has only this one write, so it ignores the id.
        node.offer(part, _ProposalListener(entry, self._probe_in, release), request_id)

    def state_of(self, entry: RosterEntry) -> CheckState | None:
        """Return the check's state in the catalog, which may be newer than ``entry.state``."""
        service, instance_id, node, check_id = entry.key
        return self._node.catalog.checks.find((service, instance_id), node, check_id)


class _ProposalListener:
    """Waits for a check's status update to finish, and then allows the check's next update."""

    __slots__ = ("_entry", "_probe_in", "_release")

    def __init__(
        self,
        entry: RosterEntry,
        probe_in: Callable[[RosterEntry, float], None],
        release: Callable[[], None],
    ) -> None:
        self._release = release
        self._entry = entry
        self._probe_in = probe_in

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        self._release()
        self._entry.is_proposing = False
        self._entry.streak = 0
        # The target of an alias check may have changed again during the write.
        if self._entry.alias_service and self._entry.is_late:
            self._probe_in(self._entry, 0)

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        self._release()
        self._entry.is_proposing = False
        log.debug("The update for check %s was not committed: %s", self._entry.key, error)
