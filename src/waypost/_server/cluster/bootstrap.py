"""How a new node finds its cluster, or founds it together with its peers.

The nodes of an initial cluster (``--cluster``) ask each other whether they have a cluster.  Once
the node with the lowest name has heard from every other one, and none of them has a cluster, it
founds one: it makes the first epoch, with the node ids that it has heard.  It stores the epoch
before it tells the others, and they store it before they begin.  A node that is told of a cluster
without its own node id follows that cluster as a learner.  This happens if the node came late or
its disk was wiped.

Invariants: node ids are drawn with the data directory, so a node whose disk was wiped is a new
node, and never speaks for the promises of the old one.  An initial cluster founds only one cluster:
only one of its nodes may do so, and only if *every* node says that it has none.

Meanwhile, the native port answers other nodes that ask, and tells clients to wait.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable
from typing import Final, TypeVar, cast

import msgspec

from waypost._client.connection import error_of
from waypost._client.node_tls import connect_to_node
from waypost._consensus.core.epoch import Epoch, Peer, decode_epoch, encode_epoch
from waypost._protocol import wire
from waypost._protocol.addresses import Address
from waypost._protocol.frames import HANDSHAKE_BYTES_MAX, FrameReader, encode_frame
from waypost._protocol.host_port import split_host_port
from waypost._server.pki.node_keys import NodeKeys, peer_credentials, require_secret
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    BOOTSTRAP,
    BOOTSTRAP_RESPONSE,
    INVITED,
    PEER_VERSION,
    Admitted,
    BootstrapRequest,
    BootstrapResponse,
    Invited,
)
from waypost._server.transport.port import NativePort
from waypost.errors import ProtocolViolation, Unavailable, WaypostError

log = logging.getLogger("waypost.cluster")

RETRY_S: Final = 0.2
REQUEST_TIMEOUT_S: Final = 1.0
_LOG_EVERY_S: Final = 5.0
_T = TypeVar("_T")


class NewNode(msgspec.Struct, frozen=True, kw_only=True):
    """The node that is looking for its cluster."""

    name: str
    nid: int
    address: str
    members: dict[str, str]
    """The initial cluster: the address of each node, by name; may be empty."""
    seeds: tuple[str, ...] = ()
    """Addresses of nodes of the cluster to join (``--join``)."""
    engine: str = "raft"


class BootstrapResult(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster that a node belongs to from now on."""

    cluster: str
    epoch: Epoch
    released: bool
    addresses: dict[int, str] = {}
    """The addresses of other nodes, as far as the node that answered knows them."""
    is_initial_member: bool
    """Whether this is the first epoch and this node is a member, so that it may start right
    away."""


Commit = Callable[[BootstrapResult], None]
"""Stores what was found; it is durable when this returns."""


async def find_cluster(node: NewNode, port: NativePort, commit: Commit) -> BootstrapResult:
    """Find or found the cluster of ``node``; returns once this is stored.

    Until the doors take over ``port``, other nodes are answered there.
    """
    search = _ClusterSearch(node, commit, port.keys)
    loop = asyncio.get_running_loop()
    port.enter(lambda: _BootstrapPeer(search))
    others = [at for name, at in node.members.items() if name != node.name]
    pollers = [loop.create_task(search.poll(at)) for at in (*others, *node.seeds)]
    reporter = loop.create_task(search.keep_logging())
    try:
        return await search.found
    finally:
        for task in (*pollers, reporter):
            task.cancel()
        await asyncio.gather(*pollers, reporter, return_exceptions=True)


