"""Deregister the instances and machines whose checks have stayed critical for too long.

Many providers never register again, so only time in which a good result could have arrived counts.
The wait begins again after any other time, and after ``catalog.eviction`` has kept the instance.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from waypost._protocol.health_checks import (
    CheckState,
    agent_session,
    is_agent_session,
    is_live_agent,
)
from waypost._protocol.native.commands import ReapCheck, RemoveMachine
from waypost._server.features.checks.proposals import RETRY_S, Proposals
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node
from waypost.model import is_resolvable

_REPEATED_MS_MAX: Final = 3_600_000
"""The longest wait that begins again. Daily restarts would otherwise keep dead machines forever."""


class Reaper:
    """Applies the ``deregister_after_ms`` of the checks that are assigned to this node."""

    def __init__(self, node: Node, proposals: Proposals, lacks_member: Callable[[], bool]) -> None:
        self._node = node
        self._proposals = proposals
        self._lacks_member = lacks_member
        self._loop = asyncio.get_running_loop()

    def restart(self, entry: RosterEntry, *, after_outage: bool = False) -> None:
        """Begin the wait again. After an outage, it lasts at least until the next result is due."""
        check = entry.state.check
        wait_ms = min(check.deregister_after_ms, _REPEATED_MS_MAX)
        if after_outage:
            wait_ms = max(wait_ms, check.ttl_ms or check.interval_ms + check.timeout_ms)
        entry.reap_from_s = max(entry.reap_from_s, self._loop.time() + wait_ms / 1000)

    def arm(self, entry: RosterEntry) -> None:
        """Schedule or cancel the deregistration, according to the check's current status."""
        state = entry.state
        after_ms = state.check.deregister_after_ms
        if entry.reap is not None:
            entry.reap.cancel()
            entry.reap = None

        if after_ms and (state.service or is_agent_session(state)) and state.status == "critical":
            left_ms = state.since_ms + after_ms - self._node.catalog.now_ms
            entry.reap_from_s = max(entry.reap_from_s, self._loop.time() + left_ms / 1000)
            delay_s = max(RETRY_S, (left_ms - _REPEATED_MS_MAX) / 1000)
            entry.reap = self._loop.call_later(delay_s, self._poll, entry)

    def _poll(self, entry: RosterEntry) -> None:
        state = self._proposals.state_of(entry)
        if state is None or (state.status, state.since_ms) != ("critical", entry.state.since_ms):
            return

        entry.reap = self._loop.call_later(RETRY_S, self._poll, entry)
        if not self._can_hear(state) or self._is_kept(state):
            self.restart(entry, after_outage=True)
        elif self._loop.time() >= entry.reap_from_s:
            if state.service:
                reap = ReapCheck(state.service, state.id, state.check.id, state.since_ms)
                self._proposals.offer(entry, reap)
            else:
                self._proposals.offer(entry, RemoveMachine(state.node, state.revision))

    def _can_hear(self, state: CheckState) -> bool:
        """Return False if an agent or a node that may deliver the check's results is down."""
        catalog = self._node.catalog
        checked = catalog.checks.instances.get((state.service, state.id))
        if checked and (session := agent_session(catalog.checks.of_node(checked.node))):
            return is_live_agent(session)
        # A provider may know only one node, and renewals leave no record of which one.
        return state.check.kind != "ttl" or not self._lacks_member()

    def _is_kept(self, state: CheckState) -> bool:
        nodes = self._node.catalog.nodes
        services = self._node.catalog.services
        keys = nodes.each_on(state.node) if state.node else [(state.service, state.id)]
        return any(key in services.silent and is_resolvable(services.record(key)) for key in keys)
