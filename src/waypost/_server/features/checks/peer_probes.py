"""Run a probe on another member, because a failed probe may be the fault of the probing node.

The node that is responsible for a check schedules all of its probes and judges their results. After
a failed probe, it lets the next member probe the target, and keeps using a member for as long as
that member's probes succeed. Consecutive failures therefore come from different members.

A member only probes checks that are in its own catalog, and applies its own allowed addresses.
"""

import logging
from collections.abc import Sequence
from typing import Final

import msgspec

from waypost._probes.probe import Probes
from waypost._probes.probe_result import ProbeResult
from waypost._protocol.health_checks import Check, CheckKey, NodeName
from waypost._server.features.checks.assignment import is_remote
from waypost._server.registry.node import Node
from waypost._server.registry.peer_interfaces import PeerChannels
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import SharedLimit
from waypost.errors import Unavailable, WaypostError

log = logging.getLogger("waypost.health_checks")

PROBE: Final = "probe"
"""The RPC that probes a check's target once. The request body is the check's key and definition."""
SERVED_MAX: Final = 256
"""The maximum number of probes that a node runs concurrently for other members.

It is a quarter of the limit for all peer calls, so hanging targets cannot block lease renewals.
"""
ROUND_TRIP_S: Final = 3.0
"""How long to wait for a member beyond the probe's timeout, which excludes name lookups."""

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

    def __init__(self, node: Node, peers: PeerChannels, probes: Probes, files: int) -> None:
        """Set up the probes. ``files`` is the open-file limit of the process."""
        self._node = node
        self._probes = probes
        self._channel = peers.channel(PROBE, self._serve)
        self._free = min(SERVED_MAX, files // 16)
        """The number of further probes that may start for other members. Each needs a socket."""
        self._shares = SharedLimit(self._free)
        """The running probes by check owner, which limits each tenant to its share."""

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
        """Handle another member's request for a probe."""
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
            return _encode(await self._probes.probe(check))
        finally:
            self._free += 1
            self._shares.add(account, -shares)