class _ClusterSearch:
    """What one node has heard from the others so far."""

    def __init__(self, node: NewNode, commit: Commit, keys: NodeKeys) -> None:
        self.node = node
        self.keys = keys
        self.found: asyncio.Future[BootstrapResult] = asyncio.get_running_loop().create_future()
        self._commit = commit
        self._without_cluster: dict[str, tuple[int, bytes]] = {}
        """The other nodes that have no cluster either, with their node ids and keys."""
        self._problems: dict[str, str] = {}

    @property
    def question(self) -> bytes:
        """The frame that asks another node for its cluster."""
        node = self.node
        names = sorted(node.members)
        request = BootstrapRequest(PEER_VERSION, node.nid, node.name, node.address, names)
        return encode_frame(BOOTSTRAP, 1, peer_frames.encode(request))

    async def poll(self, address: str) -> None:
        """Ask one other node until a cluster is found."""
        while not self.found.done():
            try:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    response, key = await send_request(address, self.question, self.keys)
                self._problems.pop(address, None)
                self._take_response(response, key, address)
            except (OSError, TimeoutError, ValueError, WaypostError) as error:
                self._problems[address] = str(error) or "no answer"
                self._without_cluster = {
                    k: v for k, v in self._without_cluster.items() if self._at(k) != address
                }
            await asyncio.sleep(RETRY_S)

    async def keep_logging(self) -> None:
        """Log from time to time what the node is waiting for."""
        while True:
            await asyncio.sleep(_LOG_EVERY_S)
            log.warning("%s", self.waiting)

    @property
    def waiting(self) -> str:
        """What the node is waiting for, for people."""
        missing = [name for name in self.node.members if name not in self._known_names]
        who = ", ".join(missing) or ", ".join(self.node.seeds) or min(self.node.members)
        why = "; ".join(f"{at}: {what}" for at, what in sorted(self._problems.items()))
        return f"waiting for {who} to start" + (f" ({why})" if why else "")

    @property
    def _known_names(self) -> set[str]:
        return {self.node.name, *self._without_cluster}

    def _at(self, name: str) -> str:
        return self.node.members.get(name, "")

    def _take_response(self, response: BootstrapResponse, key: bytes, address: str) -> None:
        if self.found.done():
            return
        if response.cluster:
            self._join(response)
        elif self.node.members:
            if response.name != self.node.name and self._at(response.name) == address:
                self._without_cluster[response.name] = response.nid, key
                self._bootstrap_if_complete()
            else:
                self._problems[address] = f"it calls itself {response.name!r}: check the names"

    def _join(self, response: BootstrapResponse) -> None:
        epoch = decode_epoch(response.epoch)
        is_initial_member = (
            epoch.number == 1 and epoch.first == 1 and self.node.nid in epoch.members
        )
        if not is_initial_member:
            log.info("cluster %s exists: following it", response.cluster)
        self._settle(
            BootstrapResult(
                cluster=response.cluster,
                epoch=epoch,
                released=response.released,
                addresses=response.addresses,
                is_initial_member=is_initial_member,
            )
        )

    def _bootstrap_if_complete(self) -> None:
        node = self.node
        if self._known_names != set(node.members) or node.name != min(node.members):
            return
        cluster = secrets.token_hex(8)
        known = {**self._without_cluster, node.name: (node.nid, self.keys.key_hash)}
        members = {
            nid: Peer(name, node.members[name], key) for name, (nid, key) in sorted(known.items())
        }
        if len(members) != len(known):
            self._problems["node ids"] = "two nodes have the same: was a directory copied?"
            return
        epoch = Epoch(int(cluster, 16), 1, node.engine, members, 1, node.nid)
        log.info("%s have all answered: cluster %s begins", ", ".join(sorted(known)), cluster)
        self._settle(
            BootstrapResult(cluster=cluster, epoch=epoch, released=False, is_initial_member=True)
        )

    def _settle(self, cluster: BootstrapResult) -> None:
        try:
            self._commit(cluster)
        except Exception as error:  # noqa: BLE001 - the caller gets it
            self.found.set_exception(error)
        else:
            self.found.set_result(cluster)

    def respond(self, request: BootstrapRequest) -> BootstrapResponse:
        """Answer another node that is looking for its cluster."""
        node = self.node
        if request.names != sorted(node.members) and request.names:
            raise Unavailable(
                f"{node.name} was started for {', '.join(sorted(node.members)) or 'a join'}, and "
                f"{request.name} for {', '.join(request.names)}: start all of them with the same "
                "--cluster"
            )
        if self.found.done() and not self.found.cancelled() and self.found.exception() is None:
            return response_for(node.nid, node.name, self.found.result())
        return BootstrapResponse(PEER_VERSION, node.nid, node.name)


