"""One httpx or httpx2 request to a service, with its attempts on one or more instances.

The base classes ``SyncCall`` and ``AsyncCall`` run the retry loop. The classes here send a single
attempt, and describe the library's requests, responses and errors to that loop.

Small responses to idempotent requests are read eagerly, so that a truncated body can be retried.
"""

from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Any, Final, cast

import msgspec

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._calls.balancer import CallRouter
from waypost._calls.call import BalancedCall, shorter, timeout_of_call
from waypost._calls.instance_pools import InstancePools
from waypost._calls.loops import AsyncCall, SyncCall
from waypost._calls.open_body import OpenBody
from waypost._calls.open_websocket import OpenWebSocket, is_websocket
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._calls.tls import as_called
from waypost._protocol.calls.call_target import TARGET_HEADER
from waypost._protocol.calls.http_methods import SAFE_METHODS
from waypost._protocol.schemes import TLS_SCHEMES
from waypost.integrations.httpx._connections import InstanceTransport, lookup_limit_s
from waypost.integrations.httpx._library import HttpxLibrary
from waypost.integrations.httpx._websockets import AsyncNetworkStream, SyncNetworkStream

READ_AHEAD_BYTES: Final = 1 << 20
"""The maximum size of a response body that is read eagerly.

Larger bodies are streamed to limit memory use.
"""
_TIMEOUT_PHASES: Final = ("connect", "read", "write", "pool")


class TransportState(msgspec.Struct, frozen=True):
    """The state that a transport shares with the calls that it makes."""

    library: HttpxLibrary
    router: CallRouter
    pools: InstancePools[Any]


def classify_httpx_error(library: Any, error: Exception) -> Outcome:
    """Classify an exception that was raised by ``library``, which is httpx or httpx2."""
    if isinstance(error, library.ConnectError | library.ConnectTimeout | library.PoolTimeout):
        return "failed_before_sending"
    failures = library.NetworkError, library.RemoteProtocolError, library.TimeoutException
    return "failed_after_sending" if isinstance(error, failures) else "client_error"


def timeouts_of_attempt(
    own: Mapping[str, float | None], call: BalancedCall[Any]
) -> dict[str, float | None]:
    """Shorten the caller's own timeouts for the current attempt of a call."""
    timeouts = dict(own)
    if call.limit_s < inf:
        timeouts = {phase: shorter(own.get(phase), call.limit_s) for phase in _TIMEOUT_PHASES}
    timeouts["connect"] = shorter(timeouts.get("connect"), call.connect_s)
    return timeouts


