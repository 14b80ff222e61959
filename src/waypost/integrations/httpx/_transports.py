"""Transports for httpx and httpx2, which have the same interface but unrelated classes.

The client only sees the URL with the service name, so cookies, redirects and the ``Host`` header
use that name. Small responses to idempotent requests are read eagerly, so that a truncated body can
be retried.

A transport has the library's own transport for each instance, which is called the instance's
*pool*. A *twin* is a second transport with the same settings. It handles the requests of a client
from the other library, or of an async client if the transport is blocking, and vice versa.
"""

import ssl
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, cached_property, partial
from math import inf
from typing import Any, ClassVar, Final, Self, TypedDict, Unpack, cast

import msgspec

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._calls.balancer import (
    Balancer,
    CallRouter,
    router_of,
)
from waypost._calls.call import BalancedCall, shorter, timeout_of_call
from waypost._calls.instance_pools import InstancePools
from waypost._calls.loops import AsyncCall, SyncCall
from waypost._calls.open_body import OpenBody
from waypost._calls.open_websocket import OpenWebSocket, is_websocket
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._calls.tls import as_called, with_scheme
from waypost._protocol.calls.call_target import TARGET_HEADER
from waypost._protocol.calls.destinations import Destination
from waypost._protocol.calls.http_methods import SAFE_METHODS
from waypost._protocol.schemes import TLS_SCHEMES
from waypost.integrations.httpx._connections import (
    InstanceTransport,
    as_stream_of,
    lookup_limit_s,
)
from waypost.integrations.httpx._deferred_context import DeferredContext
from waypost.integrations.httpx._internals import proxy_transport
from waypost.integrations.httpx._websockets import AsyncNetworkStream, SyncNetworkStream
from waypost.model import Instance

READ_AHEAD_BYTES: Final = 1 << 20
"""The maximum size of a response body that is read eagerly.

Larger bodies are streamed to limit memory use.
"""
_TIMEOUT_PHASES: Final = ("connect", "read", "write", "pool")
_TLS_OPTIONS: Final = ("verify", "cert", "trust_env")
_CLIENT_OPTIONS: Final = ("verify", "trust_env", "http1", "http2", "limits", "proxy")


class TransportOptions(TypedDict, total=False):
    """The keyword arguments of ``HTTPTransport`` in httpx and httpx2.

    ``limits`` and ``proxy`` take classes of either library, so they are typed as ``Any``.

    Attributes:
        verify: An SSL context, the path of a CA bundle, or False to skip certificate verification.
            A certificate must be for the host in the URL, or for the setting ``server_name``.
        cert: The client certificate, optionally with its key file and password.
        trust_env: Whether to use environment variables, such as those for proxies.
        http1: Whether to allow HTTP/1.1.
        http2: Whether to allow HTTP/2.
        limits: The connection pool limits, which apply to each instance separately.
        proxy: The proxy for hosts that are not services. Instances are always called directly,
            regardless of this option and the environment.
        uds: The path of a Unix socket to connect to instead of the host.
        local_address: The local IP address to connect from.
        retries: How often the library retries a failed connection to the same address.
        socket_options: Options to set on each new socket.
    """

    verify: ssl.SSLContext | str | bool
    cert: str | tuple[str, str] | tuple[str, str, str] | None
    trust_env: bool
    http1: bool
    http2: bool
    limits: Any
    proxy: Any
    uds: str | None
    local_address: str | None
    retries: int
    socket_options: Iterable[tuple[Any, ...]] | None


class _InstanceUrl:
    """A mixin for the library's ``URL`` that turns three read-only properties into attributes.

    A copy of a URL can then be given another host, port or scheme. Parsing a new URL instead would
    make each call about 20% slower.
    """

    raw_host = b""
    port = 0
    raw_scheme = b""


class _FollowedStream:
    """A response stream that reports its reads and its end to an ``OpenBody``."""

    def __init__(self, stream: Any, body: OpenBody) -> None:
        self._stream = stream
        self._body = body

    def __iter__(self) -> Iterator[bytes]:
        return self._body.chunks(iter(self._stream))

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._body.async_chunks(aiter(self._stream))

    def close(self) -> None:
        self._body.close()
        self._stream.close()

    async def aclose(self) -> None:
        self._body.close()
        await self._stream.aclose()


