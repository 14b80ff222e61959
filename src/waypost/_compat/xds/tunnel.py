"""Carry one gRPC stream between an agent and a node, on a connection to the native port.

Each frame is a type byte, a length of four bytes and a body. The agent sends ``OPEN``. If the node
responds with ``ACCEPTED``, both sides send ``MESSAGE`` frames. The node's last frame is ``STATUS``.
The agent also sends ``PING`` regularly, and ``HALF_CLOSE`` when its client has left.

The handlers of the xDS server get a ``TunneledCall`` in place of gRPC's context, so every method
works through an agent.
"""

import asyncio
import contextlib
import struct
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NoReturn, cast

import grpc
import grpc.aio
import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.native.frames import HANDSHAKE_BYTES_MAX
from waypost._compat.xds.limits import XDS_REQUEST_BYTES_MAX
from waypost._server.api.http_server.errors import ERROR_HEADER
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.transport.relay import QuietStreamProtocol, Stream
from waypost.errors import Overloaded, TokenExpired, Unavailable, repr_without

# The types of frames.
OPEN: Final = 0
MESSAGE: Final = 1
HALF_CLOSE: Final = 2
PING: Final = 3
STATUS: Final = 4
ACCEPTED: Final = 5

# How often an agent sends `PING`. After three intervals of silence, the node ends the stream. A
# client that connects directly has the same 30 s.
PING_S: Final = 10.0

# How long an agent waits for the node to end a stream whose client has left. It takes one RTT.
_LEAVE_S: Final = 1.0

_HEADER: Final = struct.Struct(">BI")  # The type of a frame and the length of its body.

# How much to read at once from a connection whose data is no longer needed.
_DISCARD_BYTES: Final = 1 << 16


class Opening(msgspec.Struct, frozen=True, array_like=True):
    method: str  # The gRPC method, as `SERVICE/METHOD`.
    token: str  # The token of the agent's client, or "" if the client is anonymous.

    __repr__ = repr_without("token")


class Status(msgspec.Struct, frozen=True, array_like=True):
    code: str = "OK"  # The name of a gRPC status code.
    details: str = ""
    has_expired_token: bool = False


class Tunnel:
    """One end of the connection. Its methods raise ``Unavailable`` once the connection is lost."""

    def __init__(self, stream: Stream) -> None:
        self._reader, self._writer = stream

    async def open(self, opening: Opening) -> Status | None:
        """Open the stream. Return None if the node accepts it, and otherwise the reason."""
        await self.write(OPEN, opening)
        kind, size = await self.read_header()
        return None if kind == ACCEPTED else await self.read_status(size)

    async def read_status(self, size: int) -> Status:
        return msgspec.msgpack.decode(await self.read_body(size), type=Status)

    async def read_header(self) -> tuple[int, int]:
        kind, size = _HEADER.unpack(await self.read_body(_HEADER.size))
        return kind, size

    async def read_body(self, size: int) -> bytes:
        try:
            return await self._reader.readexactly(size)
        except asyncio.IncompleteReadError, OSError:
            raise _lost() from None

    async def write(self, kind: int, body: bytes | Opening | Status = b"") -> None:
        data = body if isinstance(body, bytes) else msgspec.msgpack.encode(body)
        if self._writer.is_closing():
            raise _lost()
        self._writer.write(_HEADER.pack(kind, len(data)) + data)
        try:
            await self._writer.drain()
        except OSError:
            raise _lost() from None

    async def leave(self) -> None:
        """Notify the node that the client has left, and wait briefly until the node has closed.

        Otherwise, the node would take the client to be cut off. An instance that is draining would
        then report that this client has not confirmed the change.
        """
        with contextlib.suppress(Unavailable, OSError, TimeoutError):
            async with asyncio.timeout(_LEAVE_S):
                await self.write(HALF_CLOSE)
                while await self._reader.read(_DISCARD_BYTES):
                    pass  # Discard everything until the node closes the connection.

    def abort(self) -> None:
        self._writer.transport.abort()


def _lost() -> Unavailable:
    return Unavailable("The connection between the agent and the node has ended. Reconnect.")


