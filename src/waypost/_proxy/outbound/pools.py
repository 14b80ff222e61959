"""The idle HTTP connections to an instance."""

from time import monotonic

from waypost._balance import TrackedEndpoint
from waypost._calls.instance_pools import UNUSED_S
from waypost._calls.reuse import is_event_stream, is_too_old, reuse_of
from waypost._net.connection import Connections
from waypost._net.http.h1_client import Http1Client
from waypost._net.http.h1_codec import Http1Response
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.calls.destinations import Destination
from waypost.model import Instance


class ConnectionPool:
    """The idle connections to one instance, with the most recently used one last."""

    def __init__(self, instance: Instance, to: Destination) -> None:
        self.to, self.reuse = to, reuse_of(to.host, to.port)
        self.authority = to.authority.encode()
        self.target = target_of(instance.service, instance.host, instance.port).encode()
        self.idle: dict[PooledConnection, None] = {}

    def take(
        self, endpoint: TrackedEndpoint, checks_age: bool, can_watch: bool = False
    ) -> "PooledConnection | None":
        """Return an idle connection that the instance is unlikely to be closing. See ``reuse``.

        With ``can_watch``, the result may be a connection that must first pass ``stays_open``.
        """
        while self.idle:
            connection, _ = self.idle.popitem()
            is_safe = not (checks_age and is_too_old(endpoint, connection.received_s, lambda: True))
            if is_safe and (content_type := connection.chunked_type) is not None:
                is_safe = not self.reuse.is_distrusted
                if is_safe and not can_watch and is_event_stream(content_type):
                    self.idle[connection] = None
                    return None
            if is_safe and not connection.transport.is_closing():
                return connection
            connection.close()
        return None

    def close(self) -> None:
        while self.idle:
            self.idle.popitem()[0].close()


class PooledConnection(Http1Client):
    """A connection that returns to its pool."""

    def __init__(self, open_connections: Connections, pool: ConnectionPool) -> None:
        super().__init__(open_connections)
        self._pool = pool
        self.chunked_type: str | None = None
        """The content type of the previous response, if that response was chunked."""

    async def stays_open(self) -> bool:
        """Watch whether the instance closes the connection after its previous response."""
        is_closing, is_open = self.transport.is_closing, False
        try:
            content_type = self.chunked_type
            is_open = content_type is None or await self._pool.reuse.allows_async(
                content_type, is_closing
            )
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
            self.abort()