class _NoBody:
    """The stream of a request without a body.

    httpx's own stream has one empty chunk, whose encoding takes about 1% of a call's CPU time.
    """

    def __iter__(self) -> Iterator[bytes]:
        return iter(())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        raise StopAsyncIteration


class HttpxLibrary:
    """The ``httpx`` or ``httpx2`` module, together with subclasses of its URL and stream types."""

    def __init__(self, module: Any) -> None:
        self.module = module
        self.url_class: Any = type("URL", (_InstanceUrl, module.URL), {})
        self.body_class: Any = as_stream_of(module, _FollowedStream)
        self.no_body: Any = as_stream_of(module, _NoBody)()


class _TransportState(msgspec.Struct, frozen=True):
    """The state that a transport shares with the calls that it makes."""

    library: HttpxLibrary
    router: CallRouter
    pools: InstancePools[Any]


class _AnyTransport:
    """The part that the blocking and the async transport share.

    Attributes:
        _options: The options for the library's transports, with one shared SSL context.
        _direct: The transport for hosts that are not services and need no proxy.
        _twins: The twins that requests have needed so far, by class.
    """

    _library: ClassVar[HttpxLibrary]
    _prefix: ClassVar[str]
    """The prefix of the library's class names, either "" or "Async"."""
    _make: Callable[..., Any] | None = None
    """A replacement for the library's ``HTTPTransport``."""

    def __init_subclass__(cls, library: Any = None) -> None:
        if library is not None:
            cls._library = HttpxLibrary(library)

    def __init__(
        self, balancer: Balancer | None = None, **options: Unpack[TransportOptions]
    ) -> None:
        """Create a transport.

        Args:
            balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses
                the registry in ``$WAYPOST``.
            **options: The arguments of the library's ``HTTPTransport``: ``verify``, ``cert``,
                ``trust_env``, ``http1``, ``http2``, ``limits``, ``proxy``, ``uds``,
                ``local_address``, ``retries`` and ``socket_options``. Pass these options to the
                transport, because the client ignores them when it uses a custom transport. See
                ``TransportOptions``.
        """
        if balancer is None:
            balancer = Balancer()
        self._balancer = balancer
        self._router = router_of(balancer)
        self._twins: dict[type[_AnyTransport], Any] = {}

        module = self._library.module
        tls = {name: value for name, value in options.items() if name in _TLS_OPTIONS}
        # Share one SSL context among all instances, because creating a context takes about 80 ms.
        # Load the caller's own files now, so that the constructor reports a wrong path.
        create = partial(module.create_ssl_context, **tls)
        is_default = options.get("verify", True) is True and not options.get("cert")
        context = DeferredContext(create) if is_default else create()
        # The context already contains the client certificate.
        self._options: dict[str, Any] = {**options, "verify": context, "cert": None}

        make = self._make or getattr(module, f"{self._prefix}HTTPTransport")
        direct = self._options | {"proxy": None}
        self._direct = make(**direct)

        def connect(instance: Instance, to: Destination) -> InstanceTransport:
            own = direct | {"verify": to.mutual_tls or context}
            return InstanceTransport(module, make(**own), instance, to)

        self._pools = InstancePools[Any](connect)
        self._state = _TransportState(self._library, self._router, self._pools)

    @cached_property
    def _plain_client(self) -> Any:
        """A regular client, which is used only to choose the proxy for another host."""
        options = {name: self._options[name] for name in _CLIENT_OPTIONS if name in self._options}
        return getattr(self._library.module, f"{self._prefix}Client")(**options)

    def _for_other_host(self, url: Any) -> Any:
        """Return the transport for a host that is not a service.

        The transport is chosen in the same way as in a regular client, so proxy settings such as
        ``NO_PROXY`` apply.
        """
        return proxy_transport(self._library.module, self._plain_client, url) or self._direct

    def _twin(self, kind: Any, request: Any) -> Any:
        """Return a transport with the same settings for the client that made ``request``.

        An SDK hides which client it uses, and reports any exception as a connection error. A
        transport therefore also serves the other library, and both blocking and async clients.
        """
        for library in map(sys.modules.get, ("httpx2", "httpx")):
            # A library that is not imported is None, and no object is an instance of ``()``.
            if isinstance(request, getattr(library, "Request", ())):
                twin_class = _bound_to(kind, library)
                if twin := self._twins.get(twin_class):
                    return twin
                twin = twin_class(self._balancer, **self._options)
                return self._twins.setdefault(twin_class, twin)  # Another thread may be faster.

        raise TypeError(
            f"This transport cannot send requests from {type(request).__module__}. Use a client "
            "from httpx or httpx2."
        )

    def _twins_of(self, kind: "type[_AnyTransport]") -> list[Any]:
        return [twin for twin in self._twins.values() if isinstance(twin, kind)]

    def _take_all(self) -> list[Any]:
        """Return everything that closing this transport must close, and forget the pools."""
        # Remove the cached property's value. Reading the property would create a client.
        plain_client = vars(self).pop("_plain_client", None)
        to_close = [*self._pools.take_all(), self._direct]
        if plain_client:
            to_close.append(plain_client)
        # The twins must be closed in the same way as this transport, either blocking or async.
        to_close += [twin for twin in self._twins.values() if twin._prefix == self._prefix]  # noqa: SLF001
        return to_close


