"""Commit a change of the cluster's members or engine, on the leader.

An *epoch* is a section of the log with fixed members and a fixed engine. A change ends the current
epoch and starts the next one (see ``waypost._consensus.epochs.member``). An epoch is *released*
once a majority of its members has stored all entries of the earlier epochs.

Before a change to an epoch that uses etcd, each reachable member runs a *preflight* check, which
verifies that the member can use etcd.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._consensus.core.epoch import Peer
from waypost._server.cluster.engine_factory import ALONE, ETCD
from waypost._server.cluster.leadership import (
    ELECTION_S,
    NO_NODE,
    Leadership,
    poll_until,
)
from waypost._server.cluster.peer_calls import PREFLIGHT, PeerCalls
from waypost._server.cluster.trusted_nodes import TrustedNodes
from waypost._server.engine.etcd.on_demand import EtcdOnDemand
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.transport.peer_frames import PeerHello
from waypost._server.transport.peers import Peers
from waypost.errors import Invalid, Rejected, TimedOut, Unavailable

log = logging.getLogger("waypost.cluster")

CHANGE_S: Final = 10.0
"""The timeout for committing a membership change. It is long enough for several elections."""
RELEASE_S: Final = 5.0
"""How long a change waits for the previous change to take effect and for members to catch up.

The value allows two syncs of 2 s, and must be below ``CHANGE_S``.
"""
CHANGE_AGAIN_S: Final = 0.05
"""How often a refused change is proposed again. The delay is short compared with a slow sync."""
CLUSTER_ENGINE: Final = "raft"
"""The engine that replaces ``local`` when a second node joins."""
PREFLIGHT_S: Final = 12.0
"""The timeout for a peer to verify that it can use etcd.

The timeout is long because the peer has to import gRPC, connect to etcd and send several requests.
"""

_decode_settings = msgspec.msgpack.Decoder(dict[str, str]).decode
_ETCD_CLUSTER_ID: Final = ETCD
"""The key in an epoch's settings that has the id of the etcd cluster."""


