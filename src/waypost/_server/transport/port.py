"""The native port of a node.  It is open before the node runs.

While a node looks for its cluster, other nodes that do the same are answered on this port.  Later
it belongs to the native door.  A client that connects while nobody answers, because the log is
still being read, has to wait; what it has sent is kept.

A node with keys speaks TLS as well as plain.  The first byte tells which: a frame that began with
that of TLS would be larger than any frame may be.
"""

import asyncio
import os
import socket
from collections.abc import Callable
from typing import Final, cast

from waypost._protocol.frames import HANDSHAKE_BYTES_MAX
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.transport.tls_listener import BACKLOG, HandshakeQueue, Rank, TlsListener

WAITING_BYTES_MAX: Final = HANDSHAKE_BYTES_MAX
"""A client that sends more than this before it can be answered is disconnected."""
_UNSENT_BYTES_MAX: Final = 128 << 10


class NativePort:
    """One listening port."""

    def __init__(self, host: str, port: int, keys: NodeKeys | None = None) -> None:
        self.keys = keys or NodeKeys("", "")
        self.handshakes = HandshakeQueue()
        """The node's other ports share it."""
        self._host = host
        self._port = port
        self._listeners: list[TlsListener] = []
        self._server: asyncio.Server | None = None
        self._enter: Callable[[], asyncio.Protocol] | None = None
        self._waiting: dict[_WaitingConnection, None] = {}
        """The connections that wait for an answer, in order."""

    def enter(self, make: Callable[[], asyncio.Protocol]) -> None:
        """Use ``make`` to create the protocol of each connection, including those that wait."""
        self._enter = make
        waiting, self._waiting = self._waiting, {}
        for connection in waiting:
            connection.hand_over(make())

    async def open(self) -> tuple[str, int]:
        """Listen, and return the host and port.  Port 0 asks for any free port."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(self._made, self._host, self._port, backlog=BACKLOG)
        for listener in self._server.sockets:
            _keep_little_unsent(listener)
        address = self._server.sockets[0].getsockname()
        self.keys.on_change.append(self._take_tls)
        self._take_tls()
        return address[0], address[1]

    def _take_tls(self) -> None:
        """Once there is a secret, go on with the same sockets, so that no connection is refused."""
        if self.keys.accepts is None or self._server is None or not self._server.is_serving():
            return
        sockets = [socket.socket(fileno=os.dup(each.fileno())) for each in self._server.sockets]
        self._server.close()
        self._listeners = [
            TlsListener(
                each,
                self.handshakes,
                lambda: self.keys.accepts,
                self._made,
                rank=self._rank,
                takes_plain=True,
            )
            for each in sockets
        ]

    def _rank(self, client_hello: bytes) -> Rank:
        for secret in self.keys.trusted:
            if secret.peer_name.encode() in client_hello:
                return "node"
            if secret.fingerprint.encode() in client_hello:
                return "client"
        return "unauthenticated"

    def _made(self) -> asyncio.Protocol:
        return _WaitingConnection(self._waiting) if self._enter is None else self._enter()

    def close(self) -> None:
        for connection in list(self._waiting):
            connection.abort()
        for listener in self._listeners:
            listener.close()
        if self._server is not None:
            self._server.close()

    async def closed(self) -> None:
        """Wait until the port and all its connections are closed."""
        if self._server is not None:
            await self._server.wait_closed()
            self._server = None


class _WaitingConnection(asyncio.Protocol):
    """A connection that waits until the node can answer."""

    def __init__(self, waiting: "dict[_WaitingConnection, None]") -> None:
        self._waiting = waiting
        self._received = bytearray()
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start to wait."""
        self._transport = cast("asyncio.Transport", transport)
        self._waiting[self] = None

    def data_received(self, data: bytes) -> None:
        """Keep what the client sends."""
        self._received += data
        if len(self._received) > WAITING_BYTES_MAX:
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._waiting.pop(self, None)

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Let ``protocol`` take over, as if it had been there from the start."""
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if self._received:
            protocol.data_received(bytes(self._received))

    def abort(self) -> None:
        self._waiting.pop(self, None)
        self._transport.abort()


def _keep_little_unsent(listener: socket.socket) -> None:
    """Limit how much unsent data the kernel buffers (``TCP_NOTSENT_LOWAT``, tcp(7)).

    By default it takes megabytes, and reports free space only when a third of them is gone.  For
    minutes, a node could not see whether a client reads at all, and a slow client would get
    outdated changes.
    """
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _UNSENT_BYTES_MAX)