@cache
def _bound_to(kind: Any, library: Any) -> Any:
    """Return a subclass of a transport class that uses ``library``."""
    return type(kind.__name__, (kind,), {}, library=library)


def transport_over(
    library: Any, make: Callable[..., Any], balancer: Balancer, *, is_async: bool, **options: Any
) -> Any:
    """Return a transport that creates each instance's transport with ``make(**options)``."""
    kind = _bound_to(AsyncHttpxTransport if is_async else SyncHttpxTransport, library)
    transport = kind.__new__(kind)  # ``__init__`` reads ``_make``, so that must be set first.
    transport._make = make
    transport.__init__(balancer, **options)
    return transport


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
    status_field = "status_code"

    def __init__(self, transport: _TransportState, route: Route, request: Any) -> None:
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
        response.stream = self.transport.library.body_class(response.stream, body)
        extensions = response.extensions
        if is_websocket(response.status_code, response.headers) and "network_stream" in extensions:
            kind = AsyncNetworkStream if isinstance(self, AsyncCall) else SyncNetworkStream
            extensions["network_stream"] = kind(extensions["network_stream"], OpenWebSocket(body))

    def no_instance(self, why: str) -> Exception:
        error: Exception = self.library.ConnectError(why, request=self.request)
        return error

    def addressed(self, endpoint: TrackedEndpoint) -> tuple[Any, Any]:
        """Return the instance's connection pool and a copy of the request for that instance."""
        request = self.request
        service = self.route.service
        url = self.request.url
        pool = self.transport.pools.of(
            service, endpoint, url.host, url.port, self.needs_tls, self.settings.server_name
        )

        timeout = timeouts_of_attempt(self.timeouts, self)
        # Copy the attributes, because the constructors would parse the URL and the headers again.
        sent: Any = object.__new__(self.library.Request)
        sent.__dict__.update(request.__dict__)

        # The URL changes only if the instance needs another scheme, or if the pool cannot redirect
        # the connection and needs the instance's address in the URL.
        to = pool.destination
        if to.uses_tls != self.needs_tls or pool.url_parts:
            scheme = b"https" if to.uses_tls else url.raw_scheme
            parts = {"raw_scheme": scheme, "raw_host": url.raw_host, "port": url.port}
            sent.url = object.__new__(self.transport.library.url_class)
            sent.url.__dict__ = url.__dict__ | parts | pool.url_parts

        if self.method in SAFE_METHODS and self.can_resend and not any(request.stream):
            sent.stream = self.transport.library.no_body

        headers = self.library.Headers(request.headers)
        sent.headers = headers
        headers[TARGET_HEADER] = pool.target
        if to.is_renamed and headers.get("host") == url.netloc.decode():
            headers["host"] = to.authority
        sent.extensions = {"sni_hostname": to.name, **request.extensions, "timeout": timeout}
        return pool, sent

    def restore_name(self, pool: InstanceTransport, response: Any) -> None:
        """Make a ``Location`` header use the name that the caller has used."""
        if location := response.headers.get("location"):
            url = str(self.request.url)
            response.headers["location"] = as_called(location, pool.destination, url)

    def reads_ahead(self, response: Any) -> bool:
        """Return True if the body must be read now, so that a truncated one can be retried."""
        if not self.is_idempotent:
            return False
        for name, value in response.headers.raw:
            if name.lower() == b"content-length":
                return bool(value.isdigit()) and int(value) <= READ_AHEAD_BYTES
        return False


