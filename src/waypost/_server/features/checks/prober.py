"""Perform one probe of a check from the right member, and against the right address.

In a cluster, a failure may be the fault of the probing node. The members therefore take turns while
a check fails (see ``peer_probes``).

A probe that gets no connection has a *silent* result, which means that the route to the target may
have failed instead of the target. ``catalog.eviction`` decides what that means for the instance.
This module removes the mark if a lost route is not a plausible explanation.
"""

import logging

import msgspec

from waypost._protocol.health_checks import Check, NodeName
from waypost._server.catalog.leases import has_silent_session
from waypost._server.features.checks.assignment import (
    at_host,
    from_outside,
    is_remote,
    machine_host,
)
from waypost._server.features.checks.members import Members
from waypost._server.features.checks.peer_probes import PeerProbes, member_after
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.probe_result import ProbeResult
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

        if result.is_silent and not self._may_have_lost_route(entry, check, result):
            return msgspec.structs.replace(result, is_silent=False)
        return result

    def _as_seen_from_here(self, entry: RosterEntry, preferred: NodeName) -> Check:
        """Return the check to probe, in which a loopback address names the intended machine."""
        check = entry.state.check
        catalog = self._node.catalog
        if preferred == self._node.name:
            return check
        if preferred:  # This node stands in for the one on the target's machine.
            return from_outside(catalog, entry.key, check)

        host = machine_host(catalog, entry.key, check)
        if not host:
            return check
        is_here = host == self._node.settings.public_host or self._probes.is_this_machine(host)
        return check if is_here else at_host(check, host)

    async def _probe_from(self, member: NodeName, entry: RosterEntry, check: Check) -> ProbeResult:
        """Probe from ``member`` if possible, and choose the member for the next probe."""
        result = None
        if member != self._node.name and member in self._members.living:
            result = await self._peer_probes.request(member, entry.key, entry.state.check)

        if result is None:
            # Record the fallback now, so that an overlapping probe does not run here as well.
            member = self._node.name
            entry.prober = member
            result = await self._probes.probe(check)

        if result.status == "critical":
            entry.prober = member_after(member, self._members.living)
        else:
            entry.prober = member
        return result

    def _may_have_lost_route(self, entry: RosterEntry, check: Check, result: ProbeResult) -> bool:
        """Return True if a lost route is a likely reason why a probe got no connection."""
        if not is_remote(check):  # Loopback has no route to lose.
            return False
        if not result.is_refused:
            return True

        # A refusal is more often a crash than a firewall. It is trusted, unless the provider still
        # has a session with the registry, which a crash would end.
        catalog = self._node.catalog
        state = entry.state
        record = catalog.find(state.service, state.id)
        if record is None:
            return False
        session = catalog.sessions.find(record.session)
        if session is None:
            return False

        # The refusal is also trusted once it has lasted for a whole lease of the session, provided
        # that the registry is still in contact with that session.
        critical_ms = self._node.writes.cluster_ms(self._node.clock()) - state.since_ms
        has_lasted_a_lease = state.is_silent and critical_ms >= session.ttl_ms
        return not has_lasted_a_lease or has_silent_session(record)
