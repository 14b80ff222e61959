"""Send HTTP requests and xDS streams to a node through its native port.

The native port is the only one that a connection string names, and its fingerprint verifies the
node without a certificate authority. No HTTP library can open such a connection, so this module
uses the HTTP/1.1 codec itself. Each request in progress and each stream has its own tunnel.

Handshakes and the memory for responses are divided fairly among the accounts and their tenants.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from http import HTTPStatus
from typing import Final, Literal, cast

import msgspec

from waypost._base.net.host_names import server_names
from waypost._base.net.http.h1_codec import Http1Response, encode_request
from waypost._base.net.http.h1_parsers import ResponseReader
from waypost._base.net.http.stream import Request as RequestHead
from waypost._base.net.http.stream import index_of, without
from waypost._base.net.ip import is_loopback
from waypost._base.net.round_trip import round_trip_s
from waypost._base.net.silence import silence_timeout
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.credentials import TOKEN_PREFIX
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.frames import HANDSHAKE_BYTES_MAX, FrameReader, encode_frame
from waypost._client.link.connection import TLS_TIMEOUT_FACTOR, error_of
from waypost._client.link.node_tls import connect_to_node
from waypost._client.settings.options import CONNECT_TIMEOUT_S
from waypost._compat.consul.errors import error_response
from waypost._server.api.http_server.errors import ERROR_HEADER
from waypost._server.api.http_server.responses import BufferedResponse, Headers
from waypost._server.registry.auth.unread import UNREAD_BYTES_MAX
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import Priority
from waypost._server.tenants import SharedLimit, describe, tenant_of
from waypost._server.transport.relay import QuietStreamProtocol, Stream
from waypost.errors import (
    Denied,
    Overloaded,
    TimedOut,
    TokenExpired,
    Unavailable,
    WaypostError,
    repr_without,
)

# The maximum number of unused connections that stay open. Each costs memory on both sides.
IDLE_MAX: Final = 8

# How long an unused connection may be reused. The node closes it after about twice this time.
IDLE_S: Final = 300.0

# The maximum number of concurrent handshakes, so that a burst leaves time for other requests.
OPENING_MAX: Final = 16

# How long a write may continue after a switch to another node. A commit takes milliseconds.
FINISH_S: Final = 2.0

# The total size of the responses that are arriving for one tenant. It equals the limit on the
# responses that the tenant's clients have not read yet.
RECEIVED_BYTES_MAX: Final = UNREAD_BYTES_MAX

# The account of the agent's own requests, which repeat registrations and refresh the cache. One
# loop sends these requests for all tenants, so it must not wait in the queue of a busy tenant.
BACKGROUND: Final = ""

# The value of `Request.token` that makes the agent send its default token.
USE_DEFAULT_TOKEN: Final = ""

# A token that stands for no token, and not for the default token. The value is Consul's.
NO_TOKEN: Final = "anonymous"

_NO_FINGERPRINT: Final = (
    "The agent has no TLS to its node, so it does not pass on this token. Restart the agent with "
    "a connection string from 'waypost allow', including its '#FINGERPRINT'."
)
_Api = Literal["consul", "xds"]

# The headers of a response that the agent's HTTP server writes itself.
_OWN_HEADERS: Final = (b"content-length", b"date")


class NotSent(Unavailable):
    """The request did not reach the node, so it is safe to repeat."""


class Request(msgspec.Struct, frozen=True):
    method: str
    target: bytes  # The percent-encoded path and query.
    token: str = USE_DEFAULT_TOKEN  # The client's token, `USE_DEFAULT_TOKEN` or `NO_TOKEN`.
    body: bytes = b""
    headers: Headers = []
    # The account to use until a node has confirmed the token. It is the account of the client's
    # address, or that of a valid JWT in a login request.
    sender: str = ""

    __repr__ = repr_without("token", "body")


def is_outage(response: BufferedResponse) -> bool:
    """Return True if a node rejected a request because it has no quorum."""
    return response.status_code == 503 or (
        response.status_code == 500 and response.body.startswith(b"No cluster leader")
    )


def has_expired_token(response: BufferedResponse) -> bool:
    """Return True if a node rejected a request because its token has expired."""
    return (ERROR_HEADER.encode(), TokenExpired.code.encode()) in response.headers


class Tunnels:
    """A pool of HTTP connections to one node."""

    def __init__(
        self, address: Address, fingerprint: str, hello: Callable[[], agent_wire.AgentTunnel]
    ) -> None:
        """Create the pool.

        ``hello`` returns the first frame, whose token changes when the agent renews a login.
        """
        self._address = address
        self._fingerprint = fingerprint
        self._hello = hello
        self._idle: list[_Tunnel] = []
        # The connections in use. The value is True if one is waiting for the result of a write.
        self._busy: dict[_Tunnel, bool] = {}
        self._opening = Slots(SharedLimit(OPENING_MAX))
        self._received = SharedLimit(per_tenant=RECEIVED_BYTES_MAX)
        self._is_closed = False
        self.round_trip_s = 0.0  # The network's round-trip time at the latest response.

    async def send(self, request: Request, token: str, account: str) -> BufferedResponse:
        """Send an account's request with a token, and return the response.

        Raises:
            NotSent: No connection could be opened, or the node closed it before the request.
            TimedOut: The response was lost, so the outcome is unknown.
        """
        tunnel = self._take_idle()
        if tunnel is None:
            async with self._opening.hold(account):
                tunnel = self._take_idle() or await self._open()

        if tunnel.would_expose(token):
            tunnel.abort()
            return error_response(Denied(_NO_FINGERPRINT))

        is_write = request.method != "GET"
        self._busy[tunnel] = is_write
        tunnel.account = account
        try:
            response = await tunnel.send(request, token)
            self.round_trip_s = tunnel.round_trip_s() or self.round_trip_s
            await pause(Priority.INPUT)  # One commit can end thousands of requests.
        except Overloaded as error:
            # The tunnel has dropped the response, because the tenant is receiving too much at once.
            if is_write:
                raise TimedOut(error.message) from None  # The outcome of the write is unknown.
            # Return the error instead of raising it, so that the agent does not retry the read and
            # fill the same memory again.
            return error_response(error)
        except BaseException:
            tunnel.abort()
            raise
        finally:
            del self._busy[tunnel]
            tunnel.release()

        if tunnel.is_open and not self._is_closed and len(self._idle) < IDLE_MAX:
            self._idle.append(tunnel)
        else:
            tunnel.abort()
        return response

    @contextlib.asynccontextmanager
    async def xds_stream(self, account: str, token: str) -> AsyncGenerator[Stream]:
        """Open a connection for one gRPC stream with a client's token, or raise ``NotSent``."""
        async with self._opening.hold(account):
            tunnel = await self._open("xds")
        self._busy[tunnel] = False  # It carries no write.
        try:
            if tunnel.would_expose(token):
                raise NotSent(_NO_FINGERPRINT)
            yield tunnel.as_stream()
        finally:
            del self._busy[tunnel]
            tunnel.abort()

    def close(self) -> None:
        """Close all connections, so that their reads are repeated on another node."""
        self._is_closed = True
        loop = asyncio.get_running_loop()
        for tunnel in self._idle:
            loop.call_later(0, tunnel.abort)
        self._idle.clear()

        for tunnel, is_writing in self._busy.items():
            loop.call_later(FINISH_S if is_writing else 0, tunnel.abort)

    def _take_idle(self) -> _Tunnel | None:
        while self._idle:
            tunnel = self._idle.pop()
            is_recent = asyncio.get_running_loop().time() - tunnel.used_s < IDLE_S
            if tunnel.is_open and is_recent and tunnel.hello == self._hello():
                return tunnel
            tunnel.abort()
        return None

    async def _open(self, api: _Api = "consul") -> _Tunnel:
        tunnel = _Tunnel(self._received)
        self._busy[tunnel] = False  # It carries no write.
        try:
            if not self._is_closed:
                await self._connect(tunnel, api)
            if self._is_closed:
                raise NotSent(f"The agent has left the node at {self._address}.")
        except BaseException:
            tunnel.abort()
            raise
        finally:
            del self._busy[tunnel]
        return tunnel

    async def _connect(self, tunnel: _Tunnel, api: _Api) -> None:
        try:
            async with silence_timeout(CONNECT_TIMEOUT_S * TLS_TIMEOUT_FACTOR) as silence:
                addresses = await server_names().resolve(self._address.host)
                tunnel.hello = msgspec.structs.replace(self._hello(), api=api)
                has_token = bool(tunnel.hello.token)
                tunnel.is_private = (
                    bool(self._fingerprint) or has_token or all(map(is_loopback, addresses))
                )
                await connect_to_node(
                    tunnel,
                    addresses,
                    self._address.port,
                    self._fingerprint,
                    silence.heard,
                    has_token=has_token,
                )
                silence.heard()
                await tunnel.exchange(encode_frame(wire.AGENT_TUNNEL, 1, wire.encode(tunnel.hello)))
        except (OSError, WaypostError) as error:
            why = str(error) or "no response"
            raise NotSent(f"Cannot connect to the node at {self._address} ({why}).") from None


