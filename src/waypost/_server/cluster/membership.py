"""Report and change the cluster's membership, as requested by ``waypost cluster``.

The leader handles all requests, and other nodes forward requests to the leader. A change ends the
current epoch and starts the next one (see ``waypost._consensus.epochs.member``). The response is
sent once the new epoch is operational.

If a node was started with ``--join`` or restarted with an empty disk, it first catches up with the
log. The node then requests membership until it is accepted. If an unreachable member has the same
name, the new node replaces that member.

In the engine's status, ``leader`` is a node id, or 0 if no leader is known. ``matches`` has the
last known log index of each peer. An epoch is ``released`` once a majority of its members has
stored all entries of the earlier epochs.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._consensus.core.epoch import Peer
from waypost._consensus.epochs.member import MemberStatus
from waypost._protocol.native import admin_wire, wire
from waypost._protocol.native.admin_wire import (
    UNREACHABLE,
    ClusterRequest,
    ClusterState,
    MemberView,
)
from waypost._server.cluster.peer_calls import CLUSTER, JOIN, PREFLIGHT, PeerCalls
from waypost._server.cluster.security import ClusterSecurity
from waypost._server.engine.etcd.on_demand import EtcdOnDemand
from waypost._server.engine.etcd.participant import ANYWAY
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.runtime.wakeups import wakeups
from waypost._server.transport.peer_frames import PeerHello
from waypost._server.transport.peers import Peers
from waypost.errors import Invalid, Rejected, TimedOut, Unavailable, WaypostError, none_of

log = logging.getLogger("waypost.cluster")

CHANGE_S: Final = 10.0
"""The timeout for committing a membership change. It is long enough for several elections."""
ELECTION_S: Final = 15.0
"""How long to wait for the new leader after a leadership transfer or in a new epoch.

An election takes about five disk syncs in a row, so the value is enough for syncs of 2 s.
"""
RELEASE_S: Final = 5.0
"""How long a change waits for the previous change to take effect and for members to catch up.

The value allows two syncs of 2 s, and must be below ``CHANGE_S``.
"""
CHANGE_AGAIN_S: Final = 0.05
"""How often a refused change is proposed again. The delay is short compared with a slow sync."""
LEADERLESS_S: Final = 2.0
"""How long a membership change waits for a leader or a reachable peer.

The value is longer than a normal election.
"""
HAND_OVER_S: Final = 1.0
"""How long a planned shutdown waits for another leader. A longer wait would delay the shutdown."""
TRANSFER_STEP_S: Final = 2.5
"""How long a requested transfer pauses writes while the successor stores the log, or its own vote.

The value allows a sync of 2 s, and is shorter than the time for which a write waits for a leader.
"""
TRANSFER_AGAIN_S: Final = 0.05
"""How often a transfer is repeated. The core abandons a transfer after one election timeout."""
POLL_S: Final = 0.005
"""How often the engine's status is polled during a membership change.

Membership changes are rare, so a short interval costs little CPU time overall.
"""
JOIN_AGAIN_S: Final = 0.5
"""The interval between join requests. The delay keeps a joining node from flooding the leader."""
ADDRESSES_EVERY_S: Final = 0.5
"""How often the leader looks for members that have moved. Until then, clients get old addresses."""
AWAY_NS: Final = 2_000_000_000
"""The time without contact after which a node is considered unreachable.

The value equals ``CUT_OFF_MS``, which is how long an isolated node takes to conclude that it has
lost quorum.
"""
CAUGHT_UP_NS: Final = 1_000_000_000
"""How far a learner may lag behind the leader when it requests to become a voting member.

A voting member that is far behind could delay commits.
"""
SOLO_ENGINE: Final = "local"
CLUSTER_ENGINE: Final = "raft"
"""The engine that replaces ``local`` when a second node joins."""
ETCD: Final = "etcd"
ENGINES: Final = ("local", "raft", "paxos", ETCD)
KNOWN_SETTINGS: Final = ("endpoints", "prefix", ANYWAY)
"""The etcd settings that are allowed in a request to change the engine.

