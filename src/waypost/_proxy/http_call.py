"""The adapter that sends a caller's HTTP request to the instances that the balancer picks."""

import asyncio
from functools import partial
from math import inf
from time import monotonic

from waypost._balance import TrackedEndpoint
from waypost._calls.open_body import OpenBody
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._protocol.calls.destinations import Destination
from waypost._protocol.reports.traffic import PATIENCE_S
from waypost._proxy.connection import BUFFER_BYTES
from waypost._proxy.errors import ProxyError, bad_request
from waypost._proxy.instance import Borrower, ConnectionPool, InstanceConnection
from waypost._proxy.messages import CHUNKED, Response, replaced
from waypost._proxy.port import LocalPort, ProxyCall


class HttpCall(ProxyCall[Response]):
    """The attempts of one request, until the head of a response has arrived."""

    status_field = "status"
    to: Destination
    """The destination of the latest attempt."""
    open_body: OpenBody | None = None

    def __init__(self, port: LocalPort, route: Route, exchange: Borrower, host: bytes) -> None:
        """Start a call. If ``host`` is empty, the destination decides the ``Host`` header."""
        self.port, self._exchange, self._host = port, exchange, host
        self._request = request = exchange.request
        self.needs_tls = port.needs_tls
        length = request.fields.get(b"content-length")
        # Unlike ``int``, ``float`` accepts any number of leading zeros.
        can_resend = length is None or float(length) <= BUFFER_BYTES
        super().__init__(port.router, route, request.method.decode(), can_resend, inf)

    def headers(self) -> HeaderItems:
        return self._request.items()

    def target(self) -> str:
        return self._request.target.decode("latin-1")

    async def send(self, endpoint: TrackedEndpoint) -> Response:
        port, exchange, upstream = self.port, self._exchange, self.port.upstream
        pool = port.pools.of(
            self.route.service,
            endpoint,
            upstream.host,
            upstream.port,
            self.needs_tls,
            self.settings.server_name,
        )
        self.to = pool.to
        # The proxy hides the instance's Keep-Alive header from the caller, so it checks the age of
        # a connection even if the service has only one instance.
        connection = await pool.take(endpoint, self.checks_age or not self.is_idempotent)
        if connection is None:
            make = partial(InstanceConnection, port.connections, pool)
            connection = await self.connect(pool.to, make)
        waiter = connection.send(self._head(pool), exchange)
        if not exchange.caller.is_reading:
            exchange.caller.advance()
        try:
            if self.limit_s < inf:
                await self._limit(waiter, connection)
            return await waiter
        except ProxyError as error:
            # An instance may give up on a caller that has closed, or has stopped its upload.
            is_silent = monotonic() - connection.sent_s >= min(PATIENCE_S, self.limit_s / 2)
            if self._request.is_last or (is_silent and self._is_callers_turn(connection)):
                error.outcome = "client_error"
            raise
        except asyncio.CancelledError:
            if self._is_callers_turn(connection):
                raise bad_request("The caller left before its request was complete.") from None
            if self.is_overdue(waited_s := monotonic() - connection.sent_s):
                self.ends_s = 0  # The caller's own timeout has expired.
                raise _timeout(waited_s, "the caller's timeout") from None
            raise
        finally:
            if self._request.size > BUFFER_BYTES:
                self.forbid_resend()

    def _head(self, pool: ConnectionPool) -> bytes:
        request, host = self._request, self._host or pool.authority
        fields, lines, own = request.fields, request.lines, [pool.target_line]
        # Servers compare Origin with Host, and WebSocket clients derive both from the URL.
        origin = fields.get(b"origin")
        if origin and not self._host and origin == b"http://" + fields.get(b"host", b""):
            scheme = b"https://" if pool.to.uses_tls else b"http://"
            lines = replaced(lines, b"Origin", scheme + host)
        if b"transfer-encoding" in fields:
            own.append(CHUNKED)
        if request.upgrade:
            own += b"Connection: Upgrade", b"Upgrade: " + request.upgrade
        elif b"te" in fields and b"trailers" in fields[b"te"].lower():
            own += b"Connection: TE", b"TE: trailers"
        first = b"%s %s HTTP/1.1\r\nHost: %s" % (request.method, request.target, host)
        return b"\r\n".join((first, *lines, *own, b"\r\n"))

    def _is_callers_turn(self, connection: InstanceConnection) -> bool:
        """Return True if the instance is waiting for more of the request."""
        request = self._request
        return not (request.is_complete or request.awaits_continue or connection.is_full)

    async def _limit(
        self, waiter: asyncio.Future[Response], connection: InstanceConnection
    ) -> None:
        """Wait for the response, within an attempt timeout that an upload does not use up."""
        while not waiter.done():
            now_s = monotonic()
            since_s = now_s if self._is_callers_turn(connection) else connection.sent_s
            if (left_s := min(since_s + self.limit_s, self.ends_s) - now_s) <= 0:
                connection.abort()
                raise _timeout(self.limit_s, "the service's attempt_timeout or deadline")
            await asyncio.wait([waiter], timeout=left_s)

    def has_open_body(self, response: Response) -> bool:
        return not response.is_complete or self._exchange.instance is not None

    def follow(self, response: Response, body: OpenBody) -> None:  # noqa: ARG002
        self.open_body = body

    async def discard(self, response: Response) -> None:  # noqa: ARG002
        if (connection := self._exchange.instance) is not None:
            connection.abort()


def _timeout(seconds: float, limit: str) -> ProxyError:
    return ProxyError(
        "http_response_timeout",
        f"The instance did not respond within {seconds:.3g} s. Check its load, or raise {limit}.",
    )