class _SyncHttpxCall(_HttpxCall, SyncCall[Any]):
    def send(self, endpoint: TrackedEndpoint) -> Any:
        pool, sent = self.addressed(endpoint)
        response = pool.handle_request(sent, endpoint if self.checks_age else None)
        # The attempt's limit ends with the headers. The body has the caller's own read timeout.
        sent.extensions["timeout"]["read"] = self.read_timeout_s

        if pool.destination.is_renamed:
            self.restore_name(pool, response)

        if not self.reads_ahead(response):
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


class _AsyncHttpxCall(_HttpxCall, AsyncCall[Any]):
    async def send(self, endpoint: TrackedEndpoint) -> Any:
        pool, sent = self.addressed(endpoint)
        if pool.needs_lookup:
            lookup_limit_s.set(shorter(self.timeouts.get("connect"), self.limit_s))
        response = await pool.handle_async_request(sent, endpoint if self.checks_age else None)
        # The attempt's limit ends with the headers. The body has the caller's own read timeout.
        sent.extensions["timeout"]["read"] = self.read_timeout_s

        if pool.destination.is_renamed:
            self.restore_name(pool, response)

        if not self.reads_ahead(response):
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


def _keep_tls(url: Any, response: Any) -> Any:
    """Prevent a redirect within the service from downgrading an https:// call."""
    if response.has_redirect_location:
        response.headers["location"] = with_scheme(response.headers["location"], url.host, "https")
    return response


class SyncHttpxTransport(_AnyTransport):
    _prefix = ""

    def handle_request(self, request: Any) -> Any:
        """Send a request to an instance of a service, or directly to any other host.

        Args:
            request: The request. Its host may be a service name.

        Returns:
            The response of the last attempt.

        Raises:
            TransportError: The last attempt got no response. This is the library's ``ConnectError``
                if the service has no available instance.
        """
        if not isinstance(request, self._library.module.Request):
            return self._twin(SyncHttpxTransport, request).handle_request(request)

        url = request.url
        scheme = request.url.scheme
        route = self._router.find(url.host, url.port, scheme)
        if route is None:
            return self._for_other_host(url).handle_request(request)

        for pool in self._pools.take_unused():
            pool.close()
        response = _SyncHttpxCall(self._state, route, request).run()
        return _keep_tls(url, response) if scheme == "https" else response

    def close(self) -> None:
        """Close all connections."""
        for transport in self._take_all():
            transport.close()

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request for an async client, as ``AsyncTransport`` does.

        Args:
            request: The request.

        Returns:
            The response.
        """
        return await self._twin(AsyncHttpxTransport, request).handle_async_request(request)

    async def aclose(self) -> None:
        """Close the connections of an async client."""
        for twin in self._twins_of(AsyncHttpxTransport):
            await twin.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class AsyncHttpxTransport(_AnyTransport):
    _prefix = "Async"

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request to an instance of a service, or directly to any other host.

        Args:
            request: The request. Its host may be a service name.

        Returns:
            The response of the last attempt.

        Raises:
            TransportError: The last attempt got no response. This is the library's ``ConnectError``
                if the service has no available instance.
        """
        if not isinstance(request, self._library.module.Request):
            return await self._twin(AsyncHttpxTransport, request).handle_async_request(request)

        url = request.url
        scheme = request.url.scheme
        route = await self._router.find_async(url.host, url.port, scheme)
        if route is None:
            return await self._for_other_host(url).handle_async_request(request)

        for pool in self._pools.take_unused():
            await pool.aclose()
        response = await _AsyncHttpxCall(self._state, route, request).run()
        return _keep_tls(url, response) if scheme == "https" else response

    async def aclose(self) -> None:
        """Close all connections."""
        for transport in self._take_all():
            await transport.aclose()

    def handle_request(self, request: Any) -> Any:
        """Send a request for a blocking client, as ``Transport`` does.

        Args:
            request: The request.

        Returns:
            The response.
        """
        return self._twin(SyncHttpxTransport, request).handle_request(request)

    def close(self) -> None:
        """Close the connections of a blocking client."""
        for twin in self._twins_of(SyncHttpxTransport):
            twin.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
