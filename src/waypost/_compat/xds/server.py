"""Serve the xDS Aggregated Discovery Service and the clients' reports on the node's event loop.

``grpc.aio`` does its I/O in native threads and wakes the event loop through a socket. It therefore
works with uvloop, and only occupies the loop while a message is being processed.

A stream arrives in one of three ways: directly on the plaintext port, through the ``Front`` that
terminates TLS and relays to an inner gRPC server, or as a ``TunneledCall`` from an agent.
"""

import asyncio
import contextlib
import errno
import io
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from functools import partial
from typing import Final, cast
from urllib.parse import unquote

import grpc
import grpc.aio

from waypost._compat.xds.client_certificates import ClientCertificates
from waypost._compat.xds.client_view import ClientView
from waypost._compat.xds.consumer import XdsConsumer
from waypost._compat.xds.delta import DeltaStream
from waypost._compat.xds.front import INNER_HOST, Front
from waypost._compat.xds.limits import XDS_REQUEST_BYTES_MAX
from waypost._compat.xds.messages import decode_delta, decode_sotw, encode_delta, encode_sotw
from waypost._compat.xds.names import full_resource, service_of
from waypost._compat.xds.report_reader import ReportReader
from waypost._compat.xds.report_streams import REPORT_METHODS, ReportBudget, ReportStream
from waypost._compat.xds.resources import FilteredResources, Kind, ResourceCache
from waypost._compat.xds.sotw import SotwStream
from waypost._compat.xds.stream import Response, Source
from waypost._compat.xds.streams import STREAMS_MAX, XdsStreams
from waypost._compat.xds.tunnel import TunneledCall, TunnelProtocol
from waypost._net.host_port import join_host_port, split_host_port
from waypost._net.ip import is_loopback
from waypost._protocol.access.credentials import AuthMode
from waypost._protocol.native.wire import Resolve
from waypost._server.api.http_server.errors import ERROR_HEADER, code_of
from waypost._server.api.http_server.requests import sender_of
from waypost._server.api.http_server.tokens import sent_token
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.features.container import Features
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.registry.auth.limits import WATCHED, share_of
from waypost._server.registry.auth.principals import Principal, identity_usage
from waypost._server.registry.auth.unread import UNREAD_BYTES_MAX, WRITE_BUFFER_BYTES
from waypost._server.registry.namespaces import NO_AGENT, default_namespace
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively, joined, pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.tls_listener import HandshakeQueue, TlsListener, listen
from waypost.errors import (
    Denied,
    Invalid,
    Overloaded,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    WaypostError,
)

SERVICE: Final = "envoy.service.discovery.v3.AggregatedDiscoveryService"
METHODS: Final[dict[str, type[SotwStream | DeltaStream]]] = {
    "StreamAggregatedResources": SotwStream,
    "DeltaAggregatedResources": DeltaStream,
}
"""The methods of ``SERVICE``, with the variant of the protocol that each one uses."""
_OPTIONS: Final = (
    # Disable SO_REUSEPORT, so that binding fails if the port is already in use.
    ("grpc.so_reuseport", 0),
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),  # Otherwise gRPC waits a minute for the response.
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.server_handshake_timeout_ms", 10_000),
    # Keep each stream's window at 64 KiB. gRPC would grow it to megabytes, and the node would
    # then decrypt and buffer that much from a stream that it has stopped reading.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.max_receive_message_length", XDS_REQUEST_BYTES_MAX),
)
_FILES_SHARE: Final = 16
"""The divisor that limits xDS connections to 1/16 of the open-file limit.

The gRPC library accepts the connections to a node's plaintext port, so the node cannot count them.
A connection through a ``Front`` needs four descriptors.
"""
_REVISION_DIGITS_MAX: Final = 18
"""The maximum length of the revision in a client's version. Any such number fits in 63 bits."""
_WRITE_S: Final = 30.0
"""How long a client may leave a large response unread. The HTTP server has the same timeout."""
_ROOM_S: Final = 0.1
"""How often a stream checks whether the other streams of its client have read their responses.

The interval is short compared with the time that those responses need.
"""
_DISMISS_NS: Final = 30_000_000_000
"""How often a node without a quorum ends its streams, so that Envoy tries another node.

If no node has a quorum, all clients reconnect this often. The node still serves them in between.
"""
_UNANSWERED_S: Final = 5.0
"""If a stream ends this long after a response without an ACK, its client is cut off.

gRPC does not report whether the client has closed a stream, or has stopped responding to pings.
"""
_STATUSES: Final[dict[type[Exception], grpc.StatusCode]] = {
    Overloaded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Unauthenticated: grpc.StatusCode.UNAUTHENTICATED,
    Denied: grpc.StatusCode.PERMISSION_DENIED,
    Invalid: grpc.StatusCode.INVALID_ARGUMENT,
    Exception: grpc.StatusCode.UNAVAILABLE,
}
_UNREAD: Final = "bytes of unread xDS responses"
"""The name of the limit under which ``room_for`` counts responses."""
STOP_S: Final = 0.2
"""The time that the gRPC server waits for open streams during shutdown.

An xDS stream stays open indefinitely, so a longer wait would only delay the shutdown.
"""

