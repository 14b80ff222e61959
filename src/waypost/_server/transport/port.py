"""The listener for a node's native port, which opens before the node is ready.

During bootstrap, the port serves requests from other nodes that are also looking for their cluster.
Afterwards it serves the native API. If a client connects before any handler is installed, for
example while the log is being replayed, its data is buffered until then.

A node with a cluster secret accepts both TLS and plaintext on this port. The first byte
distinguishes them, because a frame that started with the TLS marker would exceed the maximum frame
size.
"""

import asyncio
import socket
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from waypost._base.protocol.native.frames import HANDSHAKE_BYTES_MAX
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.transport.tls_listener import (
    BACKLOG,
    HandshakeQueue,
    Rank,
    TlsListener,
    listen_on_loopback,
)

# The most data to buffer for a connection that has no handler yet. A well-behaved client sends only
# its handshake, and then waits for a response.
WAITING_BYTES_MAX: Final = HANDSHAKE_BYTES_MAX

# The maximum amount of unsent data that the kernel buffers per connection. The limit is low so that
# the node quickly notices a client that reads too slowly.
_UNSENT_BYTES_MAX: Final = 128 << 10

# A Python that was built with old system headers, such as conda-forge's, lacks this constant.
_LINUX_TCP_NOTSENT_LOWAT: Final = 25


class NativePort:
    """The listening socket for native clients and peers."""

    def __init__(self, host: str, port: int, keys: NodeKeys | None = None) -> None:
        self.keys = keys or NodeKeys("", "")

        # The TLS handshake queue, which is shared with the node's other ports.
        self.handshakes = HandshakeQueue()

        # False if the port number is chosen at random, so that no other node can expect it.
        self.is_fixed = port != 0

        self._host = host
        self._port = port
        self._listeners: list[TlsListener] = []
        self._servers: list[asyncio.Server] = []
        # Creates each connection's handler. Until it is set, new connections wait.
        self._protocol_factory: Callable[[], asyncio.Protocol] | None = None
        # The connections that wait for a handler, in order of arrival.
        self._waiting: dict[_WaitingConnection, None] = {}

    def set_protocol_factory(self, make: Callable[[], asyncio.Protocol]) -> None:
        """Install ``make`` as the protocol factory for all new and waiting connections."""
        self._protocol_factory = make
        waiting = self._waiting
        self._waiting = {}
        for connection in waiting:
            connection.hand_over(make())

    async def open(self) -> tuple[str, int]:
        """Start listening, and return the bound host and port. Port 0 selects a free port."""
        loop = asyncio.get_running_loop()
        serve = partial(loop.create_server, self._make_protocol, backlog=BACKLOG)
        self._servers = [await serve(self._host, self._port)]
        host, port, *_ = self._servers[0].sockets[0].getsockname()
        self._servers += [await serve(sock=sock) for sock in listen_on_loopback(host, port)]

        for server in self._servers:
            for listener in server.sockets:
                _limit_unsent_bytes(listener)

        self.keys.on_change.append(self._enable_tls)
        self._enable_tls()
        return host, port

    def _enable_tls(self) -> None:
        """Enable TLS on the port if the node has a cluster secret.

        The listening sockets are reused, so no connection is refused during the switch.
        """
        is_serving = any(server.is_serving() for server in self._servers)
        if self.keys.tls.server_context is None or not is_serving:
            return

        sockets: list[socket.socket] = []
        for server in self._servers:
            sockets += [
                socket.fromfd(sock.fileno(), sock.family, sock.type) for sock in server.sockets
            ]
            server.close()

        self._listeners = [
            TlsListener(
                sock,
                self.handshakes,
                lambda: self.keys.tls.server_context,
                self._make_protocol,
                rank=self._rank,
                takes_plain=True,
            )
            for sock in sockets
        ]

    def _rank(self, client_hello: bytes) -> Rank:
        """Classify a client by the name in its ClientHello, which is searched without parsing."""
        for secret in self.keys.trusted:
            if secret.peer_name.encode() in client_hello:
                return "node"
            if secret.fingerprint.encode() in client_hello:
                return "client"
        return "unauthenticated"

    def _make_protocol(self) -> asyncio.Protocol:
        if self._protocol_factory is None:
            return _WaitingConnection(self._waiting)
        return self._protocol_factory()

    def close(self) -> None:
        """Stop accepting connections. Those that have a handler, such as peers', stay open."""
        for connection in list(self._waiting):
            connection.abort()
        for listener in self._listeners:
            listener.close()
        for server in self._servers:
            server.close()


class _WaitingConnection(asyncio.Protocol):
    """A placeholder protocol that buffers incoming data until the node installs a handler."""

    def __init__(self, waiting: dict[_WaitingConnection, None]) -> None:
        self._waiting = waiting
        self._received = bytearray()
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._waiting[self] = None

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > WAITING_BYTES_MAX:
            self.abort()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._waiting.pop(self, None)

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Transfer the connection to ``protocol`` and replay the buffered data."""
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        if self._received:
            protocol.data_received(bytes(self._received))

    def abort(self) -> None:
        self._waiting.pop(self, None)
        self._transport.abort()


def _limit_unsent_bytes(listener: socket.socket) -> None:
    """Limit how much unsent data the kernel buffers (``TCP_NOTSENT_LOWAT``, see tcp(7)).

    By default, the kernel buffers several megabytes, and only reports the socket as writable once a
    third of the buffer is free. A node could then take minutes to notice that a client has stopped
    reading, and a slow client would receive outdated changes.
    """
    fallback = _LINUX_TCP_NOTSENT_LOWAT if sys.platform == "linux" else None
    option = getattr(socket, "TCP_NOTSENT_LOWAT", fallback)
    if option:
        listener.setsockopt(socket.IPPROTO_TCP, option, _UNSENT_BYTES_MAX)
