"""Send and serve the requests that nodes exchange before they are connected as peers.

Each request has a connection of its own. ``send_request`` asks a node for its cluster,
``redeem_invite`` asks for the cluster secret, and ``StartupConnection`` is the server side of a
node that has no cluster yet.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, TypeVar, cast

from waypost._client.link.connection import error_of
from waypost._client.link.node_tls import connect_to_node
from waypost._decoding import UNDECODABLE
from waypost._net.host_names import connect_to_any, server_names
from waypost._net.host_port import split_host_port
from waypost._protocol.access.addresses import Address
from waypost._protocol.native import wire
from waypost._protocol.native.frames import HANDSHAKE_BYTES_MAX, FrameReader, encode_frame
from waypost._server.pki.node_keys import NodeKeys, peer_credentials, require_secret
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    BOOTSTRAP_RESPONSE,
    INVITED,
    Admitted,
    BootstrapResponse,
    Invited,
)
from waypost.errors import ProtocolViolation, Unavailable, WaypostError, with_cause
from waypost.model._limits import REQUEST_BYTES_MAX

REQUEST_TIMEOUT_S: Final = 3.0
"""The timeout for one bootstrap request, excluding the name lookup.

The request takes three round trips with TLS, and the peer may be busy starting up.
"""
INVITE_TIMEOUT_S: Final = 20.0
"""The timeout for redeeming an invite, which waits for a commit that slow disks may delay."""
_T = TypeVar("_T")


async def send_request(
    address: str, request_frame: bytes, keys: NodeKeys
) -> tuple[BootstrapResponse, bytes]:
    """Send a bootstrap request, and return the response and the peer's authenticated key."""
    host, port = split_host_port(address)
    with contextlib.closing(_SingleRequestConnection()) as connection:
        addresses = await server_names().resolve(host)
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            transport = await connect_to_any(connection, addresses, port, **keys.tls.dial_arguments)
            credentials = peer_credentials(transport)
            require_secret(credentials, keys.fingerprint)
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
    """A connection for a single request and its response."""

    def __init__(self) -> None:
        self._chunks: asyncio.Queue[bytes] = asyncio.Queue()
        """The received data. An empty chunk means that the connection has closed."""
        self._transport: asyncio.Transport | None = None

    async def send_request(self, request_frame: bytes, decode: Callable[[bytes], _T]) -> _T:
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
    """Handles an incoming connection from a peer or client before this node has a cluster."""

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
