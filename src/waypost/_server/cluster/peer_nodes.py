"""Connects a node with its peers, and passes each of their frames to the part that handles it."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

import msgspec

from waypost._consensus.core.epoch import encode_epoch
from waypost._consensus.epochs.peer_messages import PeerMessage, decode_message, encode_message
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._protocol.wire import ClusterRequest, ClusterState, MemberView
from waypost._server.cluster.client_rebalance import ClientRebalance
from waypost._server.cluster.membership import Membership
from waypost._server.cluster.peer_calls import LOAD, RENEW, RESPONSE_TIMEOUT_S, SEEN, PeerCalls
from waypost._server.cluster.security import ClusterSecurity
from waypost._server.cluster.snapshot_transfer import SnapshotReceiver, SnapshotSender
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.pki.node_keys import peer_credentials
from waypost._server.registry.diagnostics.node_reports import REPORT, handle_peer_call
from waypost._server.registry.node import Node
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    CALL,
    CALL_FAULT,
    CLIENTS,
    FORWARD,
    FORWARD_FAILED,
    MEMBER,
    PEER_PING,
    PEER_VERSION,
    STREAM_BEGIN,
    STREAM_DONE,
    STREAM_END,
    STREAM_WANT,
    BootstrapResponse,
    PeerHello,
)
from waypost._server.transport.peers import Peers
from waypost.errors import ProtocolViolation, Unavailable, UnknownSession, WaypostError
from waypost.model import LoadReport

log = logging.getLogger("waypost.cluster")

_decode_drain = msgspec.msgpack.Decoder(tuple[str, int, int]).decode
_decode_reports = msgspec.msgpack.Decoder(list[LoadReport]).decode
_decode_counts = msgspec.msgpack.Decoder(tuple[int, int]).decode


class Cluster:
    """The other nodes of the cluster, as one node knows them."""

    def __init__(
        self,
        me: PeerHello,
        node: Node,
        engine: MemberEngine,
        snapshots: SnapshotStore,
        addresses: dict[int, str],
        *,
        clock: Callable[[], int],
        random: Callable[[], float],
    ) -> None:
        self._me = me
        self._node = node
        self._engine = engine
        self._clock = clock
        self._addresses = addresses
        self.peers = Peers(me, self, clock=clock, random=random, keys=node.keys)
        self.calls = PeerCalls(self.peers.send)
        self.security = ClusterSecurity(node, engine, self.peers, self.calls)
        self.membership = Membership(me, engine, self.peers, self.calls, self.security, clock=clock)
        self._snapshot_sender = SnapshotSender(snapshots, self.peers.send, engine.snapshot_sent)
        self._snapshot_receiver = SnapshotReceiver(
            snapshots, self.peers.send, engine.snapshot_staged
        )
        self._snapshot_receiver.is_allowed = lambda: not engine.is_taking_snapshot
        self._rebalance = ClientRebalance()
        self._tasks = [asyncio.create_task(self.security.keep_recording())]
        self.serve = self.calls.serve
        self.serve(RENEW, self._renewed)
        self.calls.serve(SEEN, self._seen)
        self.serve(LOAD, self._take_load)
        self.serve(REPORT, partial(handle_peer_call, node))
        node.load_rounds.relay = self._relay_load
        node.writes.forwarding.send = self.peers.send
        node.attach_peers(self)
        engine.attach(self)

    def join(self) -> None:
        """Ask to become a member once this node has caught up."""
        self._tasks.append(asyncio.create_task(self.membership.join()))

    async def close(self) -> None:
        """Close every connection to other nodes."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.calls.close()
        await self._snapshot_sender.close()
        await self._snapshot_receiver.close()
        await self.peers.close()

    async def hand_over(self) -> None:
        """If this node leads, let another one lead."""
        await self.membership.hand_over()

    async def call_owner(self, name: str, session: str) -> None:
        """Renew a session at the node that owns it."""
        await self.call(name, RENEW, session.encode())

    async def call(self, name: str, method: str, body: bytes) -> bytes:
        """Call a verb of another node, by its name."""
        nids = [hello.nid for hello in self.peers.present if hello.name == name]
        if not nids:
            raise Unavailable(f"{name} is not connected: ask again in a moment")
        return await self.calls.call(nids[0], method, body)

    async def _renewed(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        node = self._node
        await node.freshness.require_majority()
        held = node.owned(body.decode())
        if held is None:
            raise UnknownSession("session: this node does not own it: attach it again")
        node.sessions.renewed(held, node.clock())
        return b""

    async def all_seen(self, service: str, revision: int, deadline_ms: int) -> tuple[int, int]:
        """Wait until every watcher of a service at the connected nodes has applied ``revision``.

        A node that does not answer counts as one watcher that has not confirmed.
        """
        body = peer_frames.encode((service, revision, deadline_ms))
        within_s = deadline_ms / 1000 + RESPONSE_TIMEOUT_S

        async def at(nid: int) -> tuple[int, int]:
            try:
                return _decode_counts(await self.calls.call(nid, SEEN, body, within_s))
            except WaypostError as error:
                log.info("a drain of %s: %s", service, error)
                return 1, 1

        counts = await asyncio.gather(*(at(hello.nid) for hello in self.peers.present))
        return sum(watchers for watchers, _ in counts), sum(unseen for _, unseen in counts)

    async def _seen(self, src: int, body: bytes) -> bytes:  # noqa: ARG002
        service, revision, deadline_ms = _decode_drain(body)
        await self._node.barrier()  # watchers here are told of a revision once it is applied
        seen = await self._node.observers.watches.all_seen(service, revision, deadline_ms / 1000)
        return peer_frames.encode(seen)

    def members(self) -> list[MemberView]:
        return self.membership.state().members

    def _relay_load(self, reports: list[LoadReport]) -> None:
        body = peer_frames.encode(reports)
        for hello in self.peers.present:
            self.calls.send_oneway(hello.nid, LOAD, body)

    async def _take_load(self, _: int, body: bytes) -> bytes:
        for load in _decode_reports(body):
            self._node.load_rounds.add(load)
        return b""

    async def handle(self, request: ClusterRequest) -> ClusterState:
        """Answer a client's question about the members, or make the change that it asks for."""
        state = await self.membership.handle(request)
        return msgspec.structs.replace(state, unready_reason=self._node.unready_reason)

    # For the engine

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        """Send messages of this member to others; those that cannot be sent now are dropped."""
        send = self.peers.send
        for nid, message in messages:
            send(nid, MEMBER, encode_message(message))
        self.peers.flush()

    def want(self, addresses: dict[int, str]) -> None:
        """Stay connected to these nodes."""
        known = self._addresses
        self.peers.want({nid: address or known.get(nid, "") for nid, address in addresses.items()})

    def send_snapshot(self, nid: int, index: int) -> None:
        """Send another node the newest snapshot."""
        self._snapshot_sender.begin(nid, index)

    @property
    def is_taking(self) -> bool:
        """Whether another node is sending a snapshot to this one."""
        return self._snapshot_receiver.is_busy

    # For the node

    def last_contact_ns(self, name: str) -> int:
        """When the node of this name was last heard; 0 if it never was."""
        peers = self.peers
        epoch = self._engine.member_status.epoch
        nids = [nid for nid, peer in epoch.members.items() if peer.name == name]
        nids += [hello.nid for hello in peers.present if hello.name == name]
        return max((peers.last_contact_ns(nid) for nid in nids), default=0)

    @property
    def are_reachable(self) -> bool:
        """Whether clients of this node could go to another one."""
        return any(self.peers.present) and not self._node.is_cut_off

    def share_clients(self, own: int) -> list[str]:
        """Tell the peers how many clients this node has; returns where some of them should go."""
        count = peer_frames.encode(own)
        for hello in self.peers.present:
            self.peers.send(hello.nid, CLIENTS, count)
        return self._rebalance.due(own, self._clock())

    # New connections

    def accept(self, transport: asyncio.Transport, body: bytes) -> None:
        """Take over a connection that another node has opened."""
        self.peers.accept(transport, body)

    def validate_peer(self, nid: int, key: bytes) -> None:
        """Raise ``Invalid`` unless the owner of a key may speak as this node."""
        self._node.catalog.trust.validate_peer(nid, key, self._engine.member_status.epoch.members)

    @property
    def removal(self) -> str:
        """Why the others refuse this node for good; empty if they do not."""
        return self.peers.removal

    def handle_bootstrap(self, transport: asyncio.BaseTransport, body: bytes) -> bytes:
        """Answer a node that is looking for its cluster; raises ``Invalid`` for a stranger."""
        credentials = peer_credentials(transport)
        self.peers.require_secret(credentials)
        request = peer_frames.decode_bootstrap_request(body)
        self.validate_peer(request.nid, credentials.key)
        status = self._engine.member_status
        log.info("%s (%08x) at %s asks for its cluster", request.name, request.nid, request.address)
        epoch = encode_epoch(status.epoch) if status.epoch.number else b""
        cluster = self._me.cluster if epoch else ""
        addresses = dict(self._addresses)
        addresses |= {hello.nid: hello.address for hello in self.peers.present if hello.address}
        addresses[self._me.nid] = self._me.address
        response = BootstrapResponse(
            PEER_VERSION,
            self._me.nid,
            self._me.name,
            cluster,
            epoch,
            status.released,
            addresses,
        )
        return peer_frames.encode(response)

    # For the connections

    def on_peer_frames(self, src: int, frames: list[tuple[int, int, bytes]]) -> None:
        """Handle frames that came together; the log gets all of its messages at once."""
        engine = self._engine
        messages: list[PeerMessage] = []
        try:
            for kind, _, body in frames:
                if kind == MEMBER:
                    messages.append(decode_message(body))
                else:
                    self._take_frame(src, kind, body)
            if messages:
                engine.receive(src, messages)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise ProtocolViolation(str(error)) from error

    def _take_frame(self, src: int, kind: int, body: bytes) -> None:
        node = self._node
        if FORWARD <= kind <= FORWARD_FAILED:
            node.writes.take(src, kind, body)
        elif CALL <= kind <= CALL_FAULT:
            self.calls.take(src, kind, body)
        elif kind in (STREAM_WANT, STREAM_DONE):
            self._snapshot_sender.take(src, kind, body)
        elif STREAM_BEGIN <= kind <= STREAM_END:
            self._snapshot_receiver.take(src, kind, body)
        elif kind == CLIENTS:
            hello = self.peers.hello_of(src)
            if hello is not None and hello.address in node.native_addresses:
                clients = peer_frames.decode_clients(body)
                self._rebalance.reported(hello.address, clients, self._clock())
        elif kind != PEER_PING:
            log.debug("a frame of kind %d from %08x: of a newer version?", kind, src)

    def peer_came(self, src: int) -> None:
        """Messages can now be sent to this node."""
        self._engine.peer_connected(src)

    def peer_left(self, src: int) -> None:
        """The connection that this node opened has ended."""
        self.calls.lost(src)
        self._snapshot_sender.lost(src)

    def peer_gone(self, src: int) -> None:
        """The process of this node seems to have ended."""
        self._engine.peer_ended(src)

    def peer_out_of_reach(self, src: int) -> None:
        """The last messages to this node may be lost."""
        self.calls.lost(src)
        if src == self._engine.leader_nid:
            self._node.writes.forwarding.leader_lost()