class EpochChanges:
    """Starts the next epoch, and responds to the preflight requests of other nodes."""

    def __init__(
        self,
        me: PeerHello,
        engine: MemberEngine,
        peers: Peers,
        calls: PeerCalls,
        *,
        trusted_nodes: TrustedNodes,
        leadership: Leadership,
        external_logs: EtcdOnDemand,
        clock: Callable[[], int],
    ) -> None:
        self._me = me
        self._engine = engine
        self._peers = peers
        self._calls = calls
        self._trusted_nodes = trusted_nodes
        self._leadership = leadership
        self._external_logs = external_logs
        self._clock = clock
        calls.serve(PREFLIGHT, self._handle_preflight)

    async def commit(
        self, engine: str, members: dict[int, Peer], settings: dict[str, str] | None = None
    ) -> None:
        """Commit a change of the engine or members, and wait until it has taken effect.

        ``settings`` are the engine's settings. None keeps those of the current epoch.
        """
        current = self._engine.member_status.epoch
        if engine == ALONE and len(members) > 1:
            engine = CLUSTER_ENGINE

        # Refresh this node's entry in the member list. If the node was started as a single-node
        # cluster, the existing entry has no address.
        if self._me.nid in members:
            members[self._me.nid] = Peer(self._me.name, self._me.address, self._peers.keys.key_hash)

        settings = dict(current.settings) if settings is None else settings
        if engine == ETCD:
            settings = await self._preflight(members, settings)

        try:
            async with asyncio.timeout(CHANGE_S):
                await self._propose(engine, members, settings, after_epoch=current.number)
        except TimeoutError:
            raise TimedOut(
                f"The membership change was not committed within {CHANGE_S:g} s but may still be "
                "applied. Check 'waypost cluster status' before retrying."
            ) from None

        number = current.number + 1
        log.info(
            "Starting epoch %d with engine %s and members %s.", number, engine, names_of(members)
        )
        await self._until_operational(number)

    async def _propose(
        self, engine: str, members: dict[int, Peer], settings: dict[str, str], *, after_epoch: int
    ) -> None:
        """Propose the epoch that follows ``after_epoch``, and retry if the refusal is temporary."""
        me = self._me.nid
        first_leader = me if me in members else self._leadership.best_of(members)
        retry_until_ns = self._clock() + int(RELEASE_S * 1e9)

        # Let the previous change take effect first.
        await poll_until(lambda: self._engine.member_status.released, RELEASE_S, self._clock)
        # Revoke the keys of the nodes that it removed, because the next epoch will not list them.
        await self._trusted_nodes.record_nodes()

        while self._engine.member_status.epoch.number == after_epoch:
            try:
                await self._engine.change(engine, members, first_leader, settings)
                return
            except Unavailable as error:
                if self._clock() > retry_until_ns or not self._may_retry(error, members):
                    raise
            await asyncio.sleep(CHANGE_AGAIN_S)

        # Another change has started a new epoch, so ``members`` is out of date.
        raise Unavailable("The cluster's members changed in the meantime. Try again.")

    def _may_retry(self, error: Unavailable, members: dict[int, Peer]) -> bool:
        """Return True if a refused change may only have to wait for members that are running.

        A new leader counts a member only after the member's first sync, so it may refuse a change
        although a majority is running. That refusal is a plain ``Unavailable``.

        Its subclasses have other causes and are not retried. After a ``TimedOut``, in particular,
        the change may still be applied.
        """
        running = [nid for nid in members if nid == self._me.nid or self._peers.is_up(nid)]
        has_majority = 2 * len(running) > len(members)
        return type(error) is Unavailable and self._leadership.leads() and has_majority

    async def _preflight(
        self, members: dict[int, Peer], settings: dict[str, str]
    ) -> dict[str, str]:
        """Verify that each reachable member can use etcd.

        Return ``settings`` extended with the etcd cluster's id.
        """
        if not settings.get("endpoints"):
            raise Invalid("No etcd endpoint was given. Pass --etcd http://host:port.", field="etcd")

        body = msgspec.msgpack.encode(settings)
        others = [nid for nid in members if nid != self._me.nid and self._peers.is_up(nid)]
        calls = [self._calls.call(nid, PREFLIGHT, body, PREFLIGHT_S) for nid in others]
        own = self._handle_preflight(self._me.nid, body)
        checks = [asyncio.create_task(call) for call in (own, *calls)]

        try:
            responses = await asyncio.gather(*checks)
        finally:
            for check in checks:  # The first failure leaves the other checks running.
                check.cancel()

        ids = sorted({response.decode() for response in responses})
        if len(ids) > 1:
            raise Invalid(
                f"The members reach {len(ids)} different etcd clusters ({', '.join(ids)}). Use "
                "endpoints that refer to the same cluster on every node.",
                field="etcd",
            )
        return {**settings, _ETCD_CLUSTER_ID: ids[0]}

    async def _handle_preflight(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        require_disk(self._me)
        etcd_cluster_id = await self._external_logs.preflight(_decode_settings(body))
        return etcd_cluster_id.encode()

    async def _until_operational(self, number: int) -> None:
        """Wait until an epoch has a leader and a majority has stored all earlier entries."""

        def is_operational() -> bool:
            status = self._engine.member_status
            return status.epoch.number >= number and status.leader != NO_NODE and status.released

        if not await poll_until(is_operational, ELECTION_S, self._clock):
            raise Unavailable(
                f"Epoch {number} is committed but not operational yet. A majority of "
                f"{names_of(self._engine.member_status.epoch.members)} must be running. Check "
                "'waypost cluster status'."
            )


def require_disk(me: PeerHello) -> None:
    """Raise ``Rejected`` if this node has no data directory."""
    if not me.has_disk:
        raise Rejected(
            f"Node {me.name} has no data directory, so it cannot change the members or "
            "the engine. To add or remove a diskless node, start or stop it."
        )


def names_of(members: dict[int, Peer]) -> str:
    """List the members' names for a message."""
    return ", ".join(sorted(repr(peer.name) for peer in members.values()))
