"""Look for the members that a node cannot reach at their stored addresses.

The log stores the address of each member, but the log cannot change without a quorum. After the
machines have moved, the addresses in ``--cluster`` and ``--join`` are the only way to find them
again. The node uses such an address only after a member has responded there, so an outdated command
line does no harm. Once a quorum is connected, the leader stores the new addresses (see
``Membership.keep_addresses``).

A missing member may also have been replaced by a machine with an empty disk, which would start a
second, empty registry. The node therefore sends claims to the member's address.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable
from typing import Final, Literal, NamedTuple

from waypost._base.protocol.native.frames import encode_frame
from waypost._consensus.core.epoch import Peer
from waypost._server.cluster.bootstrap import send_request
from waypost._server.cluster.second_registry import CLAIM_EVERY_S, send_claim
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import BOOTSTRAP, PEER_VERSION, BootstrapRequest, Claim
from waypost._server.transport.peers import Peers
from waypost.errors import Invalid, WaypostError

log = logging.getLogger("waypost.cluster")

# The interval between requests to a configured address while a member is missing. A member that
# starts later sends its own request immediately, so the interval does not delay it.
POLL_EVERY_S: Final = 1.0


class _Move(NamedTuple):
    logged: str  # The address that the log had for the member when the search found it.
    actual: str


class MemberSearch:
    def __init__(
        self,
        engine: MemberEngine,
        peers: Peers,
        stored: dict[int, str],
        on_found: Callable[[], None],
    ) -> None:
        """Create the search. ``stored`` has addresses for members that have none in the log."""
        self._engine = engine
        self._peers = peers
        self._stored = stored
        self._on_found = on_found
        self._moves: dict[int, _Move] = {}  # The members that the search has found, by node id.

    def address_of(self, nid: int, logged: str) -> str:
        """Return the address to connect to, for a node whose address in the log is ``logged``."""
        move = self._moves.get(nid)
        if move is not None and move.logged == logged:  # The log is still outdated.
            return move.actual
        return logged or self._stored.get(nid, "")

    async def run(self, configured: Iterable[str]) -> None:
        """Poll the configured addresses and send claims until the task is canceled."""
        others = set(configured) - {self._peers.me.address}
        async with asyncio.TaskGroup() as group:
            for address in others:
                group.create_task(self._poll(address))
            await self._send_claims(group)

    def _missing(self) -> dict[int, Peer]:
        members = self._engine.member_status.epoch.members
        peers = self._peers
        return {
            nid: peer
            for nid, peer in members.items()
            if nid != peers.me.nid and not peers.is_up(nid)
        }

    async def _send_claims(self, group: asyncio.TaskGroup) -> None:
        """Keep sending claims to the missing members' addresses, one at a time per member."""
        me = self._peers.me
        keys = self._peers.keys
        sending: dict[int, asyncio.Task[None]] = {}
        while True:
            await wakeups().sleep(CLAIM_EVERY_S)
            sending = {nid: task for nid, task in sending.items() if not task.done()}
            for nid, peer in self._missing().items():
                if nid in sending:
                    continue
                address = self.address_of(nid, peer.address)
                if address:
                    claim = Claim(me.cluster, peer.name)
                    sending[nid] = group.create_task(send_claim(address, claim, keys))

    async def _poll(self, address: str) -> None:
        """Keep asking a configured address which member is there, while any member is missing.

        An address that the log does not list is also asked once at startup. A node of another
        cluster causes a warning.
        """
        members = self._engine.member_status.epoch.members
        is_due = all(peer.address != address for peer in members.values())
        was_other_cluster = False

        while True:
            if is_due:
                is_other_cluster = await self._look_for_member(address) == "other cluster"
                if is_other_cluster and not was_other_cluster:
                    log.warning(
                        "The node at %s is not part of the cluster in this node's data directory. "
                        "Correct --cluster or --join, or restore the cluster secret on the node "
                        "that has the wrong one.",
                        address,
                    )
                was_other_cluster = is_other_cluster

            await wakeups().sleep(POLL_EVERY_S)
            is_connected = any(hello.address == address for hello in self._peers.present)
            is_due = bool(self._missing()) and not is_connected

    async def _look_for_member(self, address: str) -> Literal["ours", "other cluster", "unknown"]:
        """Record the missing member that is at an address, if there is one.

        Return whose cluster the node at the address belongs to. The result is "unknown" if the node
        is unreachable or has no cluster yet.
        """
        me = self._peers.me
        request = BootstrapRequest(
            PEER_VERSION, me.nid, me.name, me.address, names=[], has_cluster=True
        )
        frame = encode_frame(BOOTSTRAP, 1, peer_frames.encode(request))

        try:
            response, key = await send_request(address, frame, self._peers.keys)
        except (OSError, ValueError, WaypostError) as error:
            has_other_secret = isinstance(error, Invalid) and error.field == "secret"
            is_untrusted = isinstance(error, ssl.SSLCertVerificationError)
            return "other cluster" if has_other_secret or is_untrusted else "unknown"

        if response.cluster != me.cluster:
            return "other cluster" if response.cluster else "unknown"

        member = self._missing().get(response.nid)
        # A member without a recorded key is accepted with any key.
        if member is not None and member.key in (b"", key):
            actual = response.addresses.get(response.nid, address)
            self._moves[response.nid] = _Move(member.address, actual)
            self._on_found()
        return "ours"
