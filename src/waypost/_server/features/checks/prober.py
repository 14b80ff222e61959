"""Perform one probe of a check from the right member, and against the right address.

In a cluster, a failure may be the fault of the probing node. The members therefore take turns while
a check fails (see ``peer_probes``).

A probe that gets no connection is marked ``is_silent``, which means that the route to the target
may have failed instead of the target. The catalog may then keep the instance in use (see
``catalog.eviction``). This module removes the mark if the target itself is the likely cause.
"""

import logging

import msgspec

from waypost._probes.probe import Probes
from waypost._probes.probe_result import ProbeResult
from waypost._protocol.health_checks import Check, CheckState, NodeName
from waypost._server.catalog.leases import has_silent_session
from waypost._server.features.checks.assignment import (
    at_host,
    at_instance_host,
    host_behind_loopback,
    is_remote,
)
from waypost._server.features.checks.members import Members
from waypost._server.features.checks.peer_probes import PeerProbes, member_after
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node

log = logging.getLogger("waypost.health_checks")


class Prober:
    """Probes the target of a check, from this node or from another member."""

    def __init__(
        self, node: Node, members: Members, probes: Probes, peer_probes: PeerProbes
    ) -> None:
        self._node = node
        self._members = members
        self._probes = probes
        self._peer_probes = peer_probes

    def is_shared(self, entry: RosterEntry) -> bool:
        """Return True if another member can confirm that the check's target is unreachable."""
        return len(self._members.living) > 1 and self._peer_probes.can_request(entry.state.check)

    async def probe(self, entry: RosterEntry, member: NodeName, preferred: NodeName) -> ProbeResult:
        """Probe a check's target once. An unexpected error becomes a critical result.

        Args:
            entry: The check.
            member: The member that should connect to the target.
            preferred: The node on which the check belongs, or "" if any node may run it.
        """
        check = self._as_seen_from_here(entry, preferred)
        try:
            result = await self._probe_from(member, entry, check)
        except Exception as error:
            log.exception("The probe for check %s failed unexpectedly.", entry.key)
            result = ProbeResult("critical", f"The probe failed: {error}")

        if result.is_silent and self._is_target_at_fault(entry, check, result):
            return msgspec.structs.replace(result, is_silent=False)
        return result

    def _as_seen_from_here(self, entry: RosterEntry, preferred: NodeName) -> Check:
        """Return the check to probe, in which a loopback address names the intended machine.

        A target such as ``localhost:8000`` means the machine of the checked instance. The address
        to use depends on ``preferred``, which is the registry node on that machine, or "".
        """
        check = entry.state.check
        catalog = self._node.catalog

        # This node is on that machine, so the loopback address is correct.
        if preferred == self._node.name:
            return check

        # The node on that machine is down. Connect to the instance's registered host instead.
        if preferred:
            return at_instance_host(catalog, entry.key, check)

        # No such node is known. Connect to the machine's address, unless that is this machine.
        host = host_behind_loopback(catalog, entry.key, check)
        if not host:  # The target is not on loopback, or its machine is unknown.
            return check
        is_here = host == self._node.settings.public_host or self._probes.is_this_machine(host)
        return check if is_here else at_host(check, host)

    async def _probe_from(
        self, member: NodeName, entry: RosterEntry, local_check: Check
    ) -> ProbeResult:
        """Probe from ``member``, or else from this node, and choose the member for the next probe.

        ``local_check`` is only for a probe from this node. A peer gets the original check, because
        it probes only the checks that it finds in its own catalog.
        """
        result = None
        if member != self._node.name and member in self._members.living:
            result = await self._peer_probes.request(member, entry.key, entry.state.check)

        if result is None:
            member = self._node.name
            # If this probe is slow, the scheduler starts a confirmation probe on the member after
            # ``probing_member``. Update the field first, so that two different members probe.
            entry.probing_member = member
            result = await self._probes.probe(local_check)

        if result.status == "critical":
            entry.probing_member = member_after(member, self._members.living)
        else:
            entry.probing_member = member
        return result

    def _is_target_at_fault(self, entry: RosterEntry, check: Check, result: ProbeResult) -> bool:
        """Return True if a probe got no connection because of the target, and not the route."""
        if not is_remote(check):  # Loopback has no route to lose.
            return True
        if not result.is_refused:  # A timeout, for example, may well come from the network.
            return False
        return self._is_refusal_from_target(entry.state)

    def _is_refusal_from_target(self, state: CheckState) -> bool:
        """Return True if a refused connection is attributed to the target, and not to a firewall.

        A refusal usually means a crash. But a crash would also end the session that the instance's
        process has with the registry, so an existing session suggests a firewall at first.
        """
        catalog = self._node.catalog
        record = catalog.find(state.service, state.id)
        if record is None:
            return True
        session = catalog.sessions.find(record.session)
        if session is None:
            return True

        # Blame the target only once the connections have failed for a whole lease of the session,
        # and only if the process can still reach the registry.
        critical_ms = self._node.writes.cluster_ms(self._node.clock()) - state.since_ms
        has_failed_for_a_lease = state.is_silent and critical_ms >= session.ttl_ms
        is_in_contact = not has_silent_session(record)
        return has_failed_for_a_lease and is_in_contact
