"""Expire the TTL checks that are not renewed, and remove what has stayed critical for too long.

A renewal that confirms the current status only moves a deadline in memory, and is not written to
the log. An expired check becomes critical and silent.

Once a check has been critical for its ``deregister_after_ms``, ``Reaper`` removes its instance, or
its machine if the check is the session of an agent. A wrong removal is often permanent, because
many providers never register again. The wait therefore begins again whenever a good result could
not have arrived, for example while the check's agent is down. It also begins again while the
catalog keeps a suspect instance in use.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from waypost._base.protocol.health_checks import (
    CheckState,
    agent_session,
    is_agent_session,
    is_live_agent,
)
from waypost._base.protocol.native.commands import ReapCheck, RemoveMachine
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.features.checks.results import RETRY_S, Results
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node
from waypost.model import InstanceKey, is_resolvable

# How late a timer must fire to indicate a stall of this process. Normal jitter is far lower.
STALL_S: Final = 0.25

# The time in which an agent leaves a dead node and delivers the renewals that it was holding. An
# agent that takes longer loses its session anyway.
AGENT_FAILOVER_S: Final = 6.0

_POLL_S: Final = RETRY_S / 20  # The shortest pause before an overdue check is examined again.

# The limit for a wait that begins again after a restart. Without it, a registry that restarts daily
# would never finish a wait of several days.
_RESTARTED_WAIT_MS_MAX: Final = 3_600_000


class TtlChecks:
    """Tracks the deadlines of the TTL checks that are assigned to this node."""

    def __init__(self, node: Node, results: Results) -> None:
        self._node = node
        self._results = results
        self._loop = asyncio.get_running_loop()

    def start(self, entry: RosterEntry) -> None:
        """Give a newly assigned check a full TTL."""
        self.restart(entry)
        self._arm_ttl(entry)

    def renew(self, entry: RosterEntry) -> bool:
        """Restart the TTL without a write. Return False if the renewal needs one."""
        if self._node.is_cut_off:
            return False
        state = self._results.state_of(entry)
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
        state = self._results.state_of(entry)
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
            why = "Agent not live or unreachable"  # As in Consul.
        else:
            last = f" Last output: {state.output}" if state.output else ""
            why = f"TTL expired after {ttl_ms / 1000:g} s without a report.{last}"
        self._results.report(entry, ProbeResult("critical", why, is_silent=True))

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


class Reaper:
    """Applies the ``deregister_after_ms`` of the checks that are assigned to this node.

    Each critical check has a deadline, ``reap_from_s``, which only ever moves later. ``arm`` sets
    it, and ``restart`` postpones it. The check's ``reap_timer`` does not wait for that deadline,
    but polls every ``RETRY_S``. Each poll either postpones the deadline, because the check cannot
    recover at the moment, or proposes the removal if the deadline has passed.
    """

    def __init__(self, node: Node, results: Results, lacks_member: Callable[[], bool]) -> None:
        """Create the reaper. ``lacks_member`` returns True while a cluster member is down."""
        self._node = node
        self._results = results
        self._lacks_member = lacks_member
        self._loop = asyncio.get_running_loop()

    def arm(self, entry: RosterEntry) -> None:
        """Schedule or cancel the deregistration, according to the check's current status."""
        state = entry.state
        after_ms = state.check.deregister_after_ms
        if entry.reap_timer is not None:
            entry.reap_timer.cancel()
            entry.reap_timer = None

        is_removable = _is_instance_check(state) or is_agent_session(state)
        if after_ms and is_removable and state.status == "critical":
            left_ms = state.since_ms + after_ms - self._node.catalog.now_ms
            entry.reap_from_s = max(entry.reap_from_s, self._loop.time() + left_ms / 1000)
            # Begin polling one hour before the deadline. A restarted wait is limited to an hour, so
            # a restart by an earlier poll would not move the deadline.
            delay_s = max(RETRY_S, (left_ms - _RESTARTED_WAIT_MS_MAX) / 1000)
            entry.reap_timer = self._loop.call_later(delay_s, self._poll, entry)

    def restart(self, entry: RosterEntry, *, after_outage: bool = False) -> None:
        """Begin the wait again. After an outage, it lasts at least until the next result is due."""
        check = entry.state.check
        wait_ms = min(check.deregister_after_ms, _RESTARTED_WAIT_MS_MAX)
        if after_outage:
            next_result_ms = check.ttl_ms or (check.interval_ms + check.timeout_ms)
            wait_ms = max(wait_ms, next_result_ms)
        entry.reap_from_s = max(entry.reap_from_s, self._loop.time() + wait_ms / 1000)

    def _poll(self, entry: RosterEntry) -> None:
        """Propose the removal if it is due, and poll again while the status is unchanged."""
        # ``entry.state`` may lag behind the catalog. If the status has changed there, stop polling.
        # The runner calls ``arm`` again when it copies the new state into the entry.
        current = self._results.state_of(entry)
        if current is None:
            return
        is_same_outage = current.status == "critical" and current.since_ms == entry.state.since_ms
        if not is_same_outage:
            return

        entry.reap_timer = self._loop.call_later(RETRY_S, self._poll, entry)
        if not self._can_receive_results(current) or self._has_suspect_instance_in_use(current):
            self.restart(entry, after_outage=True)
            return

        # A new check is critical, and a node that is behind may take long to probe it.
        awaits_first_probe = not current.output and (entry.is_waiting or bool(entry.probes))
        if self._loop.time() >= entry.reap_from_s and not awaits_first_probe:
            self._results.offer(entry, _removal_of(current))

    def _can_receive_results(self, state: CheckState) -> bool:
        """Return False if an agent or a node that may deliver the check's results is down."""
        catalog = self._node.catalog
        checked = catalog.checks.instances.get((state.service, state.id))
        if checked and (session := agent_session(catalog.checks.of_node(checked.node))):
            return is_live_agent(session)

        # The provider of a TTL check may send its renewals to only one member. It is unknown which
        # one, so any member that is down could be the reason for the missing renewals.
        return state.check.kind != "ttl" or not self._lacks_member()

    def _has_suspect_instance_in_use(self, state: CheckState) -> bool:
        """Return True if the removal would include a suspect instance that clients can resolve."""
        catalog = self._node.catalog
        if _is_instance_check(state):
            keys: Iterable[InstanceKey] = [(state.service, state.id)]
        else:
            keys = catalog.nodes.each_on(state.node)  # All instances on the checked machine

        services = catalog.services
        return any(key in services.suspects and is_resolvable(services.record(key)) for key in keys)


def _is_instance_check(state: CheckState) -> bool:
    """Return True if a check belongs to an instance, or False if it belongs to a machine."""
    return bool(state.service)


def _removal_of(state: CheckState) -> ReapCheck | RemoveMachine:
    if _is_instance_check(state):
        return ReapCheck(state.service, state.id, state.check.id, state.since_ms)
    return RemoveMachine(state.node, state.revision)
