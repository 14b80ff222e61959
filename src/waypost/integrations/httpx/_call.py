"""One httpx or httpx2 request to a service: how to send an attempt, and what its errors mean.

Small responses to idempotent requests are read eagerly, so that a truncated body can be retried.
"""

from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Any, Final, cast

import msgspec

from waypost._base.protocol.calls.call_settings import SAFE_METHODS
from waypost._base.protocol.calls.call_target import TARGET_HEADER
from waypost._base.protocol.schemes import TLS_SCHEMES
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.calls.call import AsyncCall, BalancedCall, SyncCall, shorter, timeout_of_call
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.open_body import OpenBody, OpenWebSocket, is_websocket
from waypost._client.calls.redirects import as_called
from waypost._client.calls.request import HeaderItems
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter
from waypost.integrations.httpx._connections import InstanceTransport, lookup_limit_s
from waypost.integrations.httpx._library import AsyncNetworkStream, HttpxLibrary, SyncNetworkStream

# The maximum size of a response body that is read eagerly. Larger bodies are streamed to limit
# memory use.
READ_AHEAD_BYTES: Final = 1 << 20

_TIMEOUT_PHASES: Final = ("connect", "read", "write", "pool")


class TransportState(msgspec.Struct, frozen=True):
    """The state that the client's transport shares with the calls that it makes."""

    library: HttpxLibrary
    router: CallRouter
    pools: InstancePools[Any]  # An `InstanceTransport` for each instance, with its connections.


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

    def __init__(self, shared: TransportState, route: Route, request: Any) -> None:
        self.shared = shared
        self.request = request

        # The library that has made the request, httpx or httpx2.
        self.module = shared.library.module

        self.needs_tls = request.url.scheme in TLS_SCHEMES
        # The caller's own timeouts, by phase.
        self.timeouts: dict[str, float | None] = request.extensions.get("timeout") or {}
        self.read_timeout_s = self.timeouts.get("read")
        timeout_s = timeout_of_call(self.timeouts.get("connect"), self.read_timeout_s)
        can_resend = isinstance(request.stream, self.module.ByteStream)
        super().__init__(shared.router, route, request.method, can_resend, timeout_s)

    def headers(self) -> HeaderItems:
        return cast("HeaderItems", self.request.headers.raw)

    def target(self) -> str:
        return str(self.request.url.raw_path, "ascii")

    def body(self) -> bytes | None:
        return b"".join(self.request.stream) if self.can_resend else None

    def is_pool_full(self, error: Exception) -> bool:
        return isinstance(error, self.module.PoolTimeout)

    def classify(self, error: Exception) -> Outcome:
        with suppress(AttributeError, RuntimeError):  # A transport's own errors have no request.
            # The body may be a generator that makes a request of its own. An error of that other
            # request is not the fault of this call's instance.
            if cast("Any", error).request is not self.request:
                return "client_error"
        return classify_httpx_error(self.module, error)

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(error, self.module.TimeoutException)

    def has_open_body(self, response: Any) -> bool:
        return type(response.stream) is not self.module.ByteStream

    def follow(self, response: Any, body: OpenBody) -> None:
        """Make a streamed response or a WebSocket report its reads and its end to ``body``."""
        response.stream = self.shared.library.body_class(response.stream, body)
        extensions = response.extensions
        if is_websocket(response.status_code, response.headers) and "network_stream" in extensions:
            stream_class = AsyncNetworkStream if isinstance(self, AsyncCall) else SyncNetworkStream
            extensions["network_stream"] = stream_class(
                extensions["network_stream"], OpenWebSocket(body)
            )

    def no_instance(self, why: str) -> Exception:
        error: Exception = self.module.ConnectError(why, request=self.request)
        return error

    def prepare_attempt(self, endpoint: TrackedEndpoint) -> tuple[InstanceTransport, Any]:
        """Return the instance's transport, and a copy of the request to send through it."""
        request = self.request
        service = self.route.service
        url = request.url
        transport = self.shared.pools.of(
            service, endpoint, url.host, url.port, self.needs_tls, self.settings.server_name
        )
        destination = transport.destination
        timeout = timeouts_of_attempt(self.timeouts, self)

        # Make a shallow copy. The constructor would parse the URL and the headers again.
        outgoing: Any = object.__new__(self.module.Request)
        outgoing.__dict__.update(request.__dict__)

        # The URL normally keeps the service name, because the transport knows where to connect.
        if destination.uses_tls != self.needs_tls or transport.needs_address_in_url:
            outgoing.url = self._url_for(transport)

        # Replace an empty body, as of a GET, with a stream that is faster to send.
        if self.method in SAFE_METHODS and self.can_resend and not any(request.stream):
            outgoing.stream = self.shared.library.no_body

        # Tell the server which instance is meant. A "renamed" instance also expects another name in
        # ``Host``. That header is replaced only if the library has derived it from the URL.
        headers = self.module.Headers(request.headers)
        headers[TARGET_HEADER] = transport.target
        if destination.is_renamed and headers.get("host") == url.netloc.decode():
            headers["host"] = destination.authority
        outgoing.headers = headers

        outgoing.extensions = {
            "sni_hostname": destination.name,
            **request.extensions,
            "timeout": timeout,
        }
        return transport, outgoing

    def _url_for(self, transport: InstanceTransport) -> Any:
        """Return a copy of the request's URL with the scheme and address that a transport needs."""
        url = self.request.url
        destination = transport.destination
        # Parsing a new URL would be slow. Copy it into a subclass whose parts can be assigned.
        copied = object.__new__(self.shared.library.url_class)
        copied.__dict__.update(url.__dict__)

        copied.raw_scheme = b"https" if destination.uses_tls else url.raw_scheme
        if transport.needs_address_in_url:
            copied.raw_host = destination.host.encode()
            copied.port = destination.port
        else:
            copied.raw_host = url.raw_host
            copied.port = url.port
        return copied

    def restore_name_in_location(self, transport: InstanceTransport, response: Any) -> None:
        """Replace the instance's name in a ``Location`` header with the name that was called."""
        if location := response.headers.get("location"):
            url = str(self.request.url)
            response.headers["location"] = as_called(location, transport.destination, url)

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
        transport, outgoing = self.prepare_attempt(endpoint)
        endpoint_for_age_check = endpoint if self.checks_age else None
        response = transport.handle_request(outgoing, endpoint_for_age_check)

        # The attempt's limit ends with the headers. The library reads this dictionary again when it
        # starts on the body, so put the caller's own read timeout back.
        outgoing.extensions["timeout"]["read"] = self.read_timeout_s

        if transport.destination.is_renamed:
            self.restore_name_in_location(transport, response)

        if not self.should_read_ahead(response):
            # After a chunked body, see if the connection is reusable.
            transport.chunked_responses.watch(response)
            return response

        stream = response.stream
        try:
            response.stream = self.module.ByteStream(b"".join(stream))
        finally:
            stream.close()
        return response

    def discard(self, response: Any) -> None:
        response.close()


class AsyncHttpxCall(_HttpxCall, AsyncCall[Any]):
    async def send(self, endpoint: TrackedEndpoint) -> Any:
        transport, outgoing = self.prepare_attempt(endpoint)
        if transport.needs_lookup:
            # The transport resolves the instance's DNS name itself, within this time limit.
            lookup_limit_s.set(shorter(self.timeouts.get("connect"), self.limit_s))
        endpoint_for_age_check = endpoint if self.checks_age else None
        response = await transport.handle_async_request(outgoing, endpoint_for_age_check)

        # The attempt's limit ends with the headers. The library reads this dictionary again when it
        # starts on the body, so put the caller's own read timeout back.
        outgoing.extensions["timeout"]["read"] = self.read_timeout_s

        if transport.destination.is_renamed:
            self.restore_name_in_location(transport, response)

        if not self.should_read_ahead(response):
            # After a chunked body, see if the connection is reusable.
            transport.chunked_responses.watch(response)
            return response

        stream = response.stream
        try:
            response.stream = self.module.ByteStream(b"".join([chunk async for chunk in stream]))
        finally:
            await stream.aclose()
        return response

    async def discard(self, response: Any) -> None:
        await response.aclose()