class _HttpxCall(BalancedCall[Any]):
    """The part of a call that is the same for blocking and async clients."""

    status_field = "status_code"

    def __init__(self, transport: TransportState, route: Route, request: Any) -> None:
        self.transport = transport
        self.request = request
        self.library = transport.library.module

        self.needs_tls = request.url.scheme in TLS_SCHEMES
        self.timeouts: dict[str, float | None] = request.extensions.get("timeout") or {}
        self.read_timeout_s = self.timeouts.get("read")
        timeout_s = timeout_of_call(self.timeouts.get("connect"), self.read_timeout_s)
        can_resend = isinstance(request.stream, self.library.ByteStream)
        super().__init__(transport.router, route, request.method, can_resend, timeout_s)

    def headers(self) -> HeaderItems:
        return cast("HeaderItems", self.request.headers.raw)

    def target(self) -> str:
        return str(self.request.url.raw_path, "ascii")

    def body(self) -> bytes | None:
        return b"".join(self.request.stream) if self.can_resend else None

    def is_pool_full(self, error: Exception) -> bool:
        return isinstance(error, self.library.PoolTimeout)

    def classify(self, error: Exception) -> Outcome:
        with suppress(AttributeError, RuntimeError):  # A transport's own errors have no request.
            # An error for another request comes from a call that this request's body has made.
            if cast("Any", error).request is not self.request:
                return "client_error"
        return classify_httpx_error(self.library, error)

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, self.library.TimeoutException)

    def has_open_body(self, response: Any) -> bool:
        return type(response.stream) is not self.library.ByteStream

    def follow(self, response: Any, body: OpenBody) -> None:
        """Make a streamed response or a WebSocket report its reads and its end to ``body``."""
        response.stream = self.transport.library.body_class(response.stream, body)
        extensions = response.extensions
        if is_websocket(response.status_code, response.headers) and "network_stream" in extensions:
            stream_class = AsyncNetworkStream if isinstance(self, AsyncCall) else SyncNetworkStream
            extensions["network_stream"] = stream_class(
                extensions["network_stream"], OpenWebSocket(body)
            )

    def no_instance(self, why: str) -> Exception:
        error: Exception = self.library.ConnectError(why, request=self.request)
        return error

    def prepare_attempt(self, endpoint: TrackedEndpoint) -> tuple[Any, Any]:
        """Return the instance's transport (its pool) and a copy of the request to send there."""
        request = self.request
        service = self.route.service
        url = self.request.url
        pool = self.transport.pools.of(
            service, endpoint, url.host, url.port, self.needs_tls, self.settings.server_name
        )

        timeout = timeouts_of_attempt(self.timeouts, self)
        # Copy the attributes, because the constructors would parse the URL and the headers again.
        outgoing: Any = object.__new__(self.library.Request)
        outgoing.__dict__.update(request.__dict__)

        # The URL changes only if the instance needs another scheme, or if the pool cannot redirect
        # the connection and needs the instance's address in the URL.
        destination = pool.destination
        if destination.uses_tls != self.needs_tls or pool.url_parts:
            scheme = b"https" if destination.uses_tls else url.raw_scheme
            parts = {"raw_scheme": scheme, "raw_host": url.raw_host, "port": url.port}
            outgoing.url = object.__new__(self.transport.library.url_class)
            outgoing.url.__dict__ = url.__dict__ | parts | pool.url_parts

        # Replace an empty body, as of a GET, with a stream that is faster to send.
        if self.method in SAFE_METHODS and self.can_resend and not any(request.stream):
            outgoing.stream = self.transport.library.no_body

        headers = self.library.Headers(request.headers)
        outgoing.headers = headers
        headers[TARGET_HEADER] = pool.target
        # If the instance must be addressed by another name, replace the ``Host`` that the library
        # has derived from the URL. A ``Host`` that the caller has chosen stays.
        if destination.is_renamed and headers.get("host") == url.netloc.decode():
            headers["host"] = destination.authority

        outgoing.extensions = {
            "sni_hostname": destination.name,
            **request.extensions,
            "timeout": timeout,
        }
        return pool, outgoing

    def restore_name_in_location(self, pool: InstanceTransport, response: Any) -> None:
        """Replace the instance's name in a ``Location`` header with the name that was called."""
        if location := response.headers.get("location"):
            url = str(self.request.url)
            response.headers["location"] = as_called(location, pool.destination, url)

    def should_read_ahead(self, response: Any) -> bool:
        """Return True if the body must be read now, so that a truncated one can be retried."""
        if not self.is_idempotent:
            return False
        for name, value in response.headers.raw:
            if name.lower() == b"content-length":
                return bool(value.isdigit()) and int(value) <= READ_AHEAD_BYTES
        return False


class SyncHttpxCall(_HttpxCall, SyncCall[Any]):
    def send(self, endpoint: TrackedEndpoint) -> Any:
        pool, outgoing = self.prepare_attempt(endpoint)
        response = pool.handle_request(outgoing, endpoint if self.checks_age else None)
        # The attempt's limit ends with the headers. The body has the caller's own read timeout.
        outgoing.extensions["timeout"]["read"] = self.read_timeout_s

        if pool.destination.is_renamed:
            self.restore_name_in_location(pool, response)

        if not self.should_read_ahead(response):
            pool.watch(response)
            return response

        stream = response.stream
        try:
            response.stream = self.library.ByteStream(b"".join(stream))
        finally:
            stream.close()
        return response

    def discard(self, response: Any) -> None:
        response.close()


class AsyncHttpxCall(_HttpxCall, AsyncCall[Any]):
    async def send(self, endpoint: TrackedEndpoint) -> Any:
        pool, outgoing = self.prepare_attempt(endpoint)
        if pool.needs_lookup:
            lookup_limit_s.set(shorter(self.timeouts.get("connect"), self.limit_s))
        response = await pool.handle_async_request(outgoing, endpoint if self.checks_age else None)
        # The attempt's limit ends with the headers. The body has the caller's own read timeout.
        outgoing.extensions["timeout"]["read"] = self.read_timeout_s

        if pool.destination.is_renamed:
            self.restore_name_in_location(pool, response)

        if not self.should_read_ahead(response):
            pool.watch(response)
            return response

        stream = response.stream
        try:
            response.stream = self.library.ByteStream(b"".join([chunk async for chunk in stream]))
        finally:
            await stream.aclose()
        return response

    async def discard(self, response: Any) -> None:
        await response.aclose()
