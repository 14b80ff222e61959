"""Connect a node to its peers, and pass incoming frames to their handlers."""

import asyncio
import logging
import secrets
from collections.abc import Callable, Coroutine, Iterable

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.rng import random
from waypost._base.protocol.native.admin_wire import ClusterRequest, ClusterState, MemberView
from waypost._base.protocol.native.provider_wire import Drained
from waypost._base.protocol.versions import Build
from waypost._consensus.core.epoch import encode_epoch
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._server.cluster.client_counts import ClientCounts
from waypost._server.cluster.cluster_status import ClusterStatus
from waypost._server.cluster.contact import PeerContact
from waypost._server.cluster.log_replication import LOG_FRAMES, LogReplication
from waypost._server.cluster.member_search import MemberSearch
from waypost._server.cluster.membership import Membership
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.peer_calls import RENEW, RESPONSE_TIMEOUT_S, PeerCalls
from waypost._server.cluster.peer_drains import PeerDrains
from waypost._server.cluster.peer_health import PeerHealth
from waypost._server.cluster.security import ClusterSecurity
from waypost._server.engine.etcd.epoch_connection import EtcdLogs
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.pki.node_keys import peer_credentials
from waypost._server.registry.cluster_version import own_build
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel, Receiver
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    CALL,
    CALL_FAULT,
    CLIENTS,
    PEER_PING,
    PEER_VERSION,
    BootstrapResponse,
    PeerHello,
)
from waypost._server.transport.peers import Peers
from waypost.errors import ProtocolViolation, Unavailable, UnknownSession

log = logging.getLogger("waypost.cluster")


