"""The pool of HTTP/1.1 connections to one instance.

A request is lost if it is sent while the server closes the connection. The pool therefore applies
three rules to an idle connection, which ``waypost._calls.reuse`` explains in detail:

1. If the call asks for that (``checks_age``), the pool closes a connection that has been idle for
   so long that the server's keep-alive timeout may be expiring.
2. Some servers close a connection right after a chunked response, without announcing it. If the
   server is known to do that (it is *distrusted*), the pool closes such a connection too.
3. After an event stream, the pool may have to watch the connection briefly, to find out whether the
   server is of that kind. ``take`` cannot wait, so it leaves such a connection to ``acquire``.
"""

from functools import partial
from time import monotonic

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls.instance_pools import UNUSED_S
from waypost._calls.reuse import is_event_stream, is_too_old, reuse_of
from waypost._net.connection import Connections
from waypost._net.http.h1_client import Http1Client
from waypost._net.http.h1_codec import Http1Response
from waypost._protocol.calls.destinations import Destination
from waypost._proxy.outbound.dialer import Dialer
from waypost._proxy.outbound.pools import Pool
from waypost.model import Instance


class Http1Pool(Pool):
    """The idle HTTP/1.1 connections to an instance, of which the newest is reused first."""

    def __init__(self, dialer: Dialer, instance: Instance, to: Destination) -> None:
        super().__init__(dialer, instance, to)
        self.reuse = reuse_of(to.host, to.port)
        """The record of whether this server closes connections after chunked responses."""
        self.idle: dict[PooledConnection, None] = {}
        """The idle connections. The dictionary serves as an ordered set."""

    def take(
        self, endpoint: TrackedEndpoint, checks_age: bool, /, can_wait: bool = False
    ) -> "PooledConnection | None":
        """Return an idle connection that the instance is unlikely to be closing.

        With ``can_wait``, the result may be a connection that must first pass ``stays_open``.
        """
        while self.idle:
            connection, _ = self.idle.popitem()
            if checks_age and is_too_old(endpoint, connection.received_s, is_open=_is_open):
                connection.close()  # Rule 1
                continue

            if connection.chunked_type is not None:
                if self.reuse.is_distrusted:
                    connection.close()  # Rule 2
                    continue
                if not can_wait and is_event_stream(connection.chunked_type):
                    self.idle[connection] = None  # Rule 3: Put it back for ``acquire``.
                    return None

            if not connection.transport.is_closing():
                return connection
            connection.close()
        return None

    async def acquire(
        self, endpoint: TrackedEndpoint, checks_age: bool, limit_s: float
    ) -> "PooledConnection":
        while connection := self.take(endpoint, checks_age, can_wait=True):
            if await connection.stays_open():
                return connection
        return await self._dialer.dial(self.to, partial(PooledConnection, pool=self), limit_s)

    def close(self) -> None:
        while self.idle:
            connection, _ = self.idle.popitem()
            connection.close()


def _is_open() -> bool:
    """Tell ``is_too_old`` that an idle connection is open, since a closed one leaves the pool."""
    return True


class PooledConnection(Http1Client):
    """A connection that returns to its pool."""

    def __init__(self, open_connections: Connections, pool: Http1Pool) -> None:
        super().__init__(open_connections)
        self._pool = pool
        self.chunked_type: str | None = None
        """The content type of the previous response, if that response was chunked."""

    @property
    def is_usable(self) -> bool:
        return not self.transport.is_closing()

    async def stays_open(self) -> bool:
        """Return True unless the instance closes the connection after its previous response.

        This may wait briefly. A connection that is not safe to reuse is aborted.
        """
        is_closing = self.transport.is_closing
        is_open = False
        try:
            if self.chunked_type is None:
                is_open = True
            else:
                is_open = await self._pool.reuse.allows_async(self.chunked_type, is_closing)
        finally:
            if not is_open:
                self.abort()
        return not is_closing()

    def on_reusable(self, response: Http1Response) -> None:
        self.chunked_type = response.content_type if response.framing == "chunks" else None
        self._pool.idle[self] = None

    def on_request_lost(self) -> None:
        if self.chunked_type is not None:
            self._pool.reuse.note_closed()

    def abort(self) -> None:
        self._pool.idle.pop(self, None)
        super().abort()

    def close_if_unused(self) -> None:
        if monotonic() - self.received_s > UNUSED_S:
            self.close_if_idle()

    def close_if_idle(self) -> None:
        if self in self._pool.idle:
            del self._pool.idle[self]
            self.close()
