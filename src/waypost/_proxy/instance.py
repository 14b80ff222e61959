"""The HTTP connections to an instance, and their pool.

A connection is reused only if its request and its response have both ended, and no further byte has
arrived.
"""

import asyncio
from time import monotonic
from typing import Protocol

from waypost._balance import TrackedEndpoint
from waypost._calls.instance_pools import UNUSED_S
from waypost._calls.reuse import is_too_old, reuse_of
from waypost._protocol.calls.call_target import TARGET_HEADER, target_of
from waypost._protocol.calls.destinations import Destination
from waypost._proxy.connection import BUFFER_BYTES, Connection, Connections
from waypost._proxy.errors import ProxyError
from waypost._proxy.messages import Request, Response, ResponseParser
from waypost.model import Instance


class Borrower(Protocol):
    """The part of an ``Exchange`` that its connection to an instance uses."""

    request: Request
    instance: "InstanceConnection | None"
    caller: Connection
    is_proxy_busy: bool

    def forward_interim(self, response: Response) -> None: ...


class ConnectionPool:
    """The idle connections to one instance, with the most recently used one last."""

    def __init__(self, instance: Instance, to: Destination) -> None:
        self.to, self.reuse = to, reuse_of(to.host, to.port)
        self.authority = to.authority.encode()
        target = target_of(instance.service, instance.host, instance.port)
        self.target_line = f"{TARGET_HEADER}: {target}".encode()
        self.idle: dict[InstanceConnection, None] = {}

    async def take(
        self, endpoint: TrackedEndpoint, checks_age: bool
    ) -> "InstanceConnection | None":
        """Return an idle connection that the instance is unlikely to be closing. See ``reuse``."""
        while self.idle:
            connection, _ = self.idle.popitem()
            is_closing = connection.transport.is_closing
            is_safe = not (checks_age and is_too_old(endpoint, connection.received_s, lambda: True))
            if is_safe and connection.chunked_type is not None:
                try:
                    is_safe = await self.reuse.allows_async(connection.chunked_type, is_closing)
                except asyncio.CancelledError:
                    connection.abort()
                    raise
            if is_safe and not is_closing():
                return connection
            connection.close()
        return None

    def close(self) -> None:
        while self.idle:
            self.idle.popitem()[0].close()


