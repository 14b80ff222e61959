"""Accept and authenticate the gRPC streams of xDS clients on one node.

A client opens a discovery stream to receive resources (see ``stream_handler``), and may open report
streams to report its calls (see ``report_streams``).

A stream arrives in one of three ways: directly on the plaintext port, through the ``Front`` that
terminates TLS and relays to an inner gRPC server, or as a ``TunneledCall`` from an agent.

Some clients, such as gRPC's, authenticate with a certificate. One that the registry has issued
represents a token. Its subject is the token's hash.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Generator
from functools import partial
from typing import Final, NamedTuple, cast
from urllib.parse import unquote

import grpc
import grpc.aio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from waypost._base.net.host_port import split_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.certificates import (
    SigningKey,
    is_signed_by,
    registry_certificate,
)
from waypost._base.protocol.access.credentials import AuthMode
from waypost._compat.xds.consumer import AdmittedClient, XdsConsumer
from waypost._compat.xds.delta import DeltaStream
from waypost._compat.xds.front import INNER_HOST, Front, FrontClient
from waypost._compat.xds.grpc_server import (
    STOP_S,
    Context,
    Handler,
    ending_with_status,
    metadata_of,
    start_server,
)
from waypost._compat.xds.report_reader import ReportReader
from waypost._compat.xds.report_streams import REPORT_METHODS, ReportBudget, ReportStream
from waypost._compat.xds.resource_cache import ClientView, FilteredResources, ResourceCache
from waypost._compat.xds.sotw import SotwStream
from waypost._compat.xds.stream_handler import StreamHandler, Versions
from waypost._compat.xds.streams import STREAMS_MAX, XdsStreams
from waypost._compat.xds.tunnel import TunneledCall, TunnelProtocol
from waypost._server.api.http_server.tokens import sent_token
from waypost._server.api.http_server.validation import sender_of
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.features.container import Features
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import share_of
from waypost._server.registry.auth.principals import Principal, identity_usage
from waypost._server.registry.namespaces import NO_AGENT, default_namespace
from waypost._server.registry.node import Node
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.tls_listener import HandshakeQueue, TlsListener, listen
from waypost.errors import Unavailable, WaypostError

SERVICE: Final = "envoy.service.discovery.v3.AggregatedDiscoveryService"

# The methods of `SERVICE`, with the variant of the protocol that each one uses.
METHODS: Final[dict[str, type[SotwStream | DeltaStream]]] = {
    "StreamAggregatedResources": SotwStream,
    "DeltaAggregatedResources": DeltaStream,
}

# How often a node without a quorum ends its streams, so that Envoy tries another node. If no node
# has a quorum, all clients reconnect this often. The node still serves them in between.
_DISMISS_NS: Final = 30_000_000_000


class ClientCertificates:
    def __init__(self, keys: NodeKeys) -> None:
        self._keys = keys

    @property
    def _signers(self) -> list[SigningKey]:
        return [keys.clients_key for keys in (self._keys.present, self._keys.previous) if keys]

    def request_certificate(self, context: ssl.SSLContext) -> None:
        own = [registry_certificate(key).public_bytes(Encoding.PEM) for key in self._signers]
        if authorities := b"".join(own).decode():
            context.load_verify_locations(cadata=authorities)
            context.verify_mode = ssl.CERT_OPTIONAL

    def token_hashes_of(self, verified: bytes) -> list[bytes]:
        """Return the hashes under which a client certificate is looked up in the identity table.

        ``verified`` is a DER-encoded certificate that passed verification in the TLS handshake.
        """
        certificate = x509.load_der_x509_certificate(verified)
        if any(is_signed_by(certificate, key.public_key()) for key in self._signers):
            return [bytes.fromhex(str(attribute.value)) for attribute in certificate.subject]
        return []


class _Origin(NamedTuple):
    host: str
    is_exposed: bool  # True if the stream's data crosses the network without TLS.
    # The TLS connection that carries the stream, if the stream arrives through the `Front`.
    front_client: FrontClient | None = None


def _as_tunneled(context: Context) -> TunneledCall | None:
    """Return the call if an agent has tunneled it, or None if it is a real gRPC call."""
    # A ``TunneledCall`` only imitates a ``Context``, so type checkers consider the two unrelated.
    call = cast("object", context)
    return call if isinstance(call, TunneledCall) else None


class XdsServer:
    def __init__(self, node: Node, features: Features, host: str) -> None:
        self._node = node
        self._features = features
        registry = features.registry
        self._registry = registry
        self._report_budget = ReportBudget(asyncio.get_running_loop().time)
        self._host = host
        self.streams = XdsStreams(registry.unfiltered)
        self._versions = Versions(node, registry.unfiltered)
        self.mode: AuthMode = "open"

        self._servers: list[grpc.aio.Server] = []
        # The tasks that serve the streams from agents.
        self._tunnels: set[asyncio.Task[None]] = set()
        self._front: Front | None = None
        self._listener: TlsListener | None = None
        self._certificates = ClientCertificates(node.keys)

        # How often the node has ended all streams. A stream ends when this number changes.
        self._dismissals = 0
        # The earliest time of the next dismissal. It is 0 while the node has a quorum.
        self._next_dismissal_ns = 0
        self._is_stopping = False

        node.on_tick.append(self._dismiss_without_quorum)
        registry.metrics.add(self.streams.metrics)
        # A draining instance waits in ``all_seen`` until the xDS clients have accepted the change.
        node.observers.watches.drains.relays.append(self.streams.all_seen)

    # Listening

    async def start(self, port: int) -> tuple[str, int]:
        """Start listening and return the bound host and port.

        Raise ``OSError`` if the address is in use or does not belong to this machine.
        """
        return self._host, await self._start_grpc(self._host, port, is_behind_front=False)

    async def start_tls(
        self, port: int, certificate: ServerCertificate, handshakes: HandshakeQueue
    ) -> tuple[str, int]:
        inner_port = await self._start_grpc(INNER_HOST, 0, is_behind_front=True)
        context = partial(certificate.context, "h2", self._certificates.request_certificate)
        self._front = Front(self._registry.connection_tracker, inner_port, context)
        self._node.keys.on_change.append(self._front.verify_again)

        self._listener = TlsListener(
            listen(self._host, port), handshakes, context, self._front.make_protocol
        )

        self._registry.connection_tracker.ways_to_tls["xds"] = (
            f"Use port {self._listener.address[1]}. Run 'waypost xds-bootstrap --tls DIR' to "
            "generate the client configuration."
        )
        return self._host, self._listener.address[1]

    async def _start_grpc(self, host: str, port: int, *, is_behind_front: bool) -> int:
        """Start a gRPC server and return its port."""
        server, port = await start_server(
            host,
            port,
            partial(self._handler_of, is_behind_front=is_behind_front),
            self._registry.connection_tracker,
        )
        self._servers.append(server)
        return port

    async def stop(self) -> None:
        """Stop accepting streams and close the open streams, so that clients fail over."""
        self._is_stopping = True
        if self._listener is not None:
            self._listener.close()
        await cancel_all(self._tunnels)
        # grpcio 1.86.1 waits the whole time for a suspended client, even if it has no call.
        await asyncio.gather(*(server.stop(STOP_S) for server in self._servers))
        if self._front is not None:
            await self._front.close()

    # Serving streams

    def _handler_of(self, method: str, *, is_behind_front: bool) -> Handler | None:
        """Return the handler of ``SERVICE/METHOD``, or None if the node has no such method."""
        service, _, name = method.partition("/")
        if service == SERVICE and name in METHODS:
            return partial(self._serve_discovery, METHODS[name], is_behind_front=is_behind_front)
        if reader := REPORT_METHODS.get((service, name)):
            return partial(self._read_reports, reader, is_behind_front=is_behind_front)
        return None

    def accept_tunnel(self, agent: ForwardingAgent) -> asyncio.Protocol:
        """Create the protocol for a connection that an agent has opened on the native port."""

        async def handle(method: str, call: TunneledCall) -> None:
            handler = self._handler_of(method, is_behind_front=False)
            if handler is None:
                await call.abort(grpc.StatusCode.UNIMPLEMENTED, "Waypost has no such method.")
            await handler(cast("Context", call))

        return TunnelProtocol(handle, self._registry.connection_tracker, agent, self._tunnels)

    async def _serve_discovery(
        self, protocol: type[SotwStream | DeltaStream], context: Context, *, is_behind_front: bool
    ) -> None:
        async with ending_with_status(context):
            handler = None
            try:
                with self._admit(context, "xDS streams", is_behind_front=is_behind_front) as client:
                    handler = self._create_handler(protocol, context, client)
                    self.streams.begin(handler)
                    front_client = None
                    if is_behind_front and self._front:
                        front_client = self._front.client_of(context.peer())
                    await handler.serve(partial(self._is_client_cut_off, front_client))
            finally:
                if handler is not None:
                    handler.close()

    def _create_handler(
        self, protocol: type[SotwStream | DeltaStream], context: Context, client: AdmittedClient
    ) -> StreamHandler:
        view = ClientView(self._resources_for(client.principal), client.namespace)
        stream = protocol(view)
        consumer = XdsConsumer(self._registry, stream, client.principal, client.info)
        return StreamHandler(
            context, client, view, stream, consumer, streams=self.streams, versions=self._versions
        )

    def _resources_for(self, principal: Principal | None) -> ResourceCache | FilteredResources:
        if principal is None:
            return self.streams.cache
        view = self._registry.view(principal).across_sites()
        return self.streams.cache.filtered_by(lambda: view.catalog)

    def _is_client_cut_off(self, front_client: FrontClient | None) -> bool:
        """Return True if a stream's connection has ended although its client did not close it."""
        return self._is_stopping or (front_client is not None and front_client.is_cut_off)

    async def _read_reports(
        self, reader: type[ReportReader], context: Context, *, is_behind_front: bool
    ) -> None:
        async with ending_with_status(context):
            limit_name = "xDS report streams"
            with self._admit(context, limit_name, is_behind_front=is_behind_front) as client:
                stream = ReportStream(reader, self._features, self._report_budget, client)
                with self._report_budget.opened(client.info.account):
                    await stream.run(context)

    # Authenticating a new stream

    @contextlib.contextmanager
    def _admit(
        self, context: Context, limit_name: str, *, is_behind_front: bool
    ) -> Generator[AdmittedClient]:
        """Authenticate a stream, and count it toward its principal's limit during the block."""
        metadata = metadata_of(context)
        tunneled = _as_tunneled(context)
        host, is_exposed, front_client = self._origin_of(context, is_behind_front=is_behind_front)
        certificate = front_client.certificate if front_client is not None else b""

        with contextlib.ExitStack() as at_end:
            # Each stream is a client of its own, because a proxy may share the connection.
            tracker = self._registry.connection_tracker
            client_info = tracker.enter("xds", host, is_exposed=is_exposed)
            at_end.callback(client_info.leave)
            if tunneled is not None:
                tunneled.client_info = client_info
            # ``sender_of`` returns "" if the headers show that a proxy has relayed the stream.
            client_info.is_relayed = not sender_of(client_info.address, metadata)

            token_hashes = self._certificates.token_hashes_of(certificate) if certificate else []
            try:
                principal = client_info.authenticate_and_count(sent_token(metadata), token_hashes)
            except WaypostError as error:
                client_info.note_refusal(error)
                raise

            if front_client is not None:
                at_end.enter_context(front_client.carrying_stream())
            with share_of(identity_usage(principal), limit_name, STREAMS_MAX):
                if self.mode == "open":
                    principal = None  # In this mode, no grants restrict what a client sees.
                ACCOUNT.set(client_info.account)
                check_access = self._access_check_for(principal)
                namespace = self._namespace_of(context, client_info)
                yield AdmittedClient(principal, client_info, check_access, namespace)

    def _origin_of(self, context: Context, *, is_behind_front: bool) -> _Origin:
        tunneled = _as_tunneled(context)
        if tunneled is not None:
            return _Origin(tunneled.address, tunneled.is_exposed)

        if not is_behind_front:
            _, _, address = context.peer().partition(":")  # For example, "ipv4:10.0.0.1:5000".
            host, _ = split_host_port(unquote(address))
            is_on_this_machine = is_loopback(host) or host == self._host
            return _Origin(host, is_exposed=not is_on_this_machine)

        if self._front is None:
            raise Unavailable("The xDS server is starting. Try again.")
        client = self._front.client_of(context.peer())
        return _Origin(client.client_info.address, is_exposed=False, front_client=client)

    def _namespace_of(self, context: Context, client_info: ClientInfo) -> str:
        """Return the default namespace of an admitted stream, unless its client selects one."""
        tunneled = _as_tunneled(context)
        token = sent_token(metadata_of(context))
        agent = NO_AGENT if tunneled is None else tunneled.agent.default
        return default_namespace(self._node.catalog.identities, client_info.principal, token, agent)

    # Ending the streams that must reconnect

    def set_auth_mode(self, mode: AuthMode) -> None:
        """Apply a change to the authentication mode or to an identity.

        Streams whose permissions have changed are closed.
        """
        self.mode = mode
        self.streams.wake_all()

    def _access_check_for(self, principal: Principal | None) -> Callable[[], None]:
        """Return the check that a new stream calls regularly to learn whether it must end.

        The check raises an error if the node has since ended all streams for lack of a quorum, or
        if the principal's access has changed so that the client must reconnect.
        """
        dismissals = self._dismissals

        def check() -> None:
            if self._dismissals != dismissals:
                raise Unavailable("This node has lost contact with a quorum. Try another node.")
            self._check_principal(principal)

        return check

    def _dismiss_without_quorum(self) -> None:
        """End the open streams if this node has no quorum, at most once in ``_DISMISS_NS``.

        Their clients would otherwise miss the changes that the other nodes commit.
        """
        has_quorum = not self._node.is_cut_off
        if has_quorum:
            self._next_dismissal_ns = 0
            return

        now_ns = self._node.clock()
        if now_ns >= self._next_dismissal_ns:
            self._next_dismissal_ns = now_ns + _DISMISS_NS
            self._dismissals += 1
            self.streams.wake_all()

    def _check_principal(self, principal: Principal | None) -> None:
        """Raise an error if a change of a client's access requires a new stream."""
        if principal is None:
            if self.mode == "enforced":
                raise Unavailable(
                    "This registry now requires authentication. Reconnect with a token."
                )
            return

        before = principal.connection_settings
        principal.refresh()
        if principal.connection_settings != before:
            raise Unavailable("The grants of this client have changed. Reconnect to continue.")
