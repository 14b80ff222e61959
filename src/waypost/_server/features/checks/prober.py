"""Perform one probe of a check from the right member, and against the right address.

In a cluster, a failure may be the fault of the probing node. The node that runs a check therefore
lets the next member probe after each failure, and keeps using a member for as long as that member's
probes succeed. It still schedules all probes and judges their results. A member only probes checks
that are in its own catalog, and applies its own allowed addresses.

A probe that gets no connection is marked ``is_silent``. This module removes the mark if the target
itself is the likely cause.
"""

import logging
from collections.abc import Sequence
from typing import Final

import msgspec

from waypost._base.protocol.health_checks import Check, CheckKey, CheckState, NodeName
from waypost._client.probes.pacer import ProbePacer
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.catalog.instances.sessions import has_suspect_session
from waypost._server.features.checks.assignment import (
    Members,
    at_host,
    at_instance_host,
    host_behind_loopback,
    is_remote,
)
from waypost._server.features.checks.roster import RosterEntry
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel, PeerChannels
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.errors import Unavailable, WaypostError

log = logging.getLogger("waypost.health_checks")

# The RPC that probes a check's target once. The request body is the check's key and definition.
PROBE: Final = "probe"

# The maximum number of probes that a node runs concurrently for other members. It is a quarter of
# the limit for all peer calls, so hanging targets cannot block lease renewals.
SERVED_MAX: Final = 256

# How long to wait for a member beyond the probe's timeout, which excludes name lookups.
ROUND_TRIP_S: Final = 3.0

_decode_request = msgspec.msgpack.Decoder(tuple[tuple[str, str, str, str], Check]).decode
_decode_result = msgspec.msgpack.Decoder(ProbeResult).decode
_encode = msgspec.msgpack.Encoder().encode


def member_after(member: NodeName, members: Sequence[NodeName]) -> NodeName:
    """Return the member after ``member``, wrapping around, or "" if ``member`` is not listed."""
    if member not in members:
        return ""
    return members[(members.index(member) + 1) % len(members)]


class PeerProbes:
    """Requests probes from other members, and runs the probes that they request."""

    def __init__(self, node: Node, probes: Probes, pacer: ProbePacer, files: int) -> None:
        """Set up the probes. ``files`` is the open-file limit of the process."""
        self._node = node
        self._probes = probes
        self._pacer = pacer
        # The number of further probes that may start for other members. Each needs a socket.
        self._free = min(SERVED_MAX, files // 16)
        # The running probes by check owner, which limits each tenant to its share.
        self._shares = SharedLimit(self._free)
        self._channel: Channel

    def attach(self, peers: PeerChannels) -> None:
        self._channel = peers.channel(PROBE, self._serve)

    def can_request(self, check: Check) -> bool:
        """Return True if the check's probes may run on other members."""
        return self._node.peers.are_possible and is_remote(check)

    async def request(self, member: NodeName, key: CheckKey, check: Check) -> ProbeResult | None:
        """Return the result of a probe by another member, or None if the member cannot run it."""
        if not self.can_request(check):
            return None

        within_s = check.probe_timeout_ms / 1000 + ROUND_TRIP_S
        try:
            result = _decode_result(
                await self._channel.call(member, _encode((key, check)), within_s)
            )
        except WaypostError as error:
            log.debug("Node %s did not probe check %s: %s", member, key, error)
            return None
        return None if result.is_busy or result.is_forbidden else result

    async def _serve(self, body: bytes) -> bytes:
        (service, instance_id, node, check_id), check = _decode_request(body)
        state = self._node.catalog.checks.find((service, instance_id), node, check_id)
        if state is None or state.check != check or not is_remote(check):
            raise Unavailable("This node does not know the check. Try again in a moment.")

        account = self._node.catalog.owners.owner_of_check((service, instance_id, node, check_id))
        if not (self._free and self._shares.room(account)):
            raise Unavailable("This node is running too many probes. Try again in a moment.")

        shares = 1 if account else 0  # A check without an owner counts only toward the total.
        self._free -= 1
        self._shares.add(account, shares)
        ACCOUNT.set(account)
        try:
            # The member waits only briefly, so do not queue behind this node's own probes.
            await self._pacer.wait_for_turn(check, (tenant_of(account), PROBE))
            return _encode(await self._probes.probe(check))
        finally:
            self._free += 1
            self._shares.add(account, -shares)


class Prober:
    def __init__(
        self, node: Node, members: Members, probes: Probes, peer_probes: PeerProbes
    ) -> None:
        self._node = node
        self._members = members
        self._probes = probes
        self.peer_probes = peer_probes

    def is_shared(self, entry: RosterEntry) -> bool:
        """Return True if another member can confirm that the check's target is unreachable."""
        return len(self._members.living) > 1 and self.peer_probes.can_request(entry.state.check)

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
            result = await self.peer_probes.request(member, entry.key, entry.state.check)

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
        is_in_contact = not has_suspect_session(record)
        return has_failed_for_a_lease and is_in_contact
