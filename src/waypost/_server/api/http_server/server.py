"""Listen for HTTP and HTTPS connections on the node's event loop."""

import asyncio
import logging
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from waypost._server.api.http_server.connection import HttpConnection
from waypost._server.api.http_server.open_connections import FULL, Dispatcher, HttpConnections
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.pki.server_certificate import ServerCertificate
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost._server.transport.fd_limits import Files
from waypost._server.transport.tls_listener import (
    BACKLOG,
    HandshakeQueue,
    TlsListener,
    listen,
    listen_on_loopback,
)
from waypost.errors import Unavailable

log = logging.getLogger("waypost.api.http")

# The TCP user timeout (RFC 5482): the kernel drops a connection whose client leaves data unread for
# so long. It tolerates brief stalls, and eventually frees the buffers of a stuck client.
UNREAD_MS: Final = 30_000

# How long a shutdown waits for responses in progress, so that it takes under one second in all.
STOP_S: Final = 0.8

# The maximum number of random ports to try when looking for a suitable port. The `suits` callback
# accepts most ports, so the limit only guards against an endless loop.
_BIND_ATTEMPTS: Final = 50

# The number of extra connections that a server accepts per iteration. This takes about 10 ms, and
# empties a full backlog in 32 iterations.
_ACCEPTED_AT_ONCE: Final = 128

# How often a shutdown checks whether all connections have closed. A longer step would delay it.
_STEP_S: Final = 0.005


class HttpServer:
    """The HTTP and HTTPS listeners of one node or agent."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        files: Files,
        host: str,
        port: int,
        suits: Callable[[int], bool] | None = None,
    ) -> None:
        """Create a server.

        If ``port`` is 0, the server picks a free port for which ``suits(port)`` is True.
        """
        self._suits = suits
        self.dispatcher = dispatcher
        self.connections = HttpConnections(dispatcher, files)
        self._host = host
        self._port = port
        self._servers: list[asyncio.Server] = []
        self._tls_listeners: list[TlsListener] = []
        self._is_accepting = False  # True while a call of `_accept_backlog` is scheduled.
        self._connecting: set[asyncio.Task[None]] = set()

    async def start(self) -> tuple[str, int]:
        """Start listening and return the bound host and port.

        Raise ``OSError`` if the address is in use or does not belong to this machine.
        """
        listeners = self._listen(self._port)
        loop = asyncio.get_running_loop()
        address: tuple[str, int] = listeners[0].getsockname()[:2]
        self._servers = [
            await loop.create_server(
                partial(self._accepted, listener), sock=listener, backlog=BACKLOG
            )
            for listener in listeners
        ]
        return address

    def _accepted(self, listener: socket.socket) -> HttpConnection:
        """Create the protocol for a new connection, and accept the connections behind it.

        libuv accepts one connection per iteration. With iterations of several milliseconds, a lease
        renewal on a new connection could wait in the backlog until the lease has expired.

        The kernel's backlog is one queue for all tenants, so one tenant's connections can delay
        everyone's. It is emptied even if the scheduler is idle, because the work for each accepted
        connection, such as an agent's handshake, slows the next iteration.
        """
        if not self._is_accepting:
            self._is_accepting = True
            scheduler().defer(partial(self._accept_backlog, listener), Priority.URGENT)
        return HttpConnection(self.connections)

    def _accept_backlog(self, listener: socket.socket) -> None:
        self._is_accepting = False
        loop = asyncio.get_running_loop()
        for _ in range(_ACCEPTED_AT_ONCE):
            if self.connections.is_closing:
                return
            try:
                client, _ = listener.accept()
            except OSError:  # The backlog is empty, or libuv will run into the same error.
                return
            task = loop.create_task(self._connect(client))
            self._connecting.add(task)
            task.add_done_callback(self._connecting.discard)

    async def _connect(self, client: socket.socket) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                partial(HttpConnection, self.connections), client
            )
        except OSError:  # The client has already disconnected.
            client.close()

    def accept_tunnel(self, agent: ForwardingAgent, is_tls: bool) -> HttpConnection:
        """Create the protocol for a connection that an agent has opened on the native port."""
        if self.connections.is_closing:
            raise Unavailable("This node is shutting down. Try another node.")
        if not self.connections.make_room():
            raise Unavailable(FULL)
        return HttpConnection(self.connections, is_tls=is_tls, agent=agent)

    def start_tls(
        self, port: int, certificate: ServerCertificate, handshakes: HandshakeQueue
    ) -> tuple[str, int]:
        """Start listening for HTTPS on a separate port, and return the bound host and port."""
        make = partial(HttpConnection, self.connections, is_tls=True)
        self._tls_listeners = [
            TlsListener(listener, handshakes, certificate.context, make)
            for listener in self._listen(port)
        ]
        address = self._tls_listeners[0].address

        self.dispatcher.connection_tracker.ways_to_tls["http"] = (
            f"Use https with port {address[1]}, and configure the client to trust the certificate "
            "printed by 'waypost ca'."
        )
        return address

    def _listen(self, port: int) -> list[socket.socket]:
        listener = listen(self._host, port)
        for _ in range(_BIND_ATTEMPTS):
            _, bound_port, *_ = listener.getsockname()
            if port or self._suits is None or self._suits(bound_port):
                break
            listener.close()
            listener = listen(self._host, port)

        listeners = [listener, *listen_on_loopback(*listener.getsockname()[:2])]
        for bound in listeners:
            _set_options(bound)
        return listeners

    async def stop(self) -> None:
        """Stop accepting connections, end all streams, and finish the responses in progress.

        Connections that are still open after ``STOP_S`` are aborted.
        """
        if not self._servers:
            return

        self.connections.is_closing = True
        self.dispatcher.close()
        for server in self._servers:
            server.close()
        for listener in self._tls_listeners:
            listener.close()

        deadline_s = asyncio.get_running_loop().time() + STOP_S
        await asyncio.gather(*self._connecting)
        while self.connections.open and asyncio.get_running_loop().time() < deadline_s:
            for connection in list(self.connections.open):
                connection.close()
            await asyncio.sleep(_STEP_S)

        self.dispatcher.abandon()
        if self.connections.open:
            log.info(
                "Aborting %d connections whose clients have not read their last responses.",
                len(self.connections.open),
            )
        for connection in list(self.connections.open):
            connection.abort()

        while self._servers:
            await self._servers.pop().wait_closed()


def _set_options(listener: socket.socket) -> None:
    # Accepted connections inherit these options from the listening socket.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNREAD_MS)
