"""The client middleware for aiohttp, which balances the requests to services.

A request to a service is a *call*. It makes one or more *attempts*, each at one instance. The
middleware attaches an ``Attempt`` to the request, and the ``Connector`` then connects to that
attempt's instance instead of the host in the URL.
"""

import asyncio
import copy
import sys
from collections.abc import Awaitable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from math import inf
from time import monotonic
from typing import Any, Final

import aiohttp
from aiohttp import ClientHandlerType, ClientMiddlewareType, ClientRequest, ClientResponse, hdrs

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._calls.balancer import (
    Balancer,
    CallRouter,
    router_of,
)
from waypost._calls.call import shorter
from waypost._calls.loops import AsyncCall
from waypost._calls.open_body import OpenBody
from waypost._calls.open_websocket import is_websocket
from waypost._calls.request import HeaderItems, bytes_of
from waypost._calls.route import Route
from waypost._calls.tls import as_called, with_scheme
from waypost._protocol.calls.call_target import TARGET_HEADER
from waypost._protocol.calls.destinations import Destination
from waypost._protocol.calls.http_methods import IDEMPOTENT_METHODS
from waypost._protocol.schemes import TLS_SCHEMES
from waypost.integrations.aiohttp._connections import Attempt, Connector
from waypost.integrations.aiohttp._internals import call_identity, total_timeout
from waypost.integrations.aiohttp._websockets import follow_websocket

_UNSENT_ERRORS: Final = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.ServerFingerprintMismatch,
)
_WHOLE_BODIES: Final = (bytes, aiohttp.BytesPayload)
_failed: Final[ContextVar[tuple[ClientRequest, Exception] | None]] = ContextVar(
    "failed", default=None
)
"""The task's last request and its connection error, if aiohttp must not repeat the request.

aiohttp repeats an idempotent request after such an error. That would exceed ``max_attempts``, or
send a used-up generator as an empty body, so the middleware raises the error again instead.
"""