def response_for(nid: int, name: str, cluster: BootstrapResult) -> BootstrapResponse:
    """The answer of a node that belongs to a cluster."""
    epoch = encode_epoch(cluster.epoch)
    return BootstrapResponse(PEER_VERSION, nid, name, cluster.cluster, epoch, cluster.released)


async def send_request(
    address: str, question: bytes, keys: NodeKeys
) -> tuple[BootstrapResponse, bytes]:
    """Ask one node; returns its answer, and the key that it has proved to own."""
    host, port = split_host_port(address)
    with contextlib.closing(_OneQuestion()) as connection:
        transport, _ = await asyncio.get_running_loop().create_connection(
            lambda: connection, host, port, **keys.dials
        )
        credentials = peer_credentials(transport)
        require_secret(credentials, keys.fingerprint)
        return await connection.send_request(
            question, peer_frames.decode_bootstrap_response
        ), credentials.key


async def redeem_invite(address: Address, fingerprint: str, invited: Invited) -> Admitted:
    """Show an invite, but only to a node that has proved the fingerprint."""
    with contextlib.closing(_OneQuestion()) as connection:
        async with asyncio.timeout(wire.DEADLINE_MS / 1000):
            await connect_to_node(connection, address, fingerprint)
            question = encode_frame(INVITED, 1, peer_frames.encode(invited))
            return await connection.send_request(question, peer_frames.decode_admitted)


class _OneQuestion(asyncio.Protocol):
    """A connection for one question and its answer."""

    def __init__(self) -> None:
        self._chunks: asyncio.Queue[bytes] = asyncio.Queue()
        self._transport: asyncio.Transport | None = None

    async def send_request(self, question: bytes, decode: Callable[[bytes], _T]) -> _T:
        reader = FrameReader(wire.REQUEST_BYTES_MAX)
        if self._transport is not None:
            self._transport.write(question)
        try:
            while chunk := await self._chunks.get():
                for kind, _, body in reader.feed(chunk):
                    if kind == wire.FAULT:
                        raise error_of(wire.decode_fault(body))
                    return decode(body)
        except (ProtocolViolation, msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise Unavailable(f"this is not a Waypost node: {error}") from None
        raise ConnectionResetError("closed without an answer")

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._chunks.put_nowait(data)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._transport = None
        self._chunks.put_nowait(b"")


class _BootstrapPeer(asyncio.Protocol):
    """A connection from another node or a client, while this node has no cluster."""

    def __init__(self, search: _ClusterSearch) -> None:
        self._search = search
        self._reader = FrameReader(HANDSHAKE_BYTES_MAX)
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        # Who has had an answer has no more to ask here.
        asyncio.get_running_loop().call_later(wire.DEADLINE_MS / 1000, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        try:
            for kind, frame_id, body in self._reader.feed(data):
                self._take(kind, frame_id, body)
        except (ProtocolViolation, msgspec.MsgspecError, UnicodeDecodeError):
            self._transport.abort()

    def _take(self, kind: int, frame_id: int, body: bytes) -> None:
        fingerprint = self._search.keys.fingerprint
        try:
            if kind != BOOTSTRAP:
                why = "its log says why" if fingerprint else self._search.waiting
                raise Unavailable(f"this node has no cluster yet: {why}")
            require_secret(peer_credentials(self._transport), fingerprint)
            response = self._search.respond(peer_frames.decode_bootstrap_request(body))
        except WaypostError as error:
            fault = wire.Fault(error.code, error.message)
            self._transport.write(encode_frame(wire.FAULT, 0, wire.encode(fault)))
            self._transport.close()
        else:
            body = peer_frames.encode(response)
            self._transport.write(encode_frame(BOOTSTRAP_RESPONSE, frame_id, body))
