"""The connections to one instance, in HTTP/1.1 or in HTTP/2.

A call first tries ``take``, which never waits. If that returns None, it awaits ``acquire``.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final, Protocol

from waypost._apps.proxy.outbound.dialer import Dialer, Heard
from waypost._base.net.connection import Connections
from waypost._base.net.host_names import is_ip_address
from waypost._base.net.http.h1_client import Http1Client
from waypost._base.net.http.h1_codec import Http1Response
from waypost._base.net.http.stream import ClientStream
from waypost._base.protocol.calls.call_target import target_of
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls.instance_pools import UNUSED_S
from waypost._client.calls.reuse import is_event_stream, is_too_old, reuse_of
from waypost.model import Instance
lazy from waypost._base.net.http.h2_client import Http2Client

# The timeout for opening an HTTP/2 connection, as in gRPC. A call may stop waiting earlier.
_OPENING_S: Final = 20.0


class ClientConnection(Protocol):
    # The service and the instance that the connection leads to, or None before its first use.
    label: Any

    @property
    def is_usable(self) -> bool:
        """Whether the instance accepts further requests on the connection."""
        ...

    def open_stream(self) -> ClientStream: ...


class Pool(ABC):
    """The connections to one instance, in one version of HTTP.

    With ``checks_age``, a call avoids a connection that the instance may be closing as idle.
    """

    def __init__(self, dialer: Dialer, instance: Instance, to: Destination) -> None:
        self._dialer = dialer
        self.to = to
        self.authority = to.authority.encode()
        # Whether the instance may route by `Host`, as an ingress or a server with TLS does.
        self.needs_name = to.has_own_tls or not is_ip_address(to.host)
        # The intended service and address, which each request carries in a header. If another
        # service has taken over the address, its server can then reject the request.
        self.target = target_of(instance.service, instance.host, instance.port).encode()

    @abstractmethod
    def take(self, endpoint: TrackedEndpoint, checks_age: bool, /) -> ClientConnection | None:
        """Return a connection that can carry a request now, if there is one."""

    @abstractmethod
    async def acquire(
        self, endpoint: TrackedEndpoint, checks_age: bool, limit_s: float, heard: Heard
    ) -> ClientConnection:
        """Return an open or a new connection, or raise ``OSError``.

        ``limit_s`` is how long the call will wait for the next call of ``heard``. The call enforces
        that limit itself, and ``Dialer.dial`` only uses it to divide the time between its steps.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the connections that carry no request."""


class Http1Pool(Pool):
    """The idle HTTP/1.1 connections to an instance, of which the newest is reused first.

    A request is lost if it is sent while the server closes the connection. The pool therefore
    applies three rules to an idle connection, which ``waypost._client.calls.reuse`` explains:

    1. With ``checks_age``, it closes a connection whose keep-alive timeout may be expiring.
    2. It closes a connection after a chunked response, if the server is distrusted.
    3. After an event stream, it may have to watch the connection briefly. ``take`` cannot wait, so
       it leaves such a connection to ``acquire``.
    """

    def __init__(self, dialer: Dialer, instance: Instance, to: Destination) -> None:
        super().__init__(dialer, instance, to)
        self.reuse = reuse_of(to.host, to.port)
        self.idle: dict[PooledConnection, None] = {}  # The idle connections, as an ordered set.

    def take(
        self, endpoint: TrackedEndpoint, checks_age: bool, /, can_wait: bool = False
    ) -> PooledConnection | None:
        """Return an idle connection that the instance is unlikely to be closing.

        With ``can_wait``, the result may be a connection that must first pass ``stays_open``.
        """
        while self.idle:
            connection, _ = self.idle.popitem()
            if checks_age and is_too_old(
                endpoint, connection.received_s, _is_open, connection.socket
            ):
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
        self, endpoint: TrackedEndpoint, checks_age: bool, limit_s: float, heard: Heard
    ) -> PooledConnection:
        while connection := self.take(endpoint, checks_age, can_wait=True):
            if await connection.stays_open():
                return connection
        return await self._dialer.dial(
            self.to, partial(PooledConnection, pool=self), limit_s, heard
        )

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
        # The content type of the previous response, if that response was chunked.
        self.chunked_type: str | None = None

    @property
    def is_usable(self) -> bool:
        return not self.transport.is_closing()

    def socket(self) -> Any:
        return self.transport.get_extra_info("socket")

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


class Http2Pool(Pool):
    """One shared connection, and further ones while it has no room for another stream.

    The age of a connection does not matter, because a server announces its end with a GOAWAY.
    """

    def __init__(self, dialer: Dialer, instance: Instance, to: Destination) -> None:
        super().__init__(dialer, instance, to)
        self._connections: list[Http2Client] = []

        # The newest connection that the pool has begun to open.
        self._opening: _Opening | None = None

        # The number of concurrent streams that the latest connection allows, or infinity before
        # any.
        self._streams_max = inf

    def take(self, _endpoint: TrackedEndpoint, _checks_age: bool, /) -> Http2Client | None:
        for connection in self._connections:
            if connection.has_room:
                return connection
        return None

    async def acquire(
        self, endpoint: TrackedEndpoint, checks_age: bool, limit_s: float, heard: Heard
    ) -> Http2Client:
        """Return a connection with room for a stream. Concurrent calls share a new connection.

        If other calls have filled the new connection first, this call waits for a further one.
        """
        while (connection := self.take(endpoint, checks_age)) is None:
            if self._opening is None or not self._opening.accepts_calls:
                self._opening = _Opening(
                    partial(self._open, limit_s), expected_streams=self._streams_max
                )

            opened = await self._opening.wait(heard)
            if not opened.is_usable:
                # The instance has already retired the connection. Instead of opening one after
                # another, let it refuse the stream, so that the call decides whether to try again.
                return opened
        return connection

    async def _open(self, limit_s: float, heard: Heard) -> Http2Client:
        """Add a new connection to the pool, and forget those that are no longer usable."""
        connection = await self._connect(limit_s, heard)
        self._connections = [other for other in self._connections if other.is_usable]
        self._connections.append(connection)
        self._streams_max = connection.streams_max
        return connection

    async def _connect(
        self, limit_s: float = _OPENING_S, heard: Heard = lambda: None
    ) -> Http2Client:
        """Open a connection within ``_OPENING_S``. ``limit_s`` is only a hint for the dialer."""
        scheme = b"https" if self.to.has_own_tls else b"http"
        make = partial(Http2Client, scheme=scheme, unused_s=UNUSED_S, connect_again=self._connect)
        async with asyncio.timeout(_OPENING_S):
            connection = await self._dialer.dial(self.to, make, limit_s, heard, ("h2",))
            try:
                # The kernel of a frozen instance accepts connections, but sends no settings.
                await connection.ready
            except BaseException:
                connection.transport.abort()
                raise
        return connection

    def close(self) -> None:
        for connection in self._connections:
            connection.close_if_idle()


class _Opening:
    """A connection that is being opened, and for which several calls may wait."""

    def __init__(
        self,
        open_connection: Callable[[Heard], Coroutine[Any, Any, Http2Client]],
        expected_streams: float,
    ) -> None:
        """Accept one waiting call for each stream that the connection is expected to allow."""
        self._places_left = expected_streams
        self._listeners: list[Heard] = []
        self._task = asyncio.create_task(open_connection(self._heard))
        self._task.add_done_callback(_retrieve_error)

    def _heard(self) -> None:
        for heard in self._listeners:
            heard()

    @property
    def accepts_calls(self) -> bool:
        """Whether a further call should wait for this connection, instead of opening another."""
        return not self._task.done() and self._places_left != 0

    async def wait(self, heard: Heard) -> Http2Client:
        self._places_left -= 1
        self._listeners.append(heard)
        await asyncio.wait((self._task,))  # Canceling this call must not cancel the shared task.
        return self._task.result()


def _retrieve_error(task: asyncio.Task[Http2Client]) -> None:
    """Keep asyncio from logging the error of a task for which no call waits anymore."""
    if not task.cancelled():
        task.exception()