def balanced(balancer: Balancer | None = None) -> ClientMiddlewareType:
    """Create a client middleware that sends requests to the instances of a service.

    Middlewares that come later in the list see each attempt. Requests raise
    ``aiohttp.ClientConnectorError`` if the service has no available instance. Requests to other
    hosts are passed through unchanged.

    Args:
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.

    Returns:
        A middleware for ``aiohttp.ClientSession(middlewares=...)``.
    """
    router = router_of(balancer)

    async def middleware(request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
        url = request.url
        host = url.raw_host or ""
        port = url.explicit_port
        route = router.routes.get(host) if port is None else None  # This is the cached route.
        if route is None:
            route = await router.find_async(host, port, url.scheme)
            if route is None:  # The host is not a service.
                return await handler(request)
        elif route.service.freshness.must_catch_up():
            # The cached instances may be outdated, so wait for the registry. Leave half of the
            # session's timeout for the call. A middleware cannot see the request's own timeout.
            total_s = request.session.timeout.total
            with suppress(TimeoutError):
                async with asyncio.timeout(total_s / 2 if total_s else None):
                    await route.catch_up()

        failed = _failed.get()
        if failed is not None:
            _failed.set(None)
            earlier, earlier_error = failed
            # A new request object for the same call is aiohttp's repetition. See ``_failed``.
            if request is not earlier and call_identity(request) is call_identity(earlier):
                raise earlier_error

        call = _AiohttpCall(router, route, request, handler)
        try:
            return await call.run()
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            if request.method in IDEMPOTENT_METHODS and call.tried:
                if call_identity(request) is None:
                    # A repetition could not be recognized. Prevent it by raising the base class of
                    # these errors, after which aiohttp does not repeat a request.
                    raise aiohttp.ClientConnectionError(str(error)) from error
                _failed.set((request, error))
            raise

    return middleware


class _AiohttpCall(AsyncCall[ClientResponse]):
    """One call to a service. The base class picks the instances, and retries failed attempts."""

    status_field = "status"

    def __init__(
        self, router: CallRouter, route: Route, request: ClientRequest, handler: ClientHandlerType
    ) -> None:
        url = request.url
        self._request = request
        self._handler = handler
        self._url = url

        connector: Any = request.session.connector
        # Wrap the session's connector once. After that, its ``connect`` is a method of the wrapper.
        wrapper = getattr(connector.connect, "__self__", None) if connector else None
        if type(wrapper) is not Connector:
            wrapper = Connector(connector)
        self._pools = wrapper.pools

        if request.proxy is not None:
            request.update_proxy(None, None, None)
        self._tls_name = request.server_hostname
        self.needs_tls = url.scheme in TLS_SCHEMES
        can_resend = isinstance(request.body, _WHOLE_BODIES)
        # The timeout is infinite for now, because only ``Connector.connect`` sees the caller's.
        super().__init__(router, route, request.method, can_resend, inf)

    def headers(self) -> HeaderItems:
        return self._request.headers.items()

    def target(self) -> str:
        return self._url.raw_path_qs

    def body(self) -> bytes | None:
        body: object = self._request.body
        if isinstance(body, aiohttp.BytesPayload):  # Its ``as_bytes`` is a coroutine.
            body = body.decode("latin-1").encode("latin-1")
        return bytes_of(body)

    async def send(self, endpoint: TrackedEndpoint) -> ClientResponse:
        """Make one attempt at an instance, and return its response."""
        request: Any = self._request
        url = self._url
        service = self.route.service
        pool = self._pools.of(
            service,
            endpoint,
            url.raw_host or "",
            url.explicit_port,
            self.needs_tls,
            self.settings.server_name,
        )
        destination = pool.destination

        # A retry needs a copy of the request, because an earlier attempt may still be closing. So
        # does an instance that expects another ``Host`` (it is "renamed"), because a middleware
        # may send the original request again.
        if len(self.tried) > 1 or destination.is_renamed:
            request = copy.copy(request)
            request.url = url
            request.server_hostname = self._tls_name
            request.headers = request.headers.copy()
            if destination.is_renamed and request.headers.get("Host") == url.host_port_subcomponent:
                request.headers["Host"] = destination.authority
        request.headers[TARGET_HEADER] = pool.target

        attempt = Attempt(self, endpoint, url, pool)
        request.waypost_attempt = attempt
        try:
            sending = self._handler(request)
            if self.limit_s != inf:
                sending = self._await_within_limit(sending, attempt)
            response = await sending
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, ConnectionError):
            # Remember a server that closes its connections after chunked responses.
            if attempt.use is not None and attempt.use.chunked_type is not None:
                pool.reuse.note_closed()
            raise
        finally:
            request.waypost_attempt = None

        # Record the facts that decide whether the next request may reuse this connection.
        headers = response.headers
        use = attempt.use
        if use is not None:
            use.responded_s = monotonic()
            is_chunked = hdrs.TRANSFER_ENCODING in headers
            use.chunked_type = headers.get(hdrs.CONTENT_TYPE, "") if is_chunked else None

        location = headers.get(hdrs.LOCATION)
        if location:
            self._restore_location(response, location, destination)

        if self.is_idempotent and not response.content.is_eof():
            await _read_ahead(response)
        return response

    def _restore_location(
        self, response: ClientResponse, location: str, destination: Destination
    ) -> None:
        """Make a ``Location`` header use the name and the scheme that the caller has used."""
        if destination.is_renamed:
            location = as_called(location, destination, str(self._url))
        if self.needs_tls and 300 <= response.status < 400:  # Prevent a downgrade.
            location = with_scheme(location, self._url.raw_host or "", "https")
        if location != response.headers[hdrs.LOCATION]:
            _set_location(response, location)

    async def _await_within_limit(
        self, sending: Awaitable[ClientResponse], attempt: Attempt
    ) -> ClientResponse:
        """Await a response within the attempt's time limit.

        A request may wait in the connector's queue, which must not count as a slow instance. The
        timer therefore starts with the call's deadline, and ``Connector.connect`` sets it to the
        attempt's limit once there is a connection.
        """
        limit = asyncio.timeout(shorter(None, self.ends_s - monotonic()))
        attempt.timer = limit
        try:
            async with limit:
                return await sending
        except TimeoutError:
            if not limit.expired():
                raise
            is_unsent = attempt.has_dialed and attempt.use is None
            kind = aiohttp.ConnectionTimeoutError if is_unsent else aiohttp.SocketTimeoutError
            raise kind(f"The instance did not respond within {self.limit_s:.3g} s.") from None

    async def discard(self, response: ClientResponse) -> None:
        response.close()

    def classify(self, error: Exception) -> Outcome:
        if isinstance(error, _UNSENT_ERRORS):
            return "failed_before_sending"
        if isinstance(error, TimeoutError) and not isinstance(error, aiohttp.ServerTimeoutError):
            self.ends_s = 0  # The session's total timeout has expired, so don't retry.
        is_failure = isinstance(error, aiohttp.ClientError | OSError)
        return "failed_after_sending" if is_failure else "client_error"

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, TimeoutError)

    def has_open_body(self, response: ClientResponse) -> bool:
        return response.connection is not None

    def follow(self, response: ClientResponse, body: OpenBody) -> None:
        """Tell ``body`` when the response's body ends, which also ends the attempt."""
        assert response.connection is not None
        if is_websocket(response.status, response.headers):
            follow_websocket(response.connection, body)
            return
        # After status 101, the connection carries another protocol, whose lifetime is no latency.
        if response.status == 101:
            response.connection.add_callback(body.close)
        else:
            response.connection.add_callback(partial(_end_attempt, response.content, body))

    def no_instance(self, why: str) -> Exception:
        return aiohttp.ClientConnectorError(self._request.connection_key, OSError(None, why))


