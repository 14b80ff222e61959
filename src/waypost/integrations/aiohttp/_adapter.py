"""The client middleware for aiohttp, which balances the requests to services.

The middleware attaches an ``Attempt`` to the request, and the ``Connector`` then connects to that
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
from typing import Any, Final, NamedTuple

import aiohttp
from aiohttp import (
    ClientConnectionError,
    ClientHandlerType,
    ClientMiddlewareType,
    ClientRequest,
    ClientResponse,
    hdrs,
)

from waypost._base.protocol.calls.call_settings import IDEMPOTENT_METHODS
from waypost._base.protocol.calls.call_target import TARGET_HEADER
from waypost._base.protocol.calls.destinations import Destination
from waypost._base.protocol.schemes import TLS_SCHEMES
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.calls.call import AsyncCall
from waypost._client.calls.open_body import OpenBody, OpenWebSocket, SocketProxy, is_websocket
from waypost._client.calls.redirects import as_called, refusal_of_redirect, with_scheme
from waypost._client.calls.request import HeaderItems, bytes_of
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter
from waypost.integrations._chosen_proxy import is_chosen
from waypost.integrations.aiohttp._connections import Attempt, Connector
from waypost.integrations.aiohttp._internals import call_identity, total_timeout
from waypost.integrations.aiohttp._redirects import redirected_by, send_to_other_host

_UNSENT_ERRORS: Final = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.ServerFingerprintMismatch,
)
_WHOLE_BODIES: Final = (bytes, aiohttp.BytesPayload)


class Failure(NamedTuple):
    request: ClientRequest
    error: Exception


# The task's last request and its connection error, until the task's next request to a service.
last_failure: Final = ContextVar[Failure | None]("failed", default=None)


def _prevent_repeat(request: ClientRequest, error: Exception) -> None:
    """Remember a request's connection error, which the caller must then raise.

    After such an error, aiohttp repeats an idempotent request by running the middlewares again. A
    balanced call has already made its own retries, so that would exceed ``max_attempts``, or send a
    used-up generator as an empty body. The repetition is a new request object with the same
    ``call_identity``, for which ``_raise_if_repeat`` raises the error again.
    """
    if call_identity(request) is None:
        # A repetition could not be recognized. Prevent it by raising the base class of the
        # connection errors, after which aiohttp does not repeat a request.
        raise ClientConnectionError(str(error)) from error
    last_failure.set(Failure(request, error))


def _raise_if_repeat(request: ClientRequest, failure: Failure) -> None:
    """Forget the last failure, and raise its error if ``request`` is aiohttp's repetition."""
    last_failure.set(None)
    is_new_object = request is not failure.request
    if is_new_object and call_identity(request) is call_identity(failure.request):
        raise failure.error


def _end_body(content: aiohttp.StreamReader, body: OpenBody) -> None:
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
        with timeout:  # In aiohttp 3.14.5, wait_eof() ignores the session's total timeout.
            await body.wait_eof()
    except BaseException:
        response.close()
        raise


class _Transport(SocketProxy):
    def write(self, data: bytes) -> None:
        self._socket.note_sent(data)
        self._target.write(data)

    def close(self) -> None:
        self._socket.note_closed()
        self._target.close()

    def abort(self) -> None:
        self._socket.note_closed()
        self._target.abort()


class _Parser(SocketProxy):
    def feed_data(self, data: bytes) -> Any:
        self._socket.note_received(data)
        return self._target.feed_data(data)

    def feed_eof(self) -> None:
        self._socket.note_lost()
        self._target.feed_eof()


def _follow_websocket(connection: Any, body: OpenBody) -> None:
    """Follow a connection that ``ws_connect`` is about to turn into a WebSocket."""
    protocol = connection.protocol
    socket = OpenWebSocket(body)
    connection.add_callback(socket.note_closed)
    if protocol.transport is None:  # aiohttp fails the call.
        socket.note_lost()
        return

    def set_parser(parser: Any, *more: Any, **named: Any) -> None:
        del protocol.set_parser  # Remove this override, so that the next line calls the real one.
        protocol.set_parser(_Parser(parser, socket), *more, **named)

    protocol.set_parser = set_parser
    protocol.transport = _Transport(protocol.transport, socket)


def balanced(balancer: Balancer | None = None) -> ClientMiddlewareType:
    """Create a client middleware that sends requests to the instances of a service.

    Middlewares that come later in the list see each attempt. Requests raise
    ``aiohttp.ClientConnectorError`` if the service has no available instance. Requests to other
    hosts, and those for which the program has chosen a proxy, are passed through unchanged.

    Args:
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.

    Returns:
        A middleware for ``aiohttp.ClientSession(middlewares=...)``.
    """
    router = router_of(balancer)

    async def middleware(request: ClientRequest, handler: ClientHandlerType) -> ClientResponse:
        url = request.url
        proxy = request.proxy
        if proxy is not None and is_chosen(proxy, url.scheme, trusts_env=request.session.trust_env):
            return await send_to_other_host(handler, request)

        host = url.raw_host or ""
        port = url.explicit_port
        route = router.routes.get(host) if port is None else None  # This is the cached route.
        if route is None:
            route = await router.find_async(host, port, url.scheme)
            if route is None:  # The host is not a service.
                return await send_to_other_host(handler, request)
        elif route.service.freshness.must_catch_up():
            # The cached instances may be outdated, so wait for the registry. Leave half of the
            # session's timeout for the call. A middleware cannot see the request's own timeout.
            total_s = request.session.timeout.total
            with suppress(TimeoutError):
                async with asyncio.timeout(total_s / 2 if total_s else None):
                    await route.catch_up()

        if refusal := refusal_of_redirect(router, redirected_by(request), host):
            raise aiohttp.ClientConnectorError(request.connection_key, OSError(None, refusal))

        # aiohttp repeats a request after a connection error, but a call makes its own retries.
        # ``_prevent_repeat`` below remembers the error, so that the repetition fails here at once.
        failure = last_failure.get()
        if failure is not None:
            _raise_if_repeat(request, failure)

        call = _AiohttpCall(router, route, request, handler)
        try:
            return await call.run()
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            if request.method in IDEMPOTENT_METHODS and call.tried:
                _prevent_repeat(request, error)
            raise

    return middleware


