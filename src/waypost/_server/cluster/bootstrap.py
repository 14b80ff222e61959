"""Find the cluster of a new node, or bootstrap one together with its peers.

The nodes of an initial cluster (``--cluster``) poll each other for an existing cluster. If all
other nodes report that they have none, the node with the lowest name creates the first epoch from
the node ids in their responses. It stores the epoch before announcing it, and the other nodes store
it before they start. A node that finds a cluster without its own node id follows that cluster as a
learner. This happens if the node started late or its disk was wiped.

The nodes are not connected as peers yet, so each request has a connection of its own. Until a node
has a cluster, its native port serves only these requests, and returns ``Unavailable`` to clients.

Invariants: Each data directory gets a random node id, so a node with a wiped disk counts as a new
node and cannot contradict the votes that it cast before. An initial cluster bootstraps at most
once, because only one of its nodes may do so, and only after every node has reported that it has no
cluster.
"""

import asyncio
import contextlib
import logging
import secrets
import ssl
from collections.abc import Callable
from typing import Final, NamedTuple, cast

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.net.host_names import server_names
from waypost._base.net.silence import silence_timeout
from waypost._base.os.rng import random
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import HANDSHAKE_BYTES_MAX, FrameReader, encode_frame
from waypost._base.protocol.versions import NEWEST
from waypost._client.link.connection import error_of
from waypost._client.link.node_tls import connect_to_node
from waypost._consensus.core.epoch import Epoch, Peer, decode_epoch, encode_epoch
from waypost._server.pki.node_keys import NodeKeys, peer_credentials, require_secret
from waypost._server.pki.operator_token import operator_of
from waypost._server.runtime.tasks import cancel_all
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
from waypost._server.transport.peer_link import connect_to_peer
from waypost._server.transport.port import NativePort
from waypost.errors import ProtocolViolation, Unavailable, WaypostError, with_cause
from waypost.model._limits import REQUEST_BYTES_MAX

# How long a peer may be silent in each step of a bootstrap request. It may be busy starting up.
REQUEST_TIMEOUT_S: Final = 3.0

# The timeout for redeeming an invite, which waits for a commit that slow disks may delay.
INVITE_TIMEOUT_S: Final = 20.0

log = logging.getLogger("waypost.cluster")

# The interval between bootstrap requests to a peer. A longer interval would slow the first start.
RETRY_S: Final = 0.2

# How often a node logs that it is still waiting for its peers. A normal bootstrap finishes sooner,
# so it produces no warning.
_LOG_EVERY_S: Final = 5.0
_WAITING_WITHOUT_DETAILS: Final = (
    "It is waiting for other nodes. To see which ones, run 'waypost status --secret-file FILE' or "
    "read its log."
)