class Cluster:
    """One node's connections to the rest of its cluster. Implements ``PeerNodes``."""

    are_possible = True  # Whether other nodes can join. False only in `NoPeers`.

    def __init__(
        self,
        me: PeerHello,
        node: Node,
        engine: MemberEngine,
        snapshots: SnapshotStore | None,
        addresses: dict[int, str],
        *,
        external_logs: EtcdLogs,
        on_claim: Callable[[asyncio.BaseTransport, bytes], None] | None,
    ) -> None:
        """Start connecting to the peers.

        ``snapshots`` is None on a diskless node. ``addresses`` has the peers' addresses that the
        node learned when it joined. If ``on_claim`` is None, claims are ignored.
        """
        self._me = me
        self._node = node
        self._engine = engine
        self._addresses = addresses

        clock = node.clock
        self.peers = Peers(me, self, clock=clock, random=random, keys=node.keys)
        self.calls = PeerCalls(self.peers.send, self.name_of, self.peers.round_trip_s)
        self.security = ClusterSecurity(node, engine, self.peers, self.calls)
        self._health = PeerHealth(node, engine, self.peers, self.calls, self._reconnect)
        self._contact = PeerContact(node, engine, self.peers, self._health)
        self._client_counts = ClientCounts(me, node, engine, self.peers)
        self._status = ClusterStatus(
            me,
            engine,
            self.peers,
            self.security.trusted_nodes,
            clock=clock,
            reported_positions=self._health.reported_positions,
            known_learners=self._client_counts.known_learners,
        )
        self.membership = Membership(
            me,
            engine,
            self.peers,
            self.calls,
            trusted_nodes=self.security.trusted_nodes,
            status=self._status,
            external_logs=external_logs,
            clock=clock,
        )
        self._replication = (
            None
            if snapshots is None
            else LogReplication(node, engine, snapshots, self.peers, self.name_of)
        )

        self._drains = PeerDrains(
            node,
            self.peers,
            self.calls,
            serving=lambda: self.serving,
            last_contact_ns=self.last_contact_ns,
        )

        # True once a planned shutdown has begun, whether or not this node was the leader.
        self._has_handed_over = False

        node.problems.add_readiness(self._health.problems)
        node.problems.add(self._health.clock_problems)
        node.problems.add(self._status.learner_problems)
        self._search = MemberSearch(engine, self.peers, addresses, self._reconnect)
        self._on_claim = on_claim

        self._tasks: list[asyncio.Task[None]] = []
        self._start(self.security.keep_up_to_date(), "node key recorder")
        self._start(self._health.run(), "member monitor")
        self.calls.serve(RENEW, self._handle_renew)
        engine.runner.on_change.append(self._reconnect)

    def join(self) -> None:
        self._start(self.membership.join(), "request to join the cluster")

    def search(self, configured: Iterable[str]) -> None:
        """Start the tasks that look for missing members and store their new addresses."""
        self._start(self._search.run(configured), "search for missing members")
        self._start(self.membership.keep_addresses(), "member address recorder")

    def _reconnect(self) -> None:
        """Tell the transport which nodes to stay connected to, and at which addresses."""
        address_of = self._search.address_of
        wanted = self._engine.peers
        if self._me.nid not in self._engine.members:
            # A learner also connects to the other learners, which the members introduce to it. A
            # member does not need to, because the learners connect to the members.
            wanted = self._health.introduced() | wanted
        self.peers.want({nid: address_of(nid, peer.address) for nid, peer in wanted.items()})

    def _start(self, work: Coroutine[object, None, None], name: str) -> None:
        self._tasks.append(self._node.problems.watch(asyncio.create_task(work), name))

    async def close(self) -> None:
        await cancel_all(self._tasks)
        await self._contact.close()
        self.calls.close()
        if self._has_handed_over:
            self._client_counts.report(None)  # Tell the peers that this node has stopped.
        if self._replication is not None:
            await self._replication.close()
        await self.peers.close()

    async def hand_over(self) -> None:
        self._has_handed_over = True
        await self.membership.leadership.hand_over()

    def name_of(self, nid: int) -> str:
        """Return the name of a node for use in messages, or its id if no name is known."""
        known = self.peers.hello_of(nid) or self._engine.peers.get(nid)
        return f"{nid:08x}" if known is None else known.name

    async def forward_renewal(self, name: str, session: str) -> None:
        await self.call(name, RENEW, session.encode())

    async def call(
        self, name: str, method: str, body: bytes, within_s: float = RESPONSE_TIMEOUT_S
    ) -> bytes:
        nids = [hello.nid for hello in self.peers.present if hello.name == name]
        if not nids:
            raise Unavailable(f"Node {name} is not connected. Try again in a moment.")
        return await self.calls.call(nids[0], method, body, within_s)

    async def _handle_renew(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        """Renew a session of this node, for a peer's ``forward_renewal``."""
        node = self._node
        await node.freshness.require_majority()
        session = node.tracked_session(body.decode())
        if session is None:
            raise UnknownSession("This node does not own the session. Attach the session again.")
        node.sessions.renew(session, node.clock())
        return b""

    async def all_seen(
        self, service: str, revision: int, deadline_ms: int, instance_id: str = ""
    ) -> Drained:
        return await self._drains.all_seen(service, revision, deadline_ms, instance_id)

    def members(self) -> list[MemberView]:
        return self._status.state().members

    def builds(self) -> dict[str, Build]:
        return {hello.name: hello.build for hello in self.peers.present}

    def channel(self, method: str, on_message: Receiver) -> Channel:
        """Pass incoming messages for ``method`` to ``on_message``, and return a sender."""
        self.calls.serve(method, lambda _, body: on_message(body))
        return _Channel(self, method)

    async def handle(self, request: ClusterRequest) -> ClusterState:
        state = await self.membership.handle(request)
        return msgspec.structs.replace(state, unready_reason=self._node.unready_reason)

    # Called by the node

    def send_frame(self, nid: int, kind: int, body: bytes) -> bool:
        return self.peers.send(nid, kind, body)

    def clock_offset_s(self) -> float:
        return self._health.clock_offset_s()

    def last_contact_ns(self, name: str) -> int:
        """Return the time of the last message from the named node, or 0 if there was none."""
        nids = [nid for nid, peer in self._engine.members.items() if peer.name == name]
        nids += [hello.nid for hello in self.peers.present if hello.name == name]

        times_ns = [self.peers.departed_ns.get(name, 0)]
        times_ns += [self.peers.last_contact_ns(nid) for nid in nids]
        return max(times_ns)

    async def is_lost(self, name: str) -> bool:
        if name == self._me.name:
            return await self._contact.is_stranded()
        return self._contact.has_lost(name)

    @property
    def serving(self) -> set[str]:
        """The names of the nodes that may have clients, including the unreachable ones."""
        introduced_learners = {peer.name for peer in self._health.introduced().values()}
        members = self._engine.serving
        ready_learners = self._client_counts.serving_learners()
        return members | ready_learners | introduced_learners

    def learner_addresses(self) -> tuple[str, ...]:
        return self._client_counts.learner_addresses(self._health.round_trips.shortest_ns)

    @property
    def are_reachable(self) -> bool:
        """True if this node has a quorum and is connected to a peer that clients could move to."""
        return any(self.peers.present) and not self._node.is_cut_off

    def share_clients(self, own: int) -> list[str]:
        return self._client_counts.report_and_rebalance(own)

    # New connections

    def accept(self, transport: asyncio.Transport, body: bytes) -> None:
        self.peers.accept(transport, body)

    @property
    def takes_plain(self) -> bool:
        """True if this node accepts plaintext peers, which do not have the cluster secret.

        An operator must have switched the secured registry back to open mode, and this node must
        have stored that setting with its keys.
        """
        return self._node.catalog.trust.is_reopened and self._node.keys.is_optional

    def validate_peer(self, nid: int, key: bytes) -> None:
        self._node.catalog.trust.validate_peer(nid, key, self._engine.members)

    @property
    def removal_reason(self) -> str:
        """The reason why the peers permanently reject this node, or empty if they accept it."""
        return self.peers.removal_reason

    def handle_bootstrap(self, transport: asyncio.BaseTransport, body: bytes) -> bytes:
        """Describe this cluster to a node that is looking for one.

        Raise ``Invalid`` if the sender is not trusted, or if no node can join through this one.
        """
        credentials = peer_credentials(transport)
        self.peers.require_current_secret(credentials)
        request = peer_frames.decode_bootstrap_request(body)
        self.validate_peer(request.nid, credentials.key)
        self.security.require_joinable()

        status = self._engine.member_status
        if not request.has_cluster:
            log.info("Node %s (%08x) at %s is joining.", request.name, request.nid, request.address)

        # A node that has not started an epoch yet (number 0) responds that it has no cluster.
        epoch = encode_epoch(status.epoch) if status.epoch.number else b""
        cluster = self._me.cluster if epoch else ""

        addresses = dict(self._addresses)
        addresses |= {
            hello.nid: hello.address
            for hello in self.peers.present
            if hello.address and hello.has_disk
        }
        addresses[self._me.nid] = self._me.address

        startup = self._node.startup
        response = BootstrapResponse(
            version=PEER_VERSION,
            nid=self._me.nid,
            name=self._me.name,
            cluster=cluster,
            epoch=epoch,
            released=status.released,  # Whether the epoch no longer needs the previous members.
            addresses=addresses,
            # If this new registry has yet to enable authentication, the sender must also wait.
            bootstraps_secured=startup.bootstraps_secured and startup.waits_until_secured,
        )
        return peer_frames.encode(response)

    def handle_claim(self, transport: asyncio.BaseTransport, body: bytes) -> None:
        if self._on_claim is not None:
            self._on_claim(transport, body)

    # Called by the peer transport

    def on_peer_frames(self, src: int, frames: list[tuple[int, int, bytes]]) -> None:
        """Dispatch a batch of frames. Log frames from or to a diskless node are dropped."""
        log_frames: list[tuple[int, int, bytes]] = []
        try:
            for frame in frames:
                kind, _, body = frame
                if kind in LOG_FRAMES:
                    log_frames.append(frame)
                else:
                    self._take_frame(src, kind, body)

            hello = self.peers.hello_of(src)
            sender_has_disk = hello is None or hello.has_disk
            if log_frames and self._replication is not None and sender_has_disk:
                self._replication.take(src, log_frames)
        except UNDECODABLE as error:
            raise ProtocolViolation(str(error)) from error

    def _take_frame(self, src: int, kind: int, body: bytes) -> None:
        if CALL <= kind <= CALL_FAULT:  # The frame kinds of peer calls have consecutive numbers.
            self.calls.take(src, kind, body)
        elif kind == CLIENTS:
            hello = self.peers.hello_of(src)
            if hello is not None:
                self._client_counts.take(hello, peer_frames.decode_clients(body))
        elif kind != PEER_PING:
            log.debug(
                "Ignoring a frame of unknown kind %d from node %s, which may run a newer version.",
                kind,
                self.name_of(src),
            )

    def peer_came(self, src: int) -> None:
        """Handle a peer to which messages can now be sent."""
        self._health.send_report(src)
        self._engine.peer_connected(src)

    def peer_disconnected(self, src: int) -> None:
        self.calls.lost(src)
        self._health.round_trips.forget(src)
        self._client_counts.forget_departed()
        if self._replication is not None:
            self._replication.lost(src)

    def peer_exited(self, src: int) -> None:
        """Handle a peer whose process appears to have exited."""
        self._engine.peer_ended(src)

    def peer_link_lost(self, src: int) -> None:
        """Fail or retry the pending requests to a peer that has become unreachable."""
        self.calls.lost(src)
        if src == self._engine.leader_nid:
            self._node.writes.forwarding.leader_lost()


class _Channel:
    """The peer calls of one method."""

    def __init__(self, cluster: Cluster, method: str) -> None:
        self._cluster = cluster
        self._method = method

    async def call(self, name: str, body: bytes, within_s: float = RESPONSE_TIMEOUT_S) -> bytes:
        return await self._cluster.call(name, self._method, body, within_s)

    async def call_all(self, body: bytes) -> list[bytes]:
        call = self._cluster.calls.call
        present = self._cluster.peers.present
        return [await call(hello.nid, self._method, body) for hello in present]

    def broadcast(self, body: bytes) -> None:
        for hello in self._cluster.peers.present:
            self._cluster.calls.send_oneway(hello.nid, self._method, body)


def own_hello(
    config: NodeConfig, node: Node, cluster: str, nid: int, *, has_disk: bool
) -> PeerHello:
    return PeerHello(
        version=PEER_VERSION,
        cluster=cluster,
        lineage=int(node.cluster, 16),
        nid=nid,
        name=config.name,
        nonce=secrets.randbits(63),
        address=config.address,
        build=own_build(),
        has_disk=has_disk,
    )
