"""Deregister the instances and machines whose checks have stayed critical for too long.

An instance is not deregistered while ``catalog.eviction`` keeps it.
"""

import asyncio

from waypost._protocol.commands import (
    ReapCheck,
    RemoveMachine,
)
from waypost._protocol.health_checks import (
    is_agent_session,
)
from waypost._server.features.checks.proposals import RETRY_S, Proposals
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node


class Reaper:
    """Applies the ``deregister_after_ms`` of the checks that are assigned to this node."""

    def __init__(self, node: Node, proposals: Proposals) -> None:
        self._node = node
        self._proposals = proposals
        self._loop = asyncio.get_running_loop()
        self._reconnected_s = 0.0
        """The event loop time at which this node last restarted or regained the quorum."""

    def postpone(self) -> None:
        """Give every check time to recover, after a restart of this node or an outage."""
        self._reconnected_s = self._loop.time()

    def arm(self, entry: RosterEntry) -> None:
        """Schedule or cancel the deregistration, according to the check's current status."""
        state = entry.state
        after_ms = state.check.deregister_after_ms
        if entry.reap is not None:
            entry.reap.cancel()
            entry.reap = None
        if after_ms and (state.service or is_agent_session(state)) and state.status == "critical":
            gone_ms = self._node.catalog.now_ms - state.since_ms
            delay_s = max(0, after_ms - gone_ms) / 1000
            entry.reap = self._loop.call_later(delay_s, self._reap, entry)

    def _reap(self, entry: RosterEntry) -> None:
        state = self._proposals.state_of(entry)
        if state is None or state.status != "critical":
            return
        # Schedule a retry in case the deregistration is not committed.
        entry.reap = self._loop.call_later(RETRY_S, self._reap, entry)
        check = state.check
        may_recover_s = max(check.ttl_ms, check.interval_ms + check.timeout_ms) / 1000
        if self._loop.time() < self._reconnected_s + may_recover_s:
            # Don't deregister the instance yet, because this node regained its quorum only
            # recently. The instance may have recovered during the outage, when it could not report
            # its status.
            return
        if (state.service, state.id) in self._node.catalog.services.silent:
            return
        self._proposals.offer(
            entry,
            ReapCheck(state.service, state.id, state.check.id, state.since_ms)
            if state.service
            else RemoveMachine(state.node, state.revision),
        )