class NewNode(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a new node that has not joined or bootstrapped a cluster yet."""

    name: str
    nid: int
    address: str
    members: dict[str, str]  # The initial cluster's addresses by name, or empty with `--join`.
    seeds: tuple[str, ...] = ()  # The addresses of existing nodes to join (`--join`).
    engine: str = "raft"

    # Whether a cluster that this node helps to create must require authentication.
    must_be_secured: bool = False


class BootstrapResult(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster that a node has found or bootstrapped."""

    cluster: str
    epoch: Epoch
    released: bool

    # The node addresses that the responding peer reported, by node id.
    addresses: dict[int, str] = {}

    # True if the cluster must enable authentication before this node serves clients.
    bootstraps_secured: bool

    initial_version: int = 0  # The first cluster version if this node created the cluster, else 0.


# A callback that writes a `BootstrapResult` to disk and returns once the write is durable.
Commit = Callable[[BootstrapResult], None]


async def find_cluster(node: NewNode, port: NativePort, commit: Commit) -> BootstrapResult:
    """Join or bootstrap a cluster for ``node``, and return the result once it is stored on disk.

    This function also serves bootstrap requests from peers on ``port``, until the native API takes
    over the port.
    """
    search = _ClusterSearch(node, commit, port.keys)
    loop = asyncio.get_running_loop()
    port.set_protocol_factory(lambda: StartupConnection(search.respond))
    search.bootstrap_if_complete()  # An initial cluster of one node waits for no response.

    others = [address for name, address in node.members.items() if name != node.name]
    pollers = [loop.create_task(search.poll(address)) for address in (*others, *node.seeds)]
    logging_task = loop.create_task(search.keep_logging())

    try:
        return await search.outcome
    finally:
        await cancel_all((*pollers, logging_task))


class _Candidate(NamedTuple):
    """A node of the initial cluster that has no cluster yet."""

    nid: int
    key_hash: bytes


class _ClusterSearch:
    """The state of a new node while it polls its peers to find or bootstrap a cluster.

    The search ends in one of two ways: a peer reports a cluster (``_join``), or all peers report
    none and this node creates it (``bootstrap_if_complete``). Both set the future ``outcome``.
    """

    def __init__(self, node: NewNode, commit: Commit, keys: NodeKeys) -> None:
        self.node = node
        self.keys = keys
        self.outcome: asyncio.Future[BootstrapResult] = asyncio.get_running_loop().create_future()
        self._commit = commit

        # The node id and key of each peer that has reported having no cluster, by name.
        self._without_cluster: dict[str, _Candidate] = {}

        self._problems: dict[str, str] = {}  # Each address's latest error, for `waiting_message`.
        self._common_version = NEWEST  # The highest cluster version that all peers support so far.

        # Whether any initial member has reported that it requires authentication.
        self._must_be_secured = node.must_be_secured

    @property
    def request_frame(self) -> bytes:
        node = self.node
        names = sorted(node.members)
        request = BootstrapRequest(PEER_VERSION, node.nid, node.name, node.address, names)
        return encode_frame(BOOTSTRAP, 1, peer_frames.encode(request))

    async def poll(self, address: str) -> None:
        while not self.outcome.done():
            try:
                response, key = await send_request(address, self.request_frame, self.keys)
                self._problems.pop(address, None)
                self._take_response(response, key, address)
            except (OSError, TimeoutError, ValueError, WaypostError) as error:
                self._note_failure(address, error)
            jitter = 0.5 + random()
            await asyncio.sleep(RETRY_S * jitter)

    def _note_failure(self, address: str, error: Exception) -> None:
        """Record why a request failed, and forget the earlier response from that address."""
        if isinstance(error, ssl.SSLCertVerificationError):
            self._problems[address] = (
                "That node has a different cluster secret. Create the secret only once, and give "
                "every node a copy of it with --secret-file."
            )
        else:
            self._problems[address] = str(error) or "no response"

        for name in list(self._without_cluster):
            if self.node.members[name] == address:
                del self._without_cluster[name]

    async def keep_logging(self) -> None:
        while True:
            await asyncio.sleep(_LOG_EVERY_S)
            log.warning("%s", self.waiting_message)

    @property
    def waiting_message(self) -> str:
        missing = [name for name in self.node.members if name not in self._known_names]
        if missing:
            awaited = ", ".join(missing)
        else:
            # With --cluster, all nodes have responded, and the lowest name has to bootstrap.
            awaited = ", ".join(self.node.seeds) or min(self.node.members)

        causes = (
            with_cause(f"The last request to {address} failed", problem)
            for address, problem in sorted(self._problems.items())
        )
        return " ".join([f"Waiting for {awaited}.", *causes])

    @property
    def _known_names(self) -> set[str]:
        return {self.node.name, *self._without_cluster}

    def _address_of(self, name: str) -> str:
        return self.node.members.get(name, "")

    def _take_response(self, response: BootstrapResponse, key: bytes, address: str) -> None:
        """Join the peer's cluster, or record that the peer at ``address`` has none."""
        if self.outcome.done():
            return

        if response.cluster:
            self._join(response)
            return
        if not self.node.members:  # With --join, this node only waits for an existing cluster.
            return

        is_expected_peer = (
            response.name != self.node.name and self._address_of(response.name) == address
        )
        if not is_expected_peer:
            self._problems[address] = (
                f"The node at this address is named {response.name!r}. Check the names in "
                "--cluster."
            )
            return

        self._without_cluster[response.name] = _Candidate(response.nid, key)
        self._common_version = min(self._common_version, response.max_cluster_version)
        self._must_be_secured |= response.bootstraps_secured
        self.bootstrap_if_complete()

    def _join(self, response: BootstrapResponse) -> None:
        epoch = decode_epoch(response.epoch)
        is_initial_member = (
            epoch.number == 1 and epoch.first == 1 and self.node.nid in epoch.members
        )
        if not is_initial_member:
            log.info("Found the existing cluster %s. Following it as a learner.", response.cluster)

        self._store_and_finish(
            BootstrapResult(
                cluster=response.cluster,
                epoch=epoch,
                released=response.released,
                addresses=response.addresses,
                bootstraps_secured=response.bootstraps_secured,
            )
        )

    def bootstrap_if_complete(self) -> None:
        """Create the cluster if all its nodes have responded and this node has the lowest name."""
        node = self.node
        if self._known_names != set(node.members) or node.name != min(node.members):
            return

        cluster = secrets.token_hex(8)
        known = {**self._without_cluster, node.name: _Candidate(node.nid, self.keys.key_hash)}
        members = {
            candidate.nid: Peer(name, node.members[name], candidate.key_hash)
            for name, candidate in sorted(known.items())
        }
        if len(members) != len(known):
            self._problems["node ids"] = (
                "Two nodes have the same id. Check whether a data directory was copied."
            )
            return

        epoch = Epoch(
            lineage=int(cluster, 16),
            number=1,
            engine=node.engine,
            members=members,
            first=1,
            first_leader=node.nid,
        )
        log.info(
            "All nodes have responded (%s). Bootstrapping cluster %s.",
            ", ".join(sorted(known)),
            cluster,
        )

        self._store_and_finish(
            BootstrapResult(
                cluster=cluster,
                epoch=epoch,
                released=False,
                bootstraps_secured=self._must_be_secured,
                initial_version=self._common_version,
            )
        )

    def _store_and_finish(self, cluster: BootstrapResult) -> None:
        try:
            self._commit(cluster)
        except Exception as error:  # noqa: BLE001 - re-raised by find_cluster()
            self.outcome.set_exception(error)
        else:
            self.outcome.set_result(cluster)

    def respond(self, transport: asyncio.BaseTransport, kind: int, body: bytes) -> bytes:
        """Return the response to a peer's bootstrap request, and reject all other requests."""
        if kind != BOOTSTRAP:
            why = (
                self.waiting_message
                if self._may_see_peers(kind, body)
                else _WAITING_WITHOUT_DETAILS
            )
            raise Unavailable(f"This node has no cluster yet. {why}")
        require_secret(peer_credentials(transport), self.keys.fingerprint)
        return peer_frames.encode(self._response_to(peer_frames.decode_bootstrap_request(body)))

    def _may_see_peers(self, kind: int, body: bytes) -> bool:
        """Return True if the node has no secret, or if the client proves that it knows the secret.

        No other token can be verified before the node has the cluster's log.
        """
        if not self.keys.fingerprint:
            return True
        token = wire.decode_hello(body).token if kind == wire.HELLO else ""
        return operator_of(token, self.keys.operator_keys) is not None

    def _response_to(self, request: BootstrapRequest) -> BootstrapResponse:
        node = self.node
        # A request without names comes from a node that is not forming an initial cluster.
        if request.names != sorted(node.members) and request.names:
            raise Unavailable(
                f"The initial clusters differ. Node {node.name} was started with "
                f"{', '.join(sorted(node.members)) or '--join'}, and node {request.name} with "
                f"{', '.join(request.names)}. Start all nodes with the same --cluster."
            )

        outcome = self.outcome
        has_cluster = outcome.done() and not outcome.cancelled() and outcome.exception() is None
        if has_cluster:
            return _response_for(node.nid, node.name, outcome.result())
        return BootstrapResponse(
            PEER_VERSION,
            node.nid,
            node.name,
            max_cluster_version=NEWEST,
            bootstraps_secured=node.must_be_secured,
        )


def _response_for(nid: int, name: str, cluster: BootstrapResult) -> BootstrapResponse:
    epoch = encode_epoch(cluster.epoch)
    return BootstrapResponse(
        version=PEER_VERSION,
        nid=nid,
        name=name,
        cluster=cluster.cluster,
        epoch=epoch,
        released=cluster.released,
        bootstraps_secured=cluster.bootstraps_secured,
    )


async def send_request(
    address: str, request_frame: bytes, keys: NodeKeys
) -> tuple[BootstrapResponse, bytes]:
    """Send a bootstrap request, and return the response and the peer's authenticated key."""
    with contextlib.closing(_SingleRequestConnection()) as connection:
        tls = keys.tls.dial_arguments
        transport = await connect_to_peer(connection, address, tls, REQUEST_TIMEOUT_S)
        credentials = peer_credentials(transport)
        require_secret(credentials, keys.fingerprint)

        async with silence_timeout(REQUEST_TIMEOUT_S):
            decode = peer_frames.decode_bootstrap_response
            return await connection.send_request(request_frame, decode), credentials.key


async def redeem_invite(address: Address, fingerprint: str, invited: Invited) -> Admitted:
    """Exchange an invite for the cluster secret, after verifying the node's fingerprint."""
    with contextlib.closing(_SingleRequestConnection()) as connection:
        addresses = await server_names().resolve(address.host)
        async with asyncio.timeout(INVITE_TIMEOUT_S):
            await connect_to_node(connection, addresses, address.port, fingerprint)
            request_frame = encode_frame(INVITED, 1, peer_frames.encode(invited))
            return await connection.send_request(request_frame, peer_frames.decode_admitted)


class _SingleRequestConnection(asyncio.Protocol):
    def __init__(self) -> None:
        # The received data. An empty chunk means that the connection has closed.
        self._chunks: asyncio.Queue[bytes] = asyncio.Queue()

        self._transport: asyncio.Transport | None = None

    async def send_request[T](self, request_frame: bytes, decode: Callable[[bytes], T]) -> T:
        """Send the request, and return the decoded response or raise the server's error."""
        reader = FrameReader(REQUEST_BYTES_MAX)
        if self._transport is not None:
            self._transport.write(request_frame)
        try:
            while chunk := await self._chunks.get():
                for kind, _, body in reader.feed(chunk):
                    if kind == wire.FAULT:
                        raise error_of(wire.decode_fault(body))
                    return decode(body)
        except (ProtocolViolation, *UNDECODABLE) as error:
            raise Unavailable(with_cause("The server is not a Waypost node", error)) from None
        raise ConnectionResetError("The connection closed without a response.")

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


class StartupConnection(asyncio.Protocol):
    """Handles an incoming connection from a peer or client before this node has a cluster.

    ``respond`` receives the transport and a request's frame kind and body. It returns the body of
    the response, or raises a ``WaypostError``, which is sent to the other side.
    """

    def __init__(self, respond: Callable[[asyncio.BaseTransport, int, bytes], bytes]) -> None:
        """Create the handler.

        ``respond`` receives the transport and a request's frame kind and body. It returns the body
        of the response, or raises a ``WaypostError``, which is sent to the other side.
        """
        self._respond = respond
        self._reader = FrameReader(HANDSHAKE_BYTES_MAX)
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        # A peer sends only one request on this connection. Close the connection after the request
        # deadline, so that idle connections do not accumulate.
        asyncio.get_running_loop().call_later(wire.DEADLINE_MS / 1000, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        try:
            for kind, frame_id, body in self._reader.feed(data):
                self._handle_request(kind, frame_id, body)
        except (ProtocolViolation, *UNDECODABLE):
            self._transport.abort()

    def _handle_request(self, kind: int, frame_id: int, body: bytes) -> None:
        try:
            response = self._respond(self._transport, kind, body)
        except WaypostError as error:
            fault = wire.Fault(error.code, error.message)
            self._transport.write(encode_frame(wire.FAULT, 0, wire.encode(fault)))
            self._transport.close()
        else:
            self._transport.write(encode_frame(BOOTSTRAP_RESPONSE, frame_id, response))