Credentials are not allowed, because they are configured separately on each node.
"""
PREFLIGHT_S: Final = 12.0
"""The timeout for a peer to verify that it can use etcd.

The timeout is long because the peer has to import gRPC, connect to etcd and send several requests.
"""
_NEVER_HEARD: Final = -1
"""The ``last_contact_ms`` of a node that has never sent a message to this node."""

_decode_settings = msgspec.msgpack.Decoder(dict[str, str]).decode


class Membership:
    """Handles membership requests on one node."""

    def __init__(
        self,
        me: PeerHello,
        engine: MemberEngine,
        peers: Peers,
        calls: PeerCalls,
        security: ClusterSecurity,
        external_logs: EtcdOnDemand,
        *,
        clock: Callable[[], int],
        reported_positions: Callable[[], dict[int, int]],
    ) -> None:
        self._reported_positions = reported_positions
        """Returns the index up to which each member has itself reported to have the log."""
        self._me = me
        self._engine = engine
        self._peers = peers
        self._calls = calls
        self._security = security
        self._clock = clock
        self._external_logs = external_logs
        self._one_at_a_time = asyncio.Lock()
        calls.serve(PREFLIGHT, self._handle_preflight)
        calls.serve(CLUSTER, self._handle_cluster_request)
        calls.serve(JOIN, self._handle_join)

    async def handle(self, request: ClusterRequest) -> ClusterState:
        """Handle a local client's membership request, forwarding it to the leader if necessary."""
        if request.operation != "status":
            self._require_disk()
            await self._until(lambda: self._engine.member_status.leader != 0, LEADERLESS_S)

        leader = self._engine.member_status.leader
        if leader == self._me.nid:
            return await self._perform(request)
        can_ask_leader = self._me.has_disk and self._peers.is_up(leader)
        if request.operation == "status" and not can_ask_leader:
            return self.state()
        if leader == 0:
            raise Unavailable(
                f"Node {self._me.name} has no leader. Make sure that a majority of the members is "
                "running and can reach each other."
            )

        within_s = CHANGE_S + ELECTION_S + (PREFLIGHT_S if request.engine == ETCD else 0)
        body = await self._calls.call(leader, CLUSTER, wire.encode(request), within_s)
        return admin_wire.decode_cluster_state(body)

    def _require_leadership(self) -> None:
        if not self._leads():
            raise Unavailable("The leader has just changed. Try again.")

    def _require_disk(self) -> None:
        if not self._me.has_disk:
            raise Rejected(
                f"Node {self._me.name} has no data directory, so it cannot change the members or "
                "the engine. To add or remove a diskless node, start or stop it."
            )

    async def _handle_cluster_request(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        request = admin_wire.decode_cluster_request(body)
        self._require_leadership()
        return wire.encode(await self._perform(request))

    async def _perform(self, request: ClusterRequest) -> ClusterState:
        if request.operation == "status":
            # Don't acquire the lock, so that the status can be read while a membership change is in
            # progress.
            return self.state()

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
        return self.state()

    # Changes

    async def _add(self, hello: PeerHello, engine: str = "") -> None:
        epoch = self._engine.member_status.epoch
        members = {**epoch.members, hello.nid: _peer(hello)}
        await self._change(engine or epoch.engine, members)

    async def _remove(self, name: str) -> None:
        """Remove the named member, or revoke the key of the named learner."""
        epoch = self._engine.member_status.epoch
        votes = any(peer.name == name for peer in epoch.members.values())
        if not votes and await self._security.dismiss_learner(name):
            return

        nid = self._member(name)
        members = {other: peer for other, peer in epoch.members.items() if other != nid}
        if not members:
            raise Invalid(
                f"Node {epoch.members[nid].name} is the only member and cannot be removed.",
                field="name",
            )
        await self._change(epoch.engine, members)

    async def _replace(self, old: int, hello: PeerHello) -> None:
        epoch = self._engine.member_status.epoch
        members = {nid: peer for nid, peer in epoch.members.items() if nid != old}
        members[hello.nid] = _peer(hello)
        await self._change(epoch.engine, members)

    async def _switch(self, request: ClusterRequest) -> None:
        epoch = self._engine.member_status.epoch
        if request.engine not in ENGINES:
            raise Invalid(f"Invalid engine. {none_of(request.engine, ENGINES)}", field="engine")

        if request.engine != epoch.engine:
            settings = {
                key: value for key, value in request.settings.items() if key in KNOWN_SETTINGS
            }
            await self._change(request.engine, dict(epoch.members), settings)

    async def _transfer(self, name: str) -> None:
        """Transfer leadership to the named member, or to the best one if ``name`` is empty."""
        epoch = self._engine.member_status.epoch
        if epoch.engine == ETCD:
            raise Invalid(
                "The etcd engine has no leader to transfer. You can stop any node without a "
                "transfer.",
                field="operation",
            )

        to = self._member(name) if name else 0  # 0 leaves the choice to ``_successor``.
        if to == self._me.nid:
            return

        def target() -> int:
            return to or self._successor()

        is_up = await self._until(lambda: self._peers.is_up(target()), LEADERLESS_S)
        has_new_leader = is_up and await self._transfer_to(target())
        has_wrong_leader = bool(to) and self._engine.member_status.leader != to
        if not has_new_leader or has_wrong_leader:
            raise Unavailable(
                f"Leadership was not transferred to {name or 'another member'}. Check in 'waypost "
                "cluster status' that it is up and has caught up, then try again."
            )

    async def _transfer_to(self, to: int) -> bool:
        """Transfer leadership despite slow disks or links. Return True if another node leads."""

        def has_whole_log() -> bool:
            status = self._engine.member_status
            return dict(status.matches).get(to, 0) >= status.last

        async def pause_writes_until(is_done: Callable[[], bool]) -> bool:
            """Repeat the transfer, during which the leader pauses writes.

            Return True once ``is_done`` holds or this node no longer leads, and False on a timeout.
            """
            until_ns = self._clock() + int(TRANSFER_STEP_S * 1e9)
            while self._clock() < until_ns:
                self._engine.transfer(to)
                if await self._until(lambda: is_done() or not self._leads(), TRANSFER_AGAIN_S):
                    return True
            return False

        if not await pause_writes_until(has_whole_log):
            return False
        # Another write would make the successor's log too old while the successor stores its vote.
        await pause_writes_until(self._follows)
        return await self._until(self._follows, ELECTION_S)

    async def _change(
        self, engine: str, members: dict[int, Peer], settings: dict[str, str] | None = None
    ) -> None:
        """Commit a change of the engine or members, and wait until it has taken effect.

        ``settings`` are the engine's settings. None keeps those of the current epoch.
        """
        status = self._engine.member_status
        if engine == SOLO_ENGINE and len(members) > 1:
            engine = CLUSTER_ENGINE

        # Refresh this node's entry in the member list. If the node was started as a single-node
        # cluster, the existing entry has no address.
        if self._me.nid in members:
            members[self._me.nid] = Peer(self._me.name, self._me.address, self._peers.keys.key_hash)

        settings = dict(status.epoch.settings) if settings is None else settings
        if engine == ETCD:
            settings = await self._preflight(members, settings)

        first_leader = self._me.nid if self._me.nid in members else self._best(members)
        retry_until_ns = self._clock() + int(RELEASE_S * 1e9)
        try:
            async with asyncio.timeout(CHANGE_S):
                await self._until(lambda: self._engine.member_status.released, RELEASE_S)
                await self._security.record_nodes()
                while self._engine.member_status.epoch.number == status.epoch.number:
                    try:
                        await self._engine.change(engine, members, first_leader, settings)
                        break
                    except Unavailable as error:
                        if self._clock() > retry_until_ns or not self._may_retry(error, members):
                            raise
                    await asyncio.sleep(CHANGE_AGAIN_S)
                else:  # Another change has started a new epoch, so ``members`` is out of date.
                    raise Unavailable("The cluster's members changed in the meantime. Try again.")
        except TimeoutError:
            raise TimedOut(
                f"The membership change was not committed within {CHANGE_S:g} s but may still be "
                "applied. Check 'waypost cluster status' before retrying."
            ) from None

        log.info(
            "Starting epoch %d with engine %s and members %s.",
            status.epoch.number + 1,
            engine,
            _names(members),
        )
        await self._until_operational(status.epoch.number + 1)

    def _may_retry(self, error: Unavailable, members: dict[int, Peer]) -> bool:
        """Return True if a refused change may only have to wait for members that are running.

        A new leader counts a member only after the member's first sync, so it may refuse a change
        although a majority is running. That refusal is a plain ``Unavailable``.

        Its subclasses have other causes and are not retried. After a ``TimedOut``, in particular,
        the change may still be applied.
        """
        running = sum(nid == self._me.nid or self._peers.is_up(nid) for nid in members)
        return type(error) is Unavailable and self._leads() and 2 * running > len(members)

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
        return {**settings, ETCD: ids[0]}

    async def _handle_preflight(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        self._require_disk()
        return (await self._external_logs.preflight(_decode_settings(body))).encode()

    async def hand_over(self) -> None:
        """Transfer leadership before a planned shutdown, if this node is the leader."""
        has_leader = self._engine.member_status.epoch.engine != ETCD
        if not has_leader or not self._leads():
            return

        to = self._successor()
        if self._peers.is_up(to):
            self._engine.transfer(to)
            await self._until(self._follows, HAND_OVER_S)

    def _leads(self) -> bool:
        return self._engine.member_status.leader == self._me.nid

    def _follows(self) -> bool:
        """Return True if another node is known to be the leader."""
        return self._engine.member_status.leader not in (0, self._me.nid)

    async def _until_operational(self, number: int) -> None:
        """Wait until an epoch has a leader and a majority has stored all earlier entries."""

        def is_operational() -> bool:
            status = self._engine.member_status
            return status.epoch.number >= number and status.leader != 0 and status.released

        if not await self._until(is_operational, ELECTION_S):
            raise Unavailable(
                f"Epoch {number} is committed but not operational yet. A majority of "
                f"{_names(self._engine.member_status.epoch.members)} must be running. Check "
                "'waypost cluster status'."
            )

    async def _until(self, what: Callable[[], bool], within_s: float) -> bool:
        """Poll ``what`` until it returns True. Return False if ``within_s`` passes first."""
        deadline = self._clock() + int(within_s * 1e9)
        while not what():
            if self._clock() > deadline:
                return False
            await asyncio.sleep(POLL_S)
        return True

    # Addresses

    async def keep_addresses(self) -> None:
        """Store the new address of each member that has moved, while this node is the leader."""
        complaint = ""
        while True:
            await wakeups().sleep(ADDRESSES_EVERY_S)
            try:
                async with self._one_at_a_time:
                    await self._store_addresses()
            except WaypostError as error:
                if str(error) != complaint:
                    complaint = str(error)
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
            if stored and hello.address and stored.address not in ("", hello.address):
                moved[hello.nid] = msgspec.structs.replace(stored, address=hello.address)

        if moved:
            await self._change(status.epoch.engine, members | moved)
            for peer in moved.values():
                log.info("Stored the new address %s of node %s.", peer.address, peer.name)

    # Finding nodes

    def _best(self, members: dict[int, Peer]) -> int:
        """Return the id of the reachable member with the most complete log."""
        matches = dict(self._engine.member_status.matches)

        def rank(nid: int) -> tuple[bool, int, int]:
            # An unknown position ranks below an empty log, and the lowest id wins a tie.
            return self._peers.is_up(nid), matches.get(nid, -1), -nid

        return max(members, key=rank)

    def _successor(self) -> int:
        """Return the id of the best other member, or 0 if there is no other member."""
        members = self._engine.member_status.epoch.members
        others = {nid: peer for nid, peer in members.items() if nid != self._me.nid}
        return self._best(others) if others else 0

    def _member(self, name: str) -> int:
        epoch = self._engine.member_status.epoch
        for nid, peer in epoch.members.items():
            if peer.name == name:
                return nid
        raise Invalid(
            f"Node {name!r} is not a member. The members are {_names(epoch.members)}.", field="name"
        )

    def _learner(self, name: str) -> PeerHello:
        members = self._engine.member_status.epoch.members
        candidates = [hello for hello in self._peers.present if hello.name == name]
        candidates = [hello for hello in candidates if hello.nid not in members and hello.has_disk]

        if not candidates:
            if any(peer.name == name for peer in members.values()):
                raise Invalid(f"Node {name!r} is already a member.", field="name")
            raise Invalid(
                f"No node named {name!r} is following this cluster. Start it with 'waypost serve "
                f"--name {name} --data-dir DIR --join {self._me.address}'.",
                field="name",
            )
        return candidates[0]

    def state(self) -> ClusterState:
        """Return the cluster's state as seen by this node."""
        status = self._engine.member_status
        me = self._me
        epoch = status.epoch
        members = self._engine.members
        learners = {
            hello.nid: _peer(hello)
            for hello in (*self._peers.present, me)
            if hello.nid not in members
        }

        # For the same node, a source further right replaces one further left.
        matches = self._reported_positions() | dict(status.matches) | {me.nid: status.durable}
        views = [
            self._view(nid, peer, nid in members, status, matches.get(nid, 0))
            for nid, peer in (members | learners).items()
        ]

        leader = epoch.members.get(status.leader) if epoch.engine != ETCD else None
        return ClusterState(
            node=me.name,
            cluster=f"{me.lineage:016x}",  # Clients know the lineage as the cluster id.
            engine=epoch.engine,
            epoch=epoch.number,
            released=status.released,
            leader=leader.name if leader else "",
            last=status.last,
            commit=status.commit,
            members=sorted(views, key=lambda view: (not view.votes, view.name)),
        )

    def _view(
        self, nid: int, peer: Peer, votes: bool, status: MemberStatus, held: int
    ) -> MemberView:
        """Describe a node. ``held`` is the index of the last entry that it is known to have."""
        last_contact_ms = 0
        if nid != self._me.nid:
            last_contact_ns = self._peers.last_contact_ns(nid)
            # At least 1, because 0 identifies the responding node.
            elapsed_ms = max(1, (self._clock() - last_contact_ns) // 1_000_000)
            last_contact_ms = elapsed_ms if last_contact_ns else _NEVER_HEARD
            # A member that has moved, or is behind a firewall, is heard but gets no messages.
            is_one_way = self._peers.hello_of(nid) is not None and not self._peers.is_up(nid)
            if is_one_way and votes:
                last_contact_ms = UNREACHABLE

        has_no_contact = last_contact_ms in (_NEVER_HEARD, UNREACHABLE)
        is_away = has_no_contact or last_contact_ms * 1_000_000 > AWAY_NS
        role = "leader" if nid == status.leader else "follower"
        if not votes:
            role = "learner"
        elif status.epoch.engine == ETCD:
            role = "member"
        if is_away:
            role = "away"

        admitted_by = self._security.admitted_by(nid)
        return MemberView(
            peer.name, nid, peer.address, role, votes, held, last_contact_ms, admitted_by
        )

    # Joining

    async def join(self) -> None:
        """Repeat the join request until this node becomes a member or is permanently rejected."""
        complaint = ""
        while True:
            status = self._engine.member_status
            if self._me.nid in status.epoch.members:
                return

            is_caught_up = status.started and self._clock() - status.fresh < CAUGHT_UP_NS
            if is_caught_up and status.leader not in (0, self._me.nid):
                try:
                    await self._calls.call(status.leader, JOIN, b"", CHANGE_S + ELECTION_S)
                except Invalid as error:
                    log.error("This node cannot join the cluster: %s", error)
                    return
                except WaypostError as error:
                    if str(error) != complaint:
                        complaint = str(error)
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


def _peer(hello: PeerHello) -> Peer:
    """Build an entry for the member list from a peer's handshake message."""
    return Peer(hello.name, hello.address, hello.key)


def _names(members: dict[int, Peer]) -> str:
    return ", ".join(sorted(repr(peer.name) for peer in members.values()))
