"""The server: listens for HTTP, plain and by TLS, on the node's event loop."""

import asyncio
import logging
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from waypost._server.api.http_server.connection import HttpConnection
from waypost._server.api.http_server.dispatcher import ApiDispatcher
from waypost._server.api.http_server.repeated import RepeatedRequests
from waypost._server.api.http_server.requests import HEAD_BYTES_MAX, URL_BYTES_MAX
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.transport.fd_limits import Files
from waypost._server.transport.tls_listener import BACKLOG, HandshakeQueue, TlsListener, listen

log = logging.getLogger("waypost.api.http")

CONNECTIONS_MAX: Final = 16_384
IDLE_MS: Final = 620_000
"""How long a connection may be idle between two requests, or take to send the head of one.

A request that crosses the closing of its connection fails, and clients do not repeat a PUT.  So
this is longer than clients and load balancers keep theirs: Go 90 s, OkHttp and Prometheus 5
minutes, those of Google 10.  What bounds idle connections is their number.
"""
UNREAD_MS: Final = 30_000
"""How long a client may leave what it was sent unread before the kernel drops it (RFC 5482)."""
STOP_S: Final = 0.8
_BIND_ATTEMPTS: Final = 50
_STEP_S: Final = 0.005


class HttpServer:
    """The HTTP ports of one node."""

    def __init__(
        self,
        dispatcher: ApiDispatcher,
        files: Files,
        host: str,
        port: int,
        suits: Callable[[int], bool] | None = None,
    ) -> None:
        """Where any free port is asked for, it looks for one that ``suits``."""
        self._suits = suits
        self.dispatcher = dispatcher
        self._files = files
        self.connections: set[HttpConnection] = set()
        self.repeated = RepeatedRequests()
        self.is_closing = False
        self.idle_s = IDLE_MS / 1000
        self.head_bytes_max = 2 * (URL_BYTES_MAX + HEAD_BYTES_MAX)
        self._host = host
        self._port = port
        self._server: asyncio.Server | None = None
        self._tls_listener: TlsListener | None = None

    @property
    def is_full(self) -> bool:
        """Whether it serves no more connections."""
        return len(self.connections) >= CONNECTIONS_MAX or not self._files.admit("http")

    async def start(self) -> tuple[str, int]:
        """Listen; returns the host and the port that it got (a port of 0 asks for any).

        Raises ``OSError`` at once if the address is taken or is not one of this machine.
        """
        listener = self._listen(self._port)
        address: tuple[str, int] = listener.getsockname()[:2]
        self._server = await asyncio.get_running_loop().create_server(
            lambda: HttpConnection(self), sock=listener, backlog=BACKLOG
        )
        return address

    def start_tls(
        self, port: int, certificate: ServerCertificate, handshakes: HandshakeQueue
    ) -> tuple[str, int]:
        """Listen for TLS, too, on a port of its own; otherwise like ``start``."""
        make = partial(HttpConnection, self, is_tls=True)
        self._tls_listener = TlsListener(self._listen(port), handshakes, certificate.context, make)
        address = self._tls_listener.address
        self.dispatcher.connection_tracker.ways_to_tls["http"] = (
            f"use https and port {address[1]}, and let the client trust the certificate that "
            "'waypost ca' prints"
        )
        return address

    def _listen(self, port: int) -> socket.socket:
        listener = _listen(self._host, port)
        for _ in range(_BIND_ATTEMPTS):
            if port or self._suits is None or self._suits(listener.getsockname()[1]):
                break
            listener.close()
            listener = _listen(self._host, port)
        return listener

    async def stop(self) -> None:
        """Take no more connections, end every stream, and let answers that are due go out.

        Takes a second at most; what is not over by then is dropped.
        """
        if self._server is None:
            return
        self.is_closing = True
        self.dispatcher.close()
        self._server.close()
        if self._tls_listener is not None:
            self._tls_listener.close()
        deadline_s = asyncio.get_running_loop().time() + STOP_S
        while self.connections and asyncio.get_running_loop().time() < deadline_s:
            for connection in list(self.connections):
                connection.close()
            await asyncio.sleep(_STEP_S)
        self.dispatcher.abandon()
        if self.connections:
            log.info("%d clients do not read their last answers", len(self.connections))
        for connection in list(self.connections):
            connection.abort()
        await self._server.wait_closed()
        self._server = None


def _listen(host: str, port: int) -> socket.socket:
    listener = listen(host, port)
    # Connections inherit these from the socket that accepts them.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNREAD_MS)
    return listener
