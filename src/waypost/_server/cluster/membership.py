"""Change the cluster's members or engine, as requested by ``waypost cluster`` and ``--join``.

Other nodes forward each request to the leader. The leader decides what the new members are, and
commits them as the next epoch (see ``design/epochs.md``). Before an epoch that uses etcd, each
reachable member verifies in a preflight check that it can use etcd.

If a node was started with ``--join`` or restarted with an empty disk, it first catches up with the
log. The node then requests membership until it is accepted. If an unreachable member has the same
name, the new node replaces that member.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._base.protocol.native import admin_wire, wire
from waypost._base.protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._consensus.core.epoch import Peer
from waypost._server.cluster.cluster_status import AWAY_NS, ClusterStatus, peer_of
from waypost._server.cluster.engine_factory import ALONE, ETCD
from waypost._server.cluster.leadership import (
    ELECTION_S,
    LEADERLESS_S,
    NO_NODE,
    Leadership,
    poll_until,
)
from waypost._server.cluster.peer_calls import CLUSTER, JOIN, PREFLIGHT, PeerCalls
from waypost._server.cluster.security import TrustedNodes
from waypost._server.engine.etcd.epoch_connection import EtcdLogs
from waypost._server.engine.etcd.participant import ANYWAY
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport.peer_frames import PeerHello
from waypost._server.transport.peers import Peers
from waypost.errors import Invalid, Rejected, TimedOut, Unavailable, WaypostError, none_of

log = logging.getLogger("waypost.cluster")

# The timeout for committing a membership change. It is long enough for several elections.
CHANGE_S: Final = 10.0

# How long a change waits for the previous change to take effect and for members to catch up. The
# value allows two syncs of 2 s, and must be below `CHANGE_S`.
RELEASE_S: Final = 5.0

# How often a refused change is proposed again. The delay is short compared with a slow sync.
CHANGE_AGAIN_S: Final = 0.05

CLUSTER_ENGINE: Final = "raft"  # The engine that replaces `local` when a second node joins.

# The timeout for a peer to verify that it can use etcd. It is long because the peer has to import
# gRPC, connect to etcd and send several requests.
PREFLIGHT_S: Final = 12.0

_decode_settings = msgspec.msgpack.Decoder(dict[str, str]).decode

# The key in an epoch's settings that has the id of the etcd cluster.
_ETCD_CLUSTER_ID: Final = ETCD

# The interval between join requests. The delay keeps a joining node from flooding the leader.
JOIN_AGAIN_S: Final = 0.5

# How often the leader looks for members that have moved. Until then, clients get old addresses.
ADDRESSES_EVERY_S: Final = 0.5

# How far a learner may lag behind the leader when it requests to become a voting member. A voting
# member that is far behind could delay commits.
CAUGHT_UP_NS: Final = 1_000_000_000

ENGINES: Final = (ALONE, "raft", "paxos", ETCD)

# The etcd settings that a request to change the engine may have. Credentials are not allowed,
# because they are configured separately on each node.
KNOWN_SETTINGS: Final = ("endpoints", "prefix", ANYWAY)


class Membership:
    def __init__(
        self,
        me: PeerHello,
        engine: MemberEngine,
        peers: Peers,
        calls: PeerCalls,
        *,
        trusted_nodes: TrustedNodes,
        status: ClusterStatus,
        external_logs: EtcdLogs,
        clock: Callable[[], int],
    ) -> None:
        self._me = me
        self._engine = engine
        self._peers = peers
        self._calls = calls
        self._trusted_nodes = trusted_nodes
        self._status = status
        self._external_logs = external_logs
        self._clock = clock
        self.leadership = Leadership(me.nid, engine, peers, clock)

        # Held during a change, because each change builds on the members of the previous one.
        self._one_at_a_time = asyncio.Lock()

        calls.serve(CLUSTER, self._handle_cluster_request)
        calls.serve(JOIN, self._handle_join)
        calls.serve(PREFLIGHT, self._handle_preflight)

    async def handle(self, request: ClusterRequest) -> ClusterState:
        """Handle a local client's membership request, forwarding it to the leader if necessary."""
        if request.operation != "status":
            self._require_disk()
            await poll_until(self._knows_leader, LEADERLESS_S, self._clock)

        leader = self._engine.member_status.leader
        if leader == self._me.nid:
            return await self._perform(request)
        can_ask_leader = self._me.has_disk and self._peers.is_up(leader)
        if request.operation == "status" and not can_ask_leader:
            return self._status.state()
        if leader == NO_NODE:
            raise Unavailable(
                f"Node {self._me.name} has no leader. Make sure that a majority of the members is "
                "running and can reach each other."
            )

        within_s = CHANGE_S + ELECTION_S + (PREFLIGHT_S if request.engine == ETCD else 0)
        body = await self._calls.call(leader, CLUSTER, wire.encode(request), within_s)
        return admin_wire.decode_cluster_state(body)

    def _knows_leader(self) -> bool:
        return self._engine.member_status.leader != NO_NODE

    def _require_disk(self) -> None:
        if not self._me.has_disk:
            raise Rejected(
                f"Node {self._me.name} has no data directory, so it cannot change the members or "
                "the engine. To add or remove a diskless node, start or stop it."
            )

    def _require_leadership(self) -> None:
        if not self.leadership.leads():
            raise Unavailable("The leader has just changed. Try again.")

    async def _handle_cluster_request(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        request = admin_wire.decode_cluster_request(body)
        self._require_leadership()
        return wire.encode(await self._perform(request))

    async def _perform(self, request: ClusterRequest) -> ClusterState:
        if request.operation == "status":  # It needs no lock, so it can be read during a change.
            return self._status.state()

        async with self._one_at_a_time:
            match request.operation:
                case "add":
                    await self._add(self._learner(request.name), request.engine)
                case "remove":
                    await self._remove(request.name)
                case "replace":
                    await self._replace(self._member(request.name), self._learner(request.other))
                case "transfer":
                    await self._transfer(request.name)
                case "switch":
                    await self._switch(request)
                case other:
                    raise Invalid(f"{other!r} is not a membership change.", field="operation")
        return self._status.state()

    # Changes

    async def _add(self, hello: PeerHello, engine: str = "") -> None:
        epoch = self._engine.member_status.epoch
        members = {**epoch.members, hello.nid: peer_of(hello)}
        await self._commit(engine or epoch.engine, members)

    async def _remove(self, name: str) -> None:
        """Remove the named member, or revoke the key of the named learner."""
        epoch = self._engine.member_status.epoch
        votes = any(peer.name == name for peer in epoch.members.values())
        if not votes and await self._trusted_nodes.dismiss_learner(name):
            return

        nid = self._member(name)
        members = {other: peer for other, peer in epoch.members.items() if other != nid}
        if not members:
            raise Invalid(
                f"Node {epoch.members[nid].name} is the only member and cannot be removed.",
                field="name",
            )
        await self._commit(epoch.engine, members)

    async def _replace(self, old: int, hello: PeerHello) -> None:
        epoch = self._engine.member_status.epoch
        members = {nid: peer for nid, peer in epoch.members.items() if nid != old}
        members[hello.nid] = peer_of(hello)
        await self._commit(epoch.engine, members)

    async def _switch(self, request: ClusterRequest) -> None:
        epoch = self._engine.member_status.epoch
        if request.engine not in ENGINES:
            raise Invalid(f"Invalid engine. {none_of(request.engine, ENGINES)}", field="engine")

        if request.engine != epoch.engine:
            settings = {
                key: value for key, value in request.settings.items() if key in KNOWN_SETTINGS
            }
            await self._commit(request.engine, dict(epoch.members), settings)

    async def _transfer(self, name: str) -> None:
        """Transfer leadership to the named member, or to the best one if ``name`` is empty."""
        epoch = self._engine.member_status.epoch
        if epoch.engine == ETCD:
            raise Invalid(
                "The etcd engine has no leader to transfer. You can stop any node without a "
                "transfer.",
                field="operation",
            )

        to = self._member(name) if name else None
        await self.leadership.transfer(to, name)

    # Committing a change as the next epoch

    async def _commit(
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
            "Starting epoch %d with engine %s and members %s.", number, engine, _names_of(members)
        )
        await self._until_operational(number)

    async def _propose(
        self, engine: str, members: dict[int, Peer], settings: dict[str, str], *, after_epoch: int
    ) -> None:
        """Propose the epoch that follows ``after_epoch``, and retry if the refusal is temporary."""
        me = self._me.nid
        first_leader = me if me in members else self.leadership.best_of(members)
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
        return type(error) is Unavailable and self.leadership.leads() and has_majority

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
        self._require_disk()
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
                f"{_names_of(self._engine.member_status.epoch.members)} must be running. Check "
                "'waypost cluster status'."
            )

    # Addresses

    async def keep_addresses(self) -> None:
        """Store the new address of each member that has moved, while this node is the leader."""
        last_logged_error = ""
        while True:
            await wakeups().sleep(ADDRESSES_EVERY_S)
            try:
                async with self._one_at_a_time:
                    await self._store_addresses()
            except WaypostError as error:
                if str(error) != last_logged_error:
                    last_logged_error = str(error)
                    log.warning("Cannot store the members' new addresses yet: %s", error)

    async def _store_addresses(self) -> None:
        status = self._engine.member_status
        if status.leader != self._me.nid or not self._engine.can_append:
            return

        members = status.epoch.members
        # An open link shows that a peer is reachable at the address that it advertises.
        reachable = [hello for hello in self._peers.present if self._peers.is_up(hello.nid)]
        moved = dict[int, Peer]()
        for hello in (self._me, *reachable):
            stored = members.get(hello.nid)
            if stored is None or not stored.address or not hello.address:
                continue
            if stored.address != hello.address:
                moved[hello.nid] = msgspec.structs.replace(stored, address=hello.address)

        if moved:
            await self._commit(status.epoch.engine, members | moved)
            for peer in moved.values():
                log.info("Stored the new address %s of node %s.", peer.address, peer.name)

    # Finding nodes

    def _member(self, name: str) -> int:
        """Return the id of the named member, or raise ``Invalid``."""
        epoch = self._engine.member_status.epoch
        for nid, peer in epoch.members.items():
            if peer.name == name:
                return nid
        raise Invalid(
            f"Node {name!r} is not a member. The members are {_names_of(epoch.members)}.",
            field="name",
        )

    def _learner(self, name: str) -> PeerHello:
        """Return the connected learner with this name and a disk, or raise ``Invalid``."""
        members = self._engine.member_status.epoch.members
        for hello in self._peers.present:
            if hello.name == name and hello.nid not in members and hello.has_disk:
                return hello

        if any(peer.name == name for peer in members.values()):
            raise Invalid(f"Node {name!r} is already a member.", field="name")
        raise Invalid(
            f"No node named {name!r} is following this cluster. Start it with 'waypost serve "
            f"--name {name} --data-dir DIR --join {self._me.address}'.",
            field="name",
        )

    # Joining

    async def join(self) -> None:
        """Repeat the join request until this node becomes a member or is permanently rejected."""
        last_logged_error = ""
        while True:
            status = self._engine.member_status
            if self._me.nid in status.epoch.members:
                return

            # ``fresh`` is the latest time at which this node was known to be up to date.
            is_caught_up = status.started and self._clock() - status.fresh < CAUGHT_UP_NS
            if is_caught_up and status.leader not in (NO_NODE, self._me.nid):
                try:
                    await self._calls.call(status.leader, JOIN, b"", CHANGE_S + ELECTION_S)
                except Invalid as error:
                    log.error("This node cannot join the cluster: %s", error)
                    return
                except WaypostError as error:
                    if str(error) != last_logged_error:
                        last_logged_error = str(error)
                        log.warning("This node is not a member yet: %s", error)
            await asyncio.sleep(JOIN_AGAIN_S)

    async def _handle_join(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        self._require_leadership()
        hello = self._peers.hello_of(src)
        if hello is None or not (hello.address and hello.has_disk):
            raise Unavailable("The joining node is not connected, or has no address or no disk.")

        async with self._one_at_a_time:
            members = self._engine.member_status.epoch.members
            if src in members:
                return b""

            namesakes = [nid for nid, peer in members.items() if peer.name == hello.name]
            if not namesakes:
                await self._add(hello)
            elif self._is_away(namesakes[0]):
                log.info(
                    "Node %s has restarted with an empty disk and is replacing its previous "
                    "membership.",
                    hello.name,
                )
                await self._replace(namesakes[0], hello)
            else:
                raise Unavailable(
                    f"A member named {hello.name!r} is already running. Choose another name, or "
                    "stop that node first."
                )
        return b""

    def _is_away(self, nid: int) -> bool:
        return nid != self._me.nid and self._clock() - self._peers.last_contact_ns(nid) > AWAY_NS


def _names_of(members: dict[int, Peer]) -> str:
    return ", ".join(sorted(repr(peer.name) for peer in members.values()))