_Context = grpc.aio.ServicerContext[bytes, bytes]
Handler = Callable[[_Context], Awaitable[None]]


async def start_server(
    host: str, port: int, handler_of: Callable[[str], Handler | None], tracker: ConnectionTracker
) -> tuple[grpc.aio.Server, int]:
    """Start a gRPC server for streaming methods, and return it with its port.

    Raise ``OSError`` if the address is in use or does not belong to this machine.
    """
    connections_max = tracker.files.max // _FILES_SHARE
    tracker.capacities["xds"] = connections_max
    options = (*_OPTIONS, ("grpc.max_allowed_incoming_connections", connections_max))
    server = grpc.aio.server(handlers=(_Methods(handler_of),), options=options)

    try:
        port = server.add_insecure_port(join_host_port(host, port))
    except RuntimeError as error:
        await server.stop(None)
        raise OSError(errno.EADDRINUSE, f"The xDS server cannot listen on port {port}.") from error

    await server.start()
    return server, port


class _Methods(grpc.GenericRpcHandler):
    def __init__(self, handler_of: Callable[[str], Handler | None]) -> None:
        self._handler_of = handler_of

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> "grpc.RpcMethodHandler[bytes, bytes] | None":
        if (handler := self._handler_of(handler_call_details.method.removeprefix("/"))) is None:
            return None

        async def handle(_: object, context: _Context) -> None:
            await handler(context)

        return grpc.stream_stream_rpc_method_handler(handle)


def metadata_of(context: _Context) -> dict[str, str]:
    """Return the text entries of a stream's metadata."""
    sent = context.invocation_metadata() or ()
    return {name: value for name, value in sent if isinstance(value, str)}


def _peer_of(context: _Context, own_host: str) -> tuple[str, bool]:
    """Return the address of a plaintext client, and True if it is on another machine."""
    _, _, address = context.peer().partition(":")  # For example, "ipv4:10.0.0.1:5000".
    host, _ = split_host_port(unquote(address))
    return host, not (is_loopback(host) or host == own_host)