class _AiohttpCall(AsyncCall[ClientResponse]):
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
            wrapper = Connector.install(connector)
        self._connection_groups = wrapper.groups

        if request.proxy is not None:  # It comes from the environment.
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
        request: Any = self._request
        url = self._url
        service = self.route.service
        group = self._connection_groups.of(
            service,
            endpoint,
            url.raw_host or "",
            url.explicit_port,
            self.needs_tls,
            self.settings.server_name,
        )
        destination = group.destination

        # A retry needs a copy of the request, because an earlier attempt may still be closing. So
        # does an instance that expects another ``Host`` (it is "renamed"), because a middleware
        # may send the original request again.
        if len(self.tried) > 1 or destination.is_renamed:
            request = self._copy_request(destination)
        request.headers[TARGET_HEADER] = group.target

        # ``Connector.connect`` finds the attempt on the request, and sets its ``connection_state``.
        attempt = Attempt(self, endpoint, url, group)
        request.waypost_attempt = attempt
        try:
            sending = self._handler(request)
            if self.limit_s != inf:
                sending = self._await_within_limit(sending, attempt)
            response = await sending
        except aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, ConnectionError:
            _note_lost_connection(attempt)
            raise
        finally:
            request.waypost_attempt = None

        # Record the facts that decide whether the next request may reuse this connection.
        headers = response.headers
        state = attempt.connection_state
        if state is not None:
            state.responded_s = monotonic()
            state.was_chunked = hdrs.TRANSFER_ENCODING in headers
            if state.was_chunked:
                state.chunked_content_type = headers.get(hdrs.CONTENT_TYPE, "")

        location = headers.get(hdrs.LOCATION)
        if location:
            self._restore_location(response, location, destination)

        if self.is_idempotent and not response.content.is_eof():
            await _read_ahead(response)
        return response

    def _copy_request(self, destination: Destination) -> ClientRequest:
        """Return a copy of the caller's request, with the ``Host`` that the instance expects."""
        request = copy.copy(self._request)
        request.url = self._url
        request.server_hostname = self._tls_name
        request.headers = request.headers.copy()

        # Replace only a ``Host`` that aiohttp has derived from the URL, not the caller's own.
        url = self._url
        if destination.is_renamed and request.headers.get("Host") == url.host_port_subcomponent:
            request.headers["Host"] = destination.authority
        return request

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
        timer therefore starts with the call's deadline. Once there is a connection, the connector
        calls ``Attempt.restart_timer``, which sets it to the attempt's limit.
        """
        left_s = None if self.ends_s == inf else self.ends_s - monotonic()
        limit = asyncio.timeout(left_s)
        attempt.timer = limit
        try:
            async with limit:
                return await sending
        except TimeoutError:
            if not limit.expired():
                raise
            # A request is certainly unsent while it is queued or connecting. If it has not asked
            # for a connection to the instance, a later middleware may have sent it elsewhere.
            is_unsent = attempt.has_requested_connection and attempt.connection_state is None
            kind = aiohttp.ConnectionTimeoutError if is_unsent else aiohttp.SocketTimeoutError
            raise kind(f"The instance did not respond within {self.limit_s:.3g} s.") from None

    async def discard(self, response: ClientResponse) -> None:
        response.close()

    def classify(self, error: Exception) -> Outcome:
        """Return a failed attempt's outcome, and end the call if its total timeout has expired."""
        if isinstance(error, _UNSENT_ERRORS):
            return "failed_before_sending"
        if isinstance(error, TimeoutError) and not isinstance(error, aiohttp.ServerTimeoutError):
            # A plain ``TimeoutError`` is aiohttp's total timeout, which leaves no time for a retry.
            self.ends_s = 0
        is_failure = isinstance(error, aiohttp.ClientError | OSError)
        return "failed_after_sending" if is_failure else "client_error"

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, TimeoutError)

    def has_open_body(self, response: ClientResponse) -> bool:
        return response.connection is not None

    def follow(self, response: ClientResponse, body: OpenBody) -> None:
        assert response.connection is not None
        if is_websocket(response.status, response.headers):
            _follow_websocket(response.connection, body)
            return
        # After status 101, the connection carries another protocol, whose lifetime is no latency.
        if response.status == 101:
            response.connection.add_callback(body.close)
        else:
            response.connection.add_callback(partial(_end_body, response.content, body))

    def no_instance(self, why: str) -> Exception:
        return aiohttp.ClientConnectorError(self._request.connection_key, OSError(None, why))


def _note_lost_connection(attempt: Attempt) -> None:
    """Remember a server that seems to close its connections after chunked responses."""
    # This attempt has had no response, so the state describes the connection's previous one.
    state = attempt.connection_state
    if state is not None and state.was_chunked:
        attempt.group.reuse.note_closed()