def _end_attempt(content: aiohttp.StreamReader, body: OpenBody) -> None:
    """End an attempt whose response has released its connection."""
    error = content.exception()
    if content.is_eof():
        body.complete()  # The whole duration counts as the response time.
        return

    # aiohttp sets a plain ClientConnectionError when the caller closes the response. Any other
    # error means that the body broke.
    if error is not None and type(error) is not aiohttp.ClientConnectionError:
        body.fail(error)
        return

    # The caller has closed the response early. The exception that it is handling tells why.
    cause = sys.exception()
    if not isinstance(cause, asyncio.CancelledError | TimeoutError):
        body.close()  # It needs no more of the body.
    elif isinstance(cause, TimeoutError) or not content.total_bytes:
        body.fail(asyncio.CancelledError())  # It has given up waiting.
    else:
        body.complete()  # It may merely have stopped a stream that was still flowing.


def _set_location(response: Any, location: str) -> None:
    """Replace the ``Location`` header, although aiohttp makes a response's headers read-only."""
    read_only = response.headers.__class__
    headers = response.headers.copy()
    headers["Location"] = location
    response.__class__ = _with_writable_headers(response.__class__)
    response.headers = read_only(headers)


@cache
def _with_writable_headers(kind: type) -> type:
    """Return a subclass of a response class in which ``headers`` is an ordinary attribute."""
    return type(kind.__name__, (kind,), {"headers": None})


async def _read_ahead(response: ClientResponse) -> None:
    """Wait for the complete response body, if the body fits in the read buffer.

    This detects a truncated response while the request can still be retried.
    """
    body = response.content
    length = response.content_length
    buffer_bytes, _ = body.get_read_buffer_limits()
    if length is None or length > buffer_bytes or "Content-Encoding" in response.headers:
        return
    timeout = total_timeout(response)
    if timeout is None:
        return

    try:
        error = body.exception()
        if error is not None:
            raise error
        with timeout:  # Unlike read(), wait_eof() ignores the session's total timeout.
            await body.wait_eof()
    except BaseException:
        response.close()
        raise