class XdsServer:
    """The xDS server of one node."""

    def __init__(self, node: Node, features: Features, host: str) -> None:
        self._node = node
        self._features = features
        registry = features.registry
        self._registry = registry
        self._report_budget = ReportBudget(asyncio.get_running_loop().time)
        self._host = host
        self.streams = XdsStreams(registry.unfiltered)
        self.mode: AuthMode = "open"

        self._servers: list[grpc.aio.Server] = []
        self._tunnels: set[asyncio.Task[None]] = set()
        self._front: Front | None = None
        self._listener: TlsListener | None = None
        self._certificates = ClientCertificates(node.keys)

        self._dismissals = 0
        """How often the node has ended all streams. A stream ends when this number changes."""
        self._next_dismissal_ns = 0
        """The earliest time of the next dismissal. It is 0 while the node has a quorum."""
        node.on_tick.append(self._dismiss_if_cut_off)
        self._is_stopping = False
        registry.metrics.add(self.streams.metrics)
        node.observers.watches.drains.relays.append(self.streams.all_seen)

    async def start(self, port: int) -> tuple[str, int]:
        """Start listening and return the bound host and port.

        Raise ``OSError`` if the address is in use or does not belong to this machine.
        """
        return self._host, await self._serve(self._host, port, is_behind_front=False)

    async def start_tls(
        self,
        port: int,
        certificate: ServerCertificate,
        handshakes: HandshakeQueue,
    ) -> tuple[str, int]:
        """Start listening for TLS on a separate port, and return the bound host and port."""
        inner_port = await self._serve(INNER_HOST, 0, is_behind_front=True)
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

    async def _serve(self, host: str, port: int, *, is_behind_front: bool) -> int:
        server, port = await start_server(
            host,
            port,
            lambda method: self._handler_of(method, is_behind_front),
            self._registry.connection_tracker,
        )
        self._servers.append(server)
        return port

    def _handler_of(self, method: str, is_behind_front: bool) -> Handler | None:
        """Return the handler of ``SERVICE/METHOD``, or None if the node has no such method."""
        service, _, name = method.partition("/")
        if service == SERVICE and name in METHODS:
            return lambda context: _StreamHandler(self, context, METHODS[name]).run(is_behind_front)
        if reader := REPORT_METHODS.get((service, name)):
            return lambda context: self._read_reports(context, reader, is_behind_front)
        return None

    def accept_tunnel(self, agent: ForwardingAgent) -> asyncio.Protocol:
        """Create the protocol for a connection that an agent has opened on the native port."""

        async def handle(method: str, call: TunneledCall) -> None:
            if (handler := self._handler_of(method, is_behind_front=False)) is None:
                await call.abort(grpc.StatusCode.UNIMPLEMENTED, "Waypost has no such method.")
            await handler(cast("_Context", call))

        return TunnelProtocol(handle, self._registry.connection_tracker, agent, self._tunnels)

    async def _read_reports(
        self, context: _Context, kind: type[ReportReader], is_behind_front: bool
    ) -> None:
        async with ending_with_status(context):
            with self.admitted(context, is_behind_front, "xDS report streams") as admitted:
                principal, client_info = admitted
                ACCOUNT.set(client_info.account)
                check = self.check_for(principal)
                namespace = self.namespace_of(context, client_info)
                stream = ReportStream(
                    kind, self._features, self._report_budget, admitted, check, namespace
                )
                with self._report_budget.opened(client_info.account):
                    await stream.run(context)

    async def stop(self) -> None:
        """Stop accepting streams and close the open streams, so that clients fail over."""
        self._is_stopping = True
        if self._listener is not None:
            self._listener.close()
        await cancel_all(self._tunnels)
        await asyncio.gather(*(server.stop(STOP_S) for server in self._servers))
        if self._front is not None:
            await self._front.close()

    def set_auth_mode(self, mode: AuthMode) -> None:
        """Apply a change to the authentication mode or to an identity.

        Streams whose permissions have changed are closed.
        """
        self.mode = mode
        self.streams.wake_all()

    @contextlib.contextmanager
    def admitted(
        self, context: _Context, is_behind_front: bool, what: str = "xDS streams"
    ) -> Generator[tuple[Principal | None, ClientInfo]]:
        """Authenticate a stream, and yield its principal and its client.

        The stream counts toward the principal's limit for ``what`` until the context exits.
        """
        metadata = metadata_of(context)
        call = cast("object", context)

        with contextlib.ExitStack() as at_end:
            front_client = None
            certificate = b""
            if isinstance(call, TunneledCall):
                host = call.address
                is_exposed = call.is_exposed
            elif not is_behind_front:
                host, is_exposed = _peer_of(context, self._host)
            elif self._front is not None:
                front_client = self._front.client_of(context.peer())
                is_exposed = False
                host = front_client.client_info.address
                certificate = front_client.certificate
            else:
                raise Unavailable("The xDS server is starting. Try again.")

            # Each stream is a client of its own, because a proxy may share the connection.
            tracker = self._registry.connection_tracker
            client_info = tracker.enter("xds", host, is_exposed=is_exposed)
            at_end.callback(client_info.leave)
            if isinstance(call, TunneledCall):
                call.client_info = client_info
            client_info.is_relayed = not sender_of(client_info.address, metadata)

            token_hashes = self._certificates.token_hashes_of(certificate) if certificate else []
            try:
                principal = client_info.identify(sent_token(metadata), token_hashes)
            except WaypostError as error:
                client_info.note_refusal(error)
                raise

            if front_client is not None:
                at_end.enter_context(front_client.carrying_stream())
            with share_of(identity_usage(principal), what, STREAMS_MAX):
                if self.mode == "open":
                    yield None, client_info
                else:
                    yield principal, client_info

    def namespace_of(self, context: _Context, client_info: ClientInfo) -> str:
        """Return the default namespace of an admitted stream, unless its client selects one."""
        call = cast("object", context)
        token = sent_token(metadata_of(context))
        agent = call.agent.default if isinstance(call, TunneledCall) else NO_AGENT
        return default_namespace(self._node.catalog.identities, client_info.principal, token, agent)

    def check_for(self, principal: Principal | None) -> Callable[[], None]:
        """Return the check that a new stream calls regularly to learn whether it must end.

        The check raises an error if the node has since dismissed its streams, or if the principal's
        access has changed so that the client must reconnect.
        """
        dismissals = self._dismissals

        def check() -> None:
            if self._dismissals != dismissals:
                raise Unavailable("This node has lost contact with a quorum. Try another node.")
            self._check_principal(principal)

        return check

    def _dismiss_if_cut_off(self) -> None:
        """End the open streams if this node has no quorum, at most once in ``_DISMISS_NS``.

        Their clients would otherwise miss the changes that the other nodes commit.
        """
        if not self._node.is_cut_off:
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

    def consumer_of(
        self, stream: SotwStream | DeltaStream, principal: Principal | None, client_info: ClientInfo
    ) -> XdsConsumer:
        """Create the consumer that an admitted stream represents."""
        return XdsConsumer(self._registry, stream, principal, client_info)

    def cut_off_test(self, context: _Context, is_behind_front: bool) -> Callable[[], bool]:
        """Return a test of whether a stream's connection has ended against the client's will."""
        client = self._front.client_of(context.peer()) if is_behind_front and self._front else None
        return lambda: self._is_stopping or (client is not None and client.is_cut_off)

    def filtered_for(self, principal: Principal | None) -> ResourceCache | FilteredResources:
        """Return the resources that a principal may see."""
        if principal is None:
            return self.streams.cache
        seen = self._registry.view(principal).across_sites()
        return self.streams.cache.filtered_by(lambda: seen.catalog)

    @property
    def version(self) -> str:
        """The version for new responses, which consists of the cluster id and the revision."""
        return f"{self._node.cluster}.{self._node.revision}"

    async def make_fresh(self, version: str) -> None:
        """Wait until this node has reached the version that the client last received."""
        cluster, _, revision = version.rpartition(".")
        # Only wait in a multi-node cluster. A single node cannot lag behind a leader. If its
        # revision is lower than the client's revision, the node has lost its data and would never
        # catch up.
        is_revision = revision.isdecimal() and len(revision) <= _REVISION_DIGITS_MAX
        if cluster == self._node.cluster and is_revision and self._node.native_addresses:
            await self._registry.unfiltered.make_fresh(Resolve("", min_revision=int(revision)))

    async def make_certain(self) -> None:
        """Wait until this node has applied every committed write, using a read barrier."""
        await self._registry.unfiltered.make_fresh(Resolve("", consistency="linearizable"))


