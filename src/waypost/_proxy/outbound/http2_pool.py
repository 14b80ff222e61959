"""The pool of HTTP/2 connections to one instance."""

import asyncio
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls.instance_pools import UNUSED_S
from waypost._protocol.calls.destinations import Destination
from waypost._proxy.outbound.dialer import Dialer
from waypost._proxy.outbound.pools import Pool
from waypost.model import Instance

if TYPE_CHECKING:
    from waypost._net.http.h2_client import Http2Client

_OPENING_S: Final = 20.0
"""The timeout for opening an HTTP/2 connection, as in gRPC. A call may stop waiting earlier."""


class Http2Pool(Pool):
    """One shared connection, and further ones while it has no room for another stream.

    The age of a connection does not matter, because a server announces its end with a GOAWAY.
    """

    def __init__(self, dialer: Dialer, instance: Instance, to: Destination) -> None:
        super().__init__(dialer, instance, to)
        self._connections: list[Http2Client] = []
        self._opening: _Opening | None = None
        """The newest connection that the pool has begun to open."""
        self._streams_max = inf
        """The concurrent streams that the latest connection allows, or infinity before any."""

    def take(self, _endpoint: TrackedEndpoint, _checks_age: bool, /) -> "Http2Client | None":
        for connection in self._connections:
            if connection.has_room:
                return connection
        return None

    async def acquire(
        self, endpoint: TrackedEndpoint, checks_age: bool, limit_s: float
    ) -> "Http2Client":
        """Return a connection with room for a stream. Concurrent calls share a new connection.

        If other calls have filled the new connection first, this call waits for a further one.
        """
        while (connection := self.take(endpoint, checks_age)) is None:
            if self._opening is None or not self._opening.accepts_calls:
                task = asyncio.create_task(self._open(limit_s))
                self._opening = _Opening(task, expected_streams=self._streams_max)

            opened = await self._opening.wait()
            if not opened.is_usable:
                # The instance has already retired the connection. Instead of opening one after
                # another, let it refuse the stream, so that the call decides whether to try again.
                return opened
        return connection

    async def _open(self, limit_s: float) -> "Http2Client":
        """Add a new connection to the pool, and forget those that are no longer usable."""
        connection = await self._connect(limit_s)
        self._connections = [other for other in self._connections if other.is_usable]
        self._connections.append(connection)
        self._streams_max = connection.streams_max
        return connection

    async def _connect(self, limit_s: float = _OPENING_S) -> "Http2Client":
        """Open a connection within ``_OPENING_S``. ``limit_s`` is only a hint for the dialer."""
        from waypost._net.http.h2_client import Http2Client  # It imports ngh2.

        scheme = b"https" if self.to.has_own_tls else b"http"
        make = partial(Http2Client, scheme=scheme, unused_s=UNUSED_S, connect_again=self._connect)
        async with asyncio.timeout(_OPENING_S):
            connection = await self._dialer.dial(self.to, make, limit_s, ("h2",))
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

    def __init__(self, task: "asyncio.Task[Http2Client]", expected_streams: float) -> None:
        """Accept one waiting call for each stream that the connection is expected to allow."""
        self._task = task
        self._places_left = expected_streams
        task.add_done_callback(_retrieve_error)

    @property
    def accepts_calls(self) -> bool:
        """Whether a further call should wait for this connection, instead of opening another."""
        return not self._task.done() and self._places_left != 0

    async def wait(self) -> "Http2Client":
        """Take a place, and return the connection once it is open."""
        self._places_left -= 1
        await asyncio.wait((self._task,))  # Canceling this call must not cancel the shared task.
        return self._task.result()


def _retrieve_error(task: "asyncio.Task[Http2Client]") -> None:
    """Keep asyncio from logging the error of a task for which no call waits anymore."""
    if not task.cancelled():
        task.exception()