class _Tunnel(asyncio.Protocol):
    """One connection, which exchanges one native frame and then HTTP messages."""

    def __init__(self, received: SharedLimit) -> None:
        self.is_private = False  # Whether the connection has TLS, or stays on this machine.
        self.account = ""
        # The bytes of the responses in transit on all tunnels, by account.
        self._received = received
        self._counted = 0  # The bytes that this tunnel's current response has added to `_received`.
        # The first frame. The tunnel is reused only while the agent would send the same one.
        self.hello: agent_wire.AgentTunnel | None = None
        self.used_s = 0.0
        self._transport: asyncio.Transport | None = None
        # The parser for the response to the first frame, or None once HTTP has begun.
        self._frames: FrameReader | None = FrameReader(HANDSHAKE_BYTES_MAX)
        self._reader = ResponseReader()
        self._response: asyncio.Future[BufferedResponse] | None = None
        self._head: Http1Response | None = None
        self._body: list[bytes] = []

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def round_trip_s(self) -> float:
        transport = self._transport
        return 0.0 if transport is None else round_trip_s(transport.get_extra_info("socket"))

    def would_expose(self, token: str) -> bool:
        """Return True if a client's Waypost token would reach another machine in plaintext.

        Other tokens pass, because an open registry must serve the clients that still send Consul's.
        """
        return not self.is_private and token.startswith(TOKEN_PREFIX)

    async def send(self, request: Request, token: str) -> BufferedResponse:
        headers = list(request.headers)
        method = request.method.encode()
        if token not in ("", NO_TOKEN):
            headers.append((b"x-consul-token", token.encode()))
        if request.body or method != b"GET":
            headers.append((b"content-length", b"%d" % len(request.body)))

        head = RequestHead(headers, index_of(headers), method, request.target, b"localhost")
        self._reader.expect(method)
        return await self.exchange(encode_request(head, "length") + request.body)

    async def exchange(self, message: bytes) -> BufferedResponse:
        """Send a message and return the response, which is empty for the native frame."""
        transport = self._open_transport()
        loop = asyncio.get_running_loop()
        self._response = loop.create_future()
        transport.write(message)
        try:
            return await self._response
        finally:
            self._response = None
            self.used_s = loop.time()

    def as_stream(self) -> Stream:
        """Stop parsing HTTP, and return the connection's reader and writer."""
        transport = self._open_transport()
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        protocol = QuietStreamProtocol(reader)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        return reader, asyncio.StreamWriter(transport, protocol, reader, loop)

    def _open_transport(self) -> asyncio.Transport:
        if self._transport is None or self._transport.is_closing():
            raise NotSent("The node closed the connection.")
        return self._transport

    def release(self) -> None:
        """Drop the latest response, and stop counting it toward the account."""
        self._received.add(self.account, -self._counted)
        self._body = []
        self._counted = 0

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._transport = None
        self._reader.close()
        self._finish(
            TimedOut(
                "The agent lost its connection to the node, so the outcome of the request is "
                "unknown. Read the current state before you retry."
            )
        )

    def data_received(self, data: bytes) -> None:
        try:
            self._parse(data)
        except WaypostError, ValueError:
            self.abort()  # The request in progress fails when the connection is lost.

    def _parse(self, data: bytes) -> None:
        if self._frames is None:
            self._parse_response(data)
            return
        for kind, _, body in self._frames.feed(data):
            self._frames = None
            if kind == wire.PIECE:  # The node has accepted the tunnel.
                self._finish(BufferedResponse.of())
            elif kind == wire.FAULT:
                self._finish(error_of(wire.decode_fault(body)))
            else:
                self._finish(NotSent(f"The node sent an unexpected frame of type {kind}."))

    def _parse_response(self, data: bytes) -> None:
        for part in self._reader.read(data):
            self._head = part.head or self._head
            if part.data:
                self._add_to_body(part.data)
            if part.is_last and self._head is not None:
                self._end_response(self._head)
        if self._reader.error:  # The next request must not receive a response that is not its own.
            self.abort()

    def _add_to_body(self, body: bytes) -> None:
        received = self._received
        account = self.account
        if self._response is None or self._response.done():
            return

        # A node sends responses of any size, and they must also work through an agent. The limit
        # therefore applies only while the tenant is receiving other responses too.
        other_responses_bytes = received.held_by_tenant(tenant_of(account)) - self._counted
        if other_responses_bytes == 0 or len(body) <= received.room(account):
            self._body.append(body)
            self._counted += len(body)
            received.add(account, len(body))
        else:
            self.release()
            self.abort()
            self._finish(
                Overloaded(
                    f"This agent is receiving too many large responses for {describe(account)}, "
                    "and has dropped the one to this request. Send fewer requests at a time."
                )
            )

    def _end_response(self, head: Http1Response) -> None:
        if head.status == HTTPStatus.MISDIRECTED_REQUEST:
            # A node sends this status when it closes a tunnel without having read the request.
            self._finish(NotSent("The node closed the connection."))
        else:
            headers = [(name.lower(), value) for name, value in without(head.headers, _OWN_HEADERS)]
            self._finish(BufferedResponse(head.status, headers, b"".join(self._body)))

        self._head = None
        self._body = []
        if not head.keeps_alive:
            self.abort()

    def _finish(self, result: BufferedResponse | WaypostError) -> None:
        if self._response is None or self._response.done():
            return
        if isinstance(result, WaypostError):
            self._response.set_exception(result)
        else:
            self._response.set_result(result)