class _StreamHandler:
    """Reads the requests and writes the responses of one xDS stream."""

    def __init__(
        self,
        server: XdsServer,
        context: _Context,
        make: Callable[[Source], SotwStream | DeltaStream],
    ) -> None:
        self._server = server
        self._context = context
        self._make = make
        self.stream: SotwStream | DeltaStream
        self.consumer: XdsConsumer
        self._principal: Principal | None = None
        self._client_info: ClientInfo
        self._check: Callable[[], None]
        self._written_s = 0.0
        """The time at which the node began to send the latest response."""
        self._view: ClientView
        self._size = 0
        """The bytes of subscriptions that currently count toward the client's limit."""
        self._client = ""
        """The name that the client has given itself, or "" until a request contains one."""
        self._is_first = True
        """True until the first request has been read."""
        self._due = asyncio.Event()
        """Set when the writer should check for pending responses."""

    def wake(self) -> None:
        """Wake the writer to check for pending responses."""
        self._due.set()

    async def run(self, is_behind_front: bool) -> None:
        """Serve the stream until the client disconnects or the server stops."""
        async with ending_with_status(self._context):
            await self._run(is_behind_front)

    async def _run(self, is_behind_front: bool) -> None:
        streams = self._server.streams
        try:
            with self._server.admitted(self._context, is_behind_front) as admitted:
                self._principal, self._client_info = admitted
                ACCOUNT.set(self._client_info.account)
                self._check = self._server.check_for(self._principal)
                namespace = self._server.namespace_of(self._context, self._client_info)
                self._view = ClientView(self._server.filtered_for(self._principal), namespace)

                self.stream = self._make(self._view)
                self.consumer = self._server.consumer_of(self.stream, *admitted)
                streams.begin(self)
                await self._serve(self._server.cut_off_test(self._context, is_behind_front))
        finally:
            streams.end(self)
            if self._size:
                self._client_info.hold_more(WATCHED, -self._size)

    async def _serve(self, is_cut_off: Callable[[], bool]) -> None:
        """Exchange messages, and then record whether the client has left of its own accord."""
        # If a direct stream is canceled, assume that its client has left. An agent instead closes
        # its side of the stream when the client leaves, so a tunneled stream counts as left only
        # after ``_read`` has returned.
        has_left = not isinstance(cast("object", self._context), TunneledCall)
        try:
            # Otherwise the first write sends the headers. If that write is canceled, grpcio sends
            # them again and logs a traceback.
            await self._context.send_initial_metadata(())
            async with asyncio.TaskGroup() as group:
                writing = group.create_task(self._write())
                await self._read()
                has_left = True
                writing.cancel()
        except* WaypostError:
            has_left = False
            raise
        finally:
            endpoints = self.stream.endpoints
            waited_s = time.monotonic() - self._written_s
            is_silent = bool(endpoints and endpoints.outstanding) and waited_s > _UNANSWERED_S
            self.consumer.end(is_cut_off=not has_left or is_silent or is_cut_off())

    async def _read(self) -> None:
        while True:
            data = cast("object", await self._context.read())
            if not isinstance(data, bytes):
                return  # The client closed its side of the stream.
            await pause(Priority.INPUT)
            await self._receive(data)
            del data  # An idle stream must not hold its last request, which can have megabytes.
            self._due.set()

    async def _receive(self, data: bytes) -> None:
        stream = self.stream
        if isinstance(stream, SotwStream):
            request, client = decode_sotw(data)
            self._select(request.namespace)
            if request.version:
                await self._server.make_fresh(request.version)
            await pause(Priority.INPUT)
            kind = request.kind
            refusal = stream.receive(request)
        else:
            delta, client = decode_delta(data)
            self._select(delta.namespace)
            # The client's cached resources may be newer than this node's data, so catch up with the
            # leader first.
            if delta.initial:
                await self._server.make_certain()
            await pause(Priority.INPUT)
            kind = delta.kind
            refusal = stream.receive(delta)

        self._client_info.hold_more(WATCHED, stream.size - self._size)
        self._size = stream.size
        self._client = self._client or client
        self._view.client = self._client
        self.consumer.update(self._client)

        if refusal is not None:
            self._server.streams.refusal(refusal, self._client)
        if stream.ignores(kind):
            self._server.streams.warn_ignored(kind, self._client)

    def _select(self, namespace: str) -> None:
        """Apply the namespace that a request selects, but only if it is the stream's first.

        A later change would give the names that are already subscribed another meaning.
        """
        if namespace and self._is_first:
            self._view.namespace = namespace
        self._is_first = False

    async def _write(self) -> None:
        principal = self._principal
        grants = None if principal is None else principal.identity.grants
        while True:
            self._check()

            if principal is not None and principal.identity.grants != grants:
                grants = principal.identity.grants
                self.stream.touch_all()
                self.consumer.reauthorize()

            self._due.clear()
            while (response := await self._take()) is not None:
                await self._send(response)
            await self._due.wait()

    async def _send(self, response: Response) -> None:
        encode = encode_sotw if isinstance(self.stream, SotwStream) else encode_delta
        self._server.streams.responses += 1
        self._written_s = time.monotonic()
        size = sum(len(resource.body) for resource in response.resources)
        async with room_for(size, self._client_info):
            # Joining the chunks would copy a large message in one step. ``getvalue`` does not copy.
            message = io.BytesIO()
            async for chunk in cooperatively(joined(encode(response, self._server.version))):
                message.write(chunk)
            await self._context.write(message.getvalue())

    async def _take(self) -> Response | None:
        """Encode the pending resources in time slices, and return the next response."""
        cache = self._server.streams.cache
        namespace = self._view.namespace
        prepared: set[Kind] = set()
        # An ACK that arrives meanwhile can make the resources of another kind due.
        while True:
            pending = [(kind, name) for kind, name in self.stream.due() if kind not in prepared]
            if not pending:
                break
            async for kind, name in cooperatively(pending):
                prepared.add(kind)
                await cache.prepare(kind, name, namespace)

        self._check()
        # A large service may have changed while it was being encoded. Send the prepared state
        # anyway, and mark the service as dirty again afterwards.
        outdated: list[str] = []
        for kind, name in self.stream.due():
            full_name = full_resource(name, namespace)
            if cache.is_outdated(kind, full_name):
                outdated.append(service_of(full_name))

        response = self.stream.take()
        self.consumer.update(self._client)
        if self.stream.touch(outdated) or self.stream.due():
            self._due.set()
        return response