class TunneledCall:
    """The part of ``grpc.aio.ServicerContext`` that the xDS server uses."""

    def __init__(
        self, tunnel: Tunnel, token: str, connection: ClientInfo, agent: ForwardingAgent
    ) -> None:
        """Create the context. ``connection`` describes the agent's connection to this node."""
        self.agent = agent
        self.address = connection.address
        self.is_exposed = connection.is_exposed
        # The client toward whose memory limit a partly received message counts. The server replaces
        # the agent's connection here with the client of the stream.
        self.client_info = connection
        self.status = Status()
        self._tunnel = tunnel
        self._token = token
        self._has_expired_token = False

    def invocation_metadata(self) -> list[tuple[str, str]]:
        # The "via" entry marks the call as relayed, so that the client does not get the rights of a
        # program on the node's own machine.
        return [("via", "agent"), ("x-consul-token", self._token)]

    async def send_initial_metadata(self, _: object) -> None:
        await self._tunnel.write(ACCEPTED)

    def set_trailing_metadata(self, metadata: Iterable[tuple[str, str]]) -> None:
        self._has_expired_token = (ERROR_HEADER, TokenExpired.code) in metadata

    async def read(self) -> bytes | None:
        """Return the next message, or None if the client has closed its side."""
        try:
            while True:
                async with asyncio.timeout(3 * PING_S):
                    kind, size = await self._tunnel.read_header()
                    if kind == HALF_CLOSE:
                        return None
                    if kind != PING:
                        return await self._read_message(size)
        except TimeoutError:
            raise _lost() from None

    async def _read_message(self, size: int) -> bytes:
        if size > XDS_REQUEST_BYTES_MAX:
            raise Overloaded(f"The message exceeds {XDS_REQUEST_BYTES_MAX} bytes. Send less.")
        self.client_info.add_bytes(UNFINISHED, size)
        try:
            return await self._tunnel.read_body(size)
        finally:
            self.client_info.add_bytes(UNFINISHED, -size)

    async def write(self, message: bytes) -> None:
        await self._tunnel.write(MESSAGE, message)

    async def abort(self, code: grpc.StatusCode, details: str) -> NoReturn:
        self.status = Status(code.name, details, self._has_expired_token)
        raise grpc.aio.AbortError


class TunnelProtocol(QuietStreamProtocol):
    """The node's end of a tunnel. As in gRPC, the handler is canceled if the client leaves."""

    def __init__(
        self,
        handle: Callable[[str, TunneledCall], Awaitable[None]],
        tracker: ConnectionTracker,
        agent: ForwardingAgent,
        tasks: set[asyncio.Task[None]],
    ) -> None:
        """Set up the tunnel.

        ``handle`` serves a method. ``tasks`` contains the handler's task while that runs.
        """
        super().__init__(asyncio.StreamReader(), self._connected)
        self._handle = handle
        self._tracker = tracker
        self._agent = agent
        self._tasks = tasks
        self._serving: asyncio.Task[None]

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._serving = asyncio.create_task(self._serve(Tunnel((reader, writer)), writer.transport))
        self._tasks.add(self._serving)
        self._serving.add_done_callback(self._tasks.discard)
        self._serving.add_done_callback(lambda _: _close(writer.transport))

    def eof_received(self) -> bool:
        return False  # Close the transport, so that ``connection_lost`` cancels the handler.

    def connection_lost(self, exc: Exception | None) -> None:
        self._serving.cancel()
        super().connection_lost(exc)

    async def _serve(self, tunnel: Tunnel, transport: asyncio.BaseTransport) -> None:
        """Read ``OPEN``, run the handler of the method, and send ``STATUS``."""
        with contextlib.suppress(Unavailable, Overloaded, TimeoutError, *UNDECODABLE):
            # The client's token is not known before ``OPEN``, so the connection counts toward the
            # agent's limits until then.
            connection = self._tracker.enter_by("xds", transport)
            try:
                connection.count_toward(self._agent.principal)
                opening = await _read_opening(tunnel)
            finally:
                connection.leave()
            if opening is None:
                return

            call = TunneledCall(tunnel, opening.token, connection, self._agent)
            with contextlib.suppress(grpc.aio.AbortError):
                await self._handle(opening.method, call)

            async with asyncio.timeout(PING_S):
                await tunnel.write(STATUS, call.status)


async def _read_opening(tunnel: Tunnel) -> Opening | None:
    """Read the first frame. Return None if it is not ``OPEN`` or is too large."""
    async with asyncio.timeout(PING_S):
        kind, size = await tunnel.read_header()
        if kind != OPEN or size > HANDSHAKE_BYTES_MAX:
            return None
        return msgspec.msgpack.decode(await tunnel.read_body(size), type=Opening)


def _close(transport: asyncio.BaseTransport) -> None:
    """Close a connection, without waiting for an agent that does not read."""
    writable = cast("asyncio.WriteTransport", transport)
    if writable.is_closing():
        return

    if writable.get_write_buffer_size():
        writable.abort()
    else:
        writable.close()
