"""Expire the TTL checks that are not renewed in time.

A renewal that confirms the current status is not written to the log. While many providers are
silent together (see ``eviction_pause``), a check does not expire if that would leave its service
without usable instances. The session of an agent then gets the output ``AGENT_SILENT`` instead of
the status "critical", so every node knows its state, even after a restart. The checks on the
agent's machine wait for the agent, because they are renewed through it.
"""

import asyncio
from typing import Final

from waypost._protocol.health_checks import (
    AGENT_SILENT,
    CheckState,
    agent_session,
    is_agent_session,
    is_paused_agent,
)
from waypost._server.catalog.checks import has_lock_session
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.proposals import RETRY_S, Proposals
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node
from waypost._server.registry.sessions.eviction_pause import OVERDUE_SHARE

STALL_S: Final = 0.25
"""How late a timer must fire to indicate a stall of this process. Normal jitter is far lower."""
AGENT_FAILOVER_S: Final = 6.0
"""The time in which an agent leaves a dead node and delivers the renewals that it was holding.

An agent that takes longer loses its session anyway.
"""
TTL_EXPIRED: Final = "TTL expired"
"""The start of the output of a TTL check that was not renewed in time."""
_AGENT_DEAD: Final = "Agent not live or unreachable"
"""The output of an agent's session that has expired. The text is Consul's."""
_AGENT_INTERVAL_SHARE: Final = 0.5
"""The renewal interval that the pause assumes for an agent, as a share of the session's TTL.

Two silent agents then wait 8 s for a third provider, which may have the default lease of 10 s.
"""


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

    def reported(self, entry: RosterEntry) -> None:
        """Restart the TTL after a log entry has updated the check."""
        state = self._proposals.state_of(entry)
        if is_paused_agent(state):
            return
        if state is not None and not state.output.startswith((TTL_EXPIRED, _AGENT_DEAD)):
            self._note_renewal(entry)
        else:
            self.restart(entry)

    def renew(self, entry: RosterEntry) -> bool:
        """Restart the TTL without a write. Return False if the renewal needs one."""
        if self._node.is_cut_off:
            return False
        state = self._proposals.state_of(entry)
        if state is None or state.status == "critical" or entry.is_proposing:
            # The check may have just expired. A renewal would then change the check's status, and
            # that requires a log write.
            return False
        self._note_renewal(entry)
        return True

    def _note_renewal(self, entry: RosterEntry) -> None:
        """Record a renewal by the check's provider."""
        interval_s = self._loop.time() - entry.renewed_s
        entry.renewal_interval_s = max(entry.renewal_interval_s, interval_s)
        self.restart(entry)
        self._node.eviction_pause.heard(entry.key)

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
        silent_ms = ttl_ms + int(late_s * 1000)
        is_pending = state is not None and state.status != "critical"
        if is_pending and silent_ms >= OVERDUE_SHARE * ttl_ms:
            self._node.eviction_pause.overdue(entry.key, silent_ms, ttl_ms)
        if late_s >= STALL_S and is_pending:
            # The timer fired late, which means that this process was stalled. A renewal may still
            # be waiting to be read, so postpone the expiry.
            entry.due_s = now_s + min(late_s, RETRY_S)
        elif late_s >= 0 and is_pending and self._may_be_held_by_agent(entry):
            entry.due_s = now_s + RETRY_S / 20
        elif late_s >= 0:
            if state and is_pending and not entry.is_proposing:
                self._expire(entry, state)
            entry.due_s = now_s + max(RETRY_S / 20, min(RETRY_S, ttl_ms / 1000))
        self._arm_ttl(entry)

    def _expire(self, entry: RosterEntry, state: CheckState) -> None:
        """Propose the result of a check whose TTL has passed, unless eviction is paused."""
        ttl_ms = state.check.ttl_ms
        if is_agent_session(state):
            interval_ns = int(_AGENT_INTERVAL_SHARE * ttl_ms * 1e6)
            if not self._node.eviction_pause.keeps(entry.key, interval_ns=interval_ns):
                self._proposals.report(entry, ProbeResult("critical", _AGENT_DEAD))
            elif not is_paused_agent(state):
                self._proposals.report(entry, ProbeResult("passing", AGENT_SILENT))
        elif not self._is_kept(entry):
            last = f" Last output: {state.output}" if state.output else ""
            why = f"{TTL_EXPIRED} after {ttl_ms / 1000:g} s without a report.{last}"
            self._proposals.report(entry, ProbeResult("critical", why))

    def _may_be_held_by_agent(self, entry: RosterEntry) -> bool:
        """Return True if an agent may be failing over with a timely renewal of this TTL check.

        That is possible if a node fell silent shortly before the check's deadline.
        """
        node, (service, instance_id, machine, _) = self._node, entry.key
        if is_agent_session(entry.state):
            return False
        machine = machine or node.catalog.services.record((service, instance_id)).instance.node
        if agent_session(node.catalog.checks.of_node(machine)) is None:
            return False
        overdue_s = self._loop.time() - entry.renewed_s - entry.state.check.ttl_ms / 1000
        return any(
            overdue_s < (node.clock() - node.peers.last_contact_ns(name)) / 1e9 < AGENT_FAILOVER_S
            for name in node.peers.serving
            if name != node.name
        )

    def _arm_ttl(self, entry: RosterEntry) -> None:
        """Schedule a TTL check's timer for when the check is overdue, or else when it expires."""
        now_s = self._loop.time()
        overdue_s = entry.due_s - (1 - OVERDUE_SHARE) * entry.state.check.ttl_ms / 1000 + 0.002
        at_s = overdue_s if overdue_s > now_s + 0.001 else max(entry.due_s, now_s + 0.001)
        entry.timer = self._loop.call_at(at_s, self._on_ttl_timer, entry)

    def _is_kept(self, entry: RosterEntry) -> bool:
        """Return True if a TTL check keeps its status because eviction is paused.

        Unless its agent is silent, the instance does not become suspect and still receives calls,
        so it is kept only if its service has no other usable instance. A check that a lock session
        depends on always expires on time.
        """
        if has_lock_session(self._node.catalog, entry.key):
            return False
        pause = self._node.eviction_pause
        interval_ns = int(entry.renewal_interval_s * 1e9)
        return pause.waits_for_agent(entry.key, interval_ns) or pause.keeps(
            entry.key, interval_ns=interval_ns, only_if_all_silent=True
        )
