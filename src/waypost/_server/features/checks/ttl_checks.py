"""Expire the TTL checks that are not renewed in time.

A client must renew a TTL check regularly. A renewal that confirms the current status only moves a
deadline in memory, and is not written to the log. An expired check becomes critical and *silent*,
which means that the provider may be alive but unable to reach the registry. ``catalog.eviction``
decides whether its instances stay in use.

An *agent* is a process that serves the providers on one machine. Its *session* is a TTL check of
that machine, which the agent renews for as long as it runs.
"""

import asyncio
from typing import Final

from waypost._probes.probe_result import ProbeResult
from waypost._protocol.health_checks import CheckState, agent_session, is_agent_session
from waypost._server.features.checks.proposals import RETRY_S, Proposals
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node

STALL_S: Final = 0.25
"""How late a timer must fire to indicate a stall of this process. Normal jitter is far lower."""
AGENT_FAILOVER_S: Final = 6.0
"""The time in which an agent leaves a dead node and delivers the renewals that it was holding.

An agent that takes longer loses its session anyway.
"""
_POLL_S: Final = RETRY_S / 20
"""The shortest pause before an overdue check is examined again."""
_AGENT_DEAD: Final = "Agent not live or unreachable"
"""The output of an agent's session that has expired. The text is Consul's."""


class TtlChecks:
    """Tracks the deadlines of the TTL checks that are assigned to this node."""

    def __init__(self, node: Node, proposals: Proposals) -> None:
        self._node = node
        self._proposals = proposals
        self._loop = asyncio.get_running_loop()

    def start(self, entry: RosterEntry) -> None:
        """Give a newly assigned check a full TTL."""
        self.restart(entry)
        self._arm_ttl(entry)

    def renew(self, entry: RosterEntry) -> bool:
        """Restart the TTL without a write. Return False if the renewal needs one."""
        if self._node.is_cut_off:
            return False
        state = self._proposals.state_of(entry)
        if state is None or state.status == "critical" or entry.is_proposing:
            # The check may have just expired. A renewal would then change the check's status, and
            # that requires a log write.
            return False
        self.restart(entry)
        return True

    def restart(self, entry: RosterEntry) -> None:
        """Let the TTL begin now."""
        entry.renewed_s = self._loop.time()
        entry.due_s = entry.renewed_s + entry.state.check.ttl_ms / 1000

    def _on_ttl_timer(self, entry: RosterEntry) -> None:
        """Expire a TTL check if it was not renewed in time, and reschedule the check's timer."""
        now_s = self._loop.time()
        late_s = now_s - entry.due_s
        state = self._proposals.state_of(entry)
        ttl_ms = entry.state.check.ttl_ms
        can_expire = state is not None and state.status != "critical"

        if late_s < 0:
            pass  # A renewal has moved the deadline since the timer was set.
        elif can_expire and late_s >= STALL_S:
            # The timer fired late, which means that this process was stalled. A renewal may still
            # be waiting to be read, so postpone the expiry.
            entry.due_s = now_s + min(late_s, RETRY_S)
        elif can_expire and self._may_be_held_by_agent(entry):
            entry.due_s = now_s + _POLL_S
        else:
            if state and can_expire and not entry.is_proposing:
                self._expire(entry, state)
            # Examine the check again soon, in case the write fails.
            entry.due_s = now_s + max(_POLL_S, min(RETRY_S, ttl_ms / 1000))
        self._arm_ttl(entry)

    def _expire(self, entry: RosterEntry, state: CheckState) -> None:
        """Propose the result of a check whose TTL has passed."""
        ttl_ms = state.check.ttl_ms
        if is_agent_session(state):
            why = _AGENT_DEAD
        else:
            last = f" Last output: {state.output}" if state.output else ""
            why = f"TTL expired after {ttl_ms / 1000:g} s without a report.{last}"
        self._proposals.report(entry, ProbeResult("critical", why, is_silent=True))

    def _may_be_held_by_agent(self, entry: RosterEntry) -> bool:
        """Return True if an agent may have a timely renewal that it could not deliver yet.

        An agent forwards the renewals of its machine to one node. If that node dies, the agent
        holds them until it has switched to another. That is possible if this node lost contact with
        some node before the check's deadline, and less than ``AGENT_FAILOVER_S`` ago.
        """
        node = self._node
        service, instance_id, machine, _ = entry.key
        if is_agent_session(entry.state):  # The agent renews this itself, and does not forward it.
            return False

        machine = machine or node.catalog.services.record((service, instance_id)).instance.node
        if agent_session(node.catalog.checks.of_node(machine)) is None:
            return False

        overdue_s = self._loop.time() - entry.renewed_s - entry.state.check.ttl_ms / 1000
        for name in node.peers.serving:
            if name == node.name:
                continue
            no_contact_s = (node.clock() - node.peers.last_contact_ns(name)) / 1e9
            if overdue_s < no_contact_s < AGENT_FAILOVER_S:
                return True
        return False

    def _arm_ttl(self, entry: RosterEntry) -> None:
        at_s = max(entry.due_s, self._loop.time() + 0.001)
        entry.timer = self._loop.call_at(at_s, self._on_ttl_timer, entry)