class InstanceConnection(Connection):
    """Sends one request at a time, and parses its response."""

    _waiter: asyncio.Future[Response]

    def __init__(self, open_connections: Connections, pool: ConnectionPool) -> None:
        super().__init__(open_connections)
        self._pool, self._parser = pool, ResponseParser()
        self._borrower: Borrower | None = None
        self._sent_parts = 0
        self._is_sent = False
        self.sent_s = self.received_s = monotonic()
        self.chunked_type: str | None = None
        """The content type of the previous response, if that response was chunked."""

    def send(self, head: bytes, borrower: Borrower) -> asyncio.Future[Response]:
        """Start a request. The result is the response, as soon as its head has arrived."""
        self._borrower, borrower.instance = borrower, self
        self._waiter = self.loop.create_future()
        self._sent_parts, self._is_sent = 0, False
        self._parser.is_for_head = borrower.request.method == b"HEAD"
        self.upload(head)
        if self.transport.is_closing():
            self._end(_terminated())
        return self._waiter

    def upload(self, head: bytes = b"") -> None:
        """Send the part of the request that has arrived since the previous call."""
        assert self._borrower is not None
        request = self._borrower.request
        if not self._is_sent:
            data, self._is_sent = b"", request.is_complete
            if request.body:
                data = b"".join(request.body[self._sent_parts :])
                if request.size > BUFFER_BYTES:
                    request.body.clear()
                self._sent_parts = len(request.body)
            if b"transfer-encoding" in request.fields:
                data = request.in_chunks(data)
            if head or data:
                if self._is_sent and self._borrower.is_proxy_busy:
                    self.write_soon(head + data)
                else:
                    self.write(head + data)
                self.sent_s = monotonic()
        if request.is_last:
            self.write_eof()
        if (response := self._parser.response) is not None:
            self._release_if_done(request, response)

    def data_received(self, data: bytes) -> None:
        if (borrower := self._borrower) is None:  # For example, a 408 precedes an idle timeout.
            self.abort()
            return
        self.received_s, parser, request = monotonic(), self._parser, borrower.request
        fault = parser.parse(data)
        while parser.interim:
            borrower.forward_interim(parser.interim.pop(0))
        response = parser.response
        if response is not None and response.status == 101 and not request.upgrade:
            response, fault = None, "it switches protocols without an offer"
        is_awaited = not self._waiter.done()
        if response is not None and is_awaited:
            self._waiter.set_result(response)
        if fault or parser.has_excess:
            self._end(_invalid(fault))
            return
        if response is not None:
            self._release_if_done(request, response)
        # If the whole response has just arrived, the call forwards it when it resumes.
        if borrower.instance is not None or not is_awaited:
            borrower.caller.advance()

    def _release_if_done(self, request: Request, response: Response) -> None:
        if not (self._is_sent and response.is_complete) or response.status == 101:
            return
        self._detach()
        # An instance that has not read a body may take it for another request, and respond again.
        may_be_unread = request.size and (
            self.sent_s > self.received_s
            or response.status >= 300
            or request.method in (b"GET", b"HEAD")
            or self.transport.get_write_buffer_size()
        )
        if may_be_unread or self._postponed or request.is_last or not response.keeps_alive:
            self.close()
            return
        self.chunked_type = None if response.has_known_end else response.content_type
        self._pool.idle[self] = None
        if not self.is_reading:
            self.set_reading(True)

    def regulate(self, has_room: bool) -> None:
        """Read only if the caller has room, and little of the response waits for the caller."""
        response = self._parser.response
        if response is not None and response.body:
            has_room &= response.size <= BUFFER_BYTES and response.status != 101
        self.set_reading(has_room)

    def advance(self) -> None:
        if self._borrower is not None:
            self._borrower.caller.advance()

    def eof_received(self) -> None:
        response = self._parser.response
        if response and not (response.has_known_end or b"transfer-encoding" in response.fields):
            response.is_complete = not self.was_reset()
        self._end(_terminated())

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._end(_terminated())
        self._parser.close()

    def _end(self, error: ProxyError) -> None:
        """Close the connection, and fail the response unless it is complete."""
        borrower, response = self._borrower, self._parser.response
        self.abort()
        if borrower is None:
            return
        if response is not None and not response.is_complete:
            response.error = error
        if not self._waiter.done():
            self._waiter.set_exception(error)
            if self.chunked_type is not None:
                self._pool.reuse.note_closed()
        borrower.caller.advance()

    def abort(self) -> None:
        self._detach()
        self._pool.idle.pop(self, None)
        if not self.transport.is_closing():
            self.transport.abort()

    def hand_over(self) -> None:
        """Break the reference cycles of a connection whose transport now belongs to a tunnel."""
        self._detach()
        self._parser.close()

    def _detach(self) -> None:
        if self._borrower is not None:
            self._borrower.instance = None
        self._borrower = self._parser.response = None

    def close_if_unused(self) -> None:
        if monotonic() - self.received_s > UNUSED_S:
            self.close_if_idle()

    def close_if_idle(self) -> None:
        if self in self._pool.idle:
            self.abort()


def _terminated() -> ProxyError:
    return ProxyError(
        "connection_terminated",
        "The instance closed the connection before its response was complete, and may have acted "
        "on the request. Check the instance's log.",
    )


def _invalid(fault: str) -> ProxyError:
    return ProxyError(
        "http_protocol_error",
        f"The instance's response is not valid HTTP/1.1 ({fault}). If the instance speaks another "
        "protocol, write the upstream with https:// or tcp://.",
    )