@contextlib.asynccontextmanager
async def ending_with_status(context: _Context) -> AsyncGenerator[None]:
    """End a stream with the gRPC status for the error that its handler raises."""
    status: tuple[grpc.StatusCode, str] | None = None
    is_gone = False
    try:
        yield
    except* WaypostError as errors:
        error = errors.exceptions[0]
        status = code_of(error, _STATUSES), str(error)
        if isinstance(error, TokenExpired):
            context.set_trailing_metadata(((ERROR_HEADER, TokenExpired.code),))
    except* grpc.aio.InternalError:
        is_gone = True  # A write failed, because the client has disconnected.

    if is_gone:
        # For any other result, grpcio fails to send a status and logs a traceback.
        raise asyncio.CancelledError
    if status is not None:
        await context.abort(*status)


@contextlib.asynccontextmanager
async def room_for(size: int, client_info: ClientInfo) -> AsyncGenerator[None]:
    """Wait until a client has room for another unread response, and limit the time to send it."""
    usage = client_info.usage
    if size <= WRITE_BUFFER_BYTES or usage is None:
        yield
        return

    size = min(size, UNREAD_BYTES_MAX)
    while True:
        with contextlib.suppress(Overloaded):
            usage.take(_UNREAD, UNREAD_BYTES_MAX, size)
            break
        await asyncio.sleep(_ROOM_S)

    try:
        async with asyncio.timeout(_WRITE_S):
            yield
    except TimeoutError:
        raise Unavailable("The client did not read a response in time. Reconnect.") from None
    finally:
        usage.give_back(_UNREAD, size)
