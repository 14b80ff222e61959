"""Accept xDS connections, and relay their plaintext to the gRPC server over loopback.

The TLS port of a node and the port of an agent need more than the server of grpcio 1.74 offers:

- It cannot count connections by their address, or report why one has ended.
- It either requires a client certificate or never requests one. Certificates have to be optional,
  because proxyless gRPC clients can only authenticate with a certificate, and Envoy sends a token.

The gRPC server identifies each relayed connection by its source port. That port stays bound for as
long as it is mapped to a client, so no other local process can impersonate the client.
"""

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import Callable, Generator, Iterable
from typing import Final, SupportsIndex, cast

from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.runtime.tasks import cancel_all
from waypost._server.transport.relay import QuietStreamProtocol, relay
from waypost.errors import Denied, Overloaded

INNER_HOST: Final = "127.0.0.1"

# How long a client must have been silent for the end of its stream to count as involuntary. gRPC
# closes a connection 10 s after an unanswered ping, which it may send after any message.
SILENT_S: Final = 5.0


class _Reader(asyncio.StreamReader):
    """A reader that records when it last heard from the client."""

    last_heard_s = 0.0
    # Whether this side has closed the connection. If so, an EOF is no sign of the client.
    is_closed_locally = False

    def feed_data(self, data: Iterable[SupportsIndex]) -> None:
        self.last_heard_s = time.monotonic()
        super().feed_data(data)

    def feed_eof(self) -> None:
        if not self.is_closed_locally:
            self.last_heard_s = time.monotonic()
        super().feed_eof()


class FrontClient:
    """One connection, on which a proxy may open the streams of different tenants."""

    def __init__(self, client_info: ClientInfo, certificate: bytes, reader: _Reader) -> None:
        self.client_info = client_info

        # The client's DER certificate, or empty bytes if it presented none.
        self.certificate = certificate

        self._streams = 0
        self._reader = reader
        self._is_aborted = False

    @property
    def is_cut_off(self) -> bool:
        """Whether a stream that ends now was ended by the server or a timeout, not the client."""
        return self._is_aborted or time.monotonic() - self._reader.last_heard_s > SILENT_S

    @property
    def is_idle(self) -> bool:
        """Whether the connection is open but has no stream."""
        return not (self._streams or self._is_aborted)

    @contextlib.contextmanager
    def carrying_stream(self) -> Generator[None]:
        """Mark the connection as having an open stream for the duration of the block.

        An idle connection counts toward its network's limit of unauthenticated connections. While
        it has streams, those are counted instead. If the limit is reached by the time that the last
        stream ends, the connection is aborted.
        """
        self._streams += 1
        self.client_info.forget()  # Stop counting the connection as unauthenticated.
        try:
            yield
        finally:
            self._streams -= 1
            try:
                if not self._streams:
                    self.client_info.count_as_unauthenticated()
            except Overloaded:
                self.abort()

    def abort(self) -> None:
        self._is_aborted = True
        if (transport := self.client_info.transport) is not None:
            cast("asyncio.Transport", transport).abort()


class Front:
    """Relays connections to the internal port of an xDS server."""

    def __init__(
        self,
        connection_tracker: ConnectionTracker,
        inner_port: int,
        context: Callable[[], ssl.SSLContext | None] = lambda: None,
    ) -> None:
        self._context = context  # Returns the current TLS context, or None for a port without TLS.

        # The connected clients, keyed by the peer string that gRPC reports.
        self._clients: dict[str, FrontClient] = {}

        self._connection_tracker = connection_tracker
        self._inner_port = inner_port
        self._tasks: set[asyncio.Task[None]] = set()

    def client_of(self, peer: str) -> FrontClient:
        """Return the client of a peer that gRPC reports, or raise ``Denied``."""
        if peer not in self._clients:
            raise Denied("This port is internal. Connect to the xDS port instead.")
        return self._clients[peer]

    def make_protocol(self) -> asyncio.Protocol:
        return QuietStreamProtocol(_Reader(), self._connected)

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if writer.is_closing():
            return

        tls = writer.get_extra_info("ssl_object")
        certificate = tls.getpeercert(binary_form=True) if tls else None
        if certificate and tls.context is not self._context():
            # The TLS context was replaced during the handshake, for example by a secret rotation.
            # The client certificate may no longer be valid, so drop the connection.
            return

        with contextlib.suppress(OSError, Overloaded), contextlib.ExitStack() as at_end:
            client_info = self._connection_tracker.enter_by("xds", writer.transport)
            at_end.callback(client_info.leave)
            self._admit(client_info)

            # Bind before connecting, because the source port identifies the client to gRPC.
            inner = at_end.enter_context(socket.socket())
            inner.setblocking(False)
            inner.bind((INNER_HOST, 0))
            peer = f"ipv4:{INNER_HOST}:{inner.getsockname()[1]}"

            client = FrontClient(client_info, certificate or b"", cast("_Reader", reader))
            self._clients[peer] = client
            at_end.callback(self._clients.pop, peer)

            await asyncio.get_running_loop().sock_connect(inner, (INNER_HOST, self._inner_port))
            await relay((reader, writer), await asyncio.open_connection(sock=inner.dup()))
            # This side now closes the connection. ``is_cut_off`` must not take the resulting EOF
            # for a sign of life from the client.
            cast("_Reader", reader).is_closed_locally = True

    def _admit(self, newcomer: ClientInfo) -> None:
        """Count a new connection toward its network's limit of unauthenticated connections.

        If the limit is reached, abort the network's oldest idle connection to make room. Otherwise,
        one tenant's idle connections could lock out other tenants that share its address. A real
        client opens its stream at once, so it does not stay idle.
        """
        try:
            newcomer.count_as_unauthenticated()
        except Overloaded:
            oldest = self._oldest_idle_beside(newcomer)
            if oldest is None:
                raise
            oldest.abort()
            oldest.client_info.leave()
            newcomer.count_as_unauthenticated()

    def _oldest_idle_beside(self, newcomer: ClientInfo) -> FrontClient | None:
        """Return the oldest idle client that counts toward the same limit as ``newcomer``."""
        for client in self._clients.values():
            if client.is_idle and client.client_info.usage is newcomer.usage:
                return client
        return None

    def verify_again(self) -> None:
        """Disconnect all clients that authenticated with a certificate.

        This method is called when the cluster secret is rotated. The clients then reconnect, and
        their certificates are verified again.
        """
        for client in list(self._clients.values()):
            if client.certificate:
                client.certificate = b""
                client.abort()

    async def close(self) -> None:
        await cancel_all(self._tasks)
