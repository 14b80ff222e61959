"""Transports for httpx and httpx2, which have the same interface but unrelated classes.

A transport balances a request whose host is a service name, and sends any other request as usual.
The client only sees the URL with the service name, so cookies, redirects and the ``Host`` header
use that name. For each instance, there is one of the library's own transports, which is its
connection pool.

A transport is made for one library, and is either blocking or async. If another kind of client uses
it, the transport passes the request to a twin: a second transport with the same settings, which is
created for that kind of client.
"""

import ssl
import sys
from collections.abc import Callable, Iterable
from functools import cache, cached_property, partial
from typing import Any, ClassVar, Final, Self, TypedDict, Unpack

from waypost._base.protocol.calls.destinations import Destination
from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.redirects import refusal_of_redirect, with_scheme
from waypost.integrations import REDIRECTED_BY
from waypost.integrations._chosen_proxy import is_chosen
from waypost.integrations.httpx._call import AsyncHttpxCall, SyncHttpxCall, TransportState
from waypost.integrations.httpx._connections import InstanceTransport
from waypost.integrations.httpx._deferred_context import DeferredContext
from waypost.integrations.httpx._internals import (
    IGNORES_ENVIRONMENT,
    annotate_requests,
    proxy_transport,
)
from waypost.integrations.httpx._library import HttpxLibrary
from waypost.model import Instance

_LIBRARIES: Final = ("httpx2", "httpx")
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
        proxy: The proxy for all requests, which are then not balanced. A call to a service
            bypasses only a proxy that the environment names, and none with ``trust_env=False``.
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


class _AnyTransport:
    """The part that the blocking and the async transport share."""

    _library: ClassVar[HttpxLibrary]
    _class_prefix: ClassVar[str]  # The prefix of the library's class names, either "" or "Async".

    # The factory that `transport_over` sets in place of the library's `HTTPTransport`.
    _make_transport: Callable[..., Any] | None = None

    def __init_subclass__(cls, library: Any = None) -> None:
        # A subclass chooses its library with a keyword, as in ``class T(..., library=httpx)``.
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

        # The twins that requests have needed so far, by class.
        self._twins: dict[type[_AnyTransport], Any] = {}

        # A client of either library may use this transport.
        for library_name in _LIBRARIES:
            if library := sys.modules.get(library_name):
                annotate_requests(library)

        proxy = options.get("proxy")
        self._proxy = getattr(proxy, "url", proxy)
        self._trusts_env = options.get("trust_env", True)

        module = self._library.module
        context = _shared_ssl_context(module, options)

        # The options for the library's transports, with one shared SSL context. The context already
        # contains the client certificate.
        self._options: dict[str, Any] = {**options, "verify": context, "cert": None}

        make = self._make_transport or getattr(module, f"{self._class_prefix}HTTPTransport")
        without_proxy = self._options | {"proxy": None}

        # The transport for hosts that are not services and need no proxy.
        self._direct = make(**without_proxy)

        def connect(instance: Instance, destination: Destination) -> InstanceTransport:
            pool_options = without_proxy | {"verify": destination.mutual_tls or context}
            return InstanceTransport(module, make(**pool_options), instance, destination)

        self._pools = InstancePools[Any](connect)
        self._state = TransportState(self._library, self._router, self._pools)

    @cached_property
    def _plain_client(self) -> Any:
        """A regular client, which is used only to choose the proxy for another host."""
        options = {name: self._options[name] for name in _CLIENT_OPTIONS if name in self._options}
        return getattr(self._library.module, f"{self._class_prefix}Client")(**options)

    def _has_chosen_proxy(self, request: Any) -> bool:
        trusts_env = self._trusts_env and IGNORES_ENVIRONMENT not in request.extensions
        return is_chosen(self._proxy, request.url.scheme, trusts_env=trusts_env)

    def _for_other_host(self, url: Any) -> Any:
        """Return the transport for a host that is not a service.

        The transport is chosen in the same way as in a regular client, so proxy settings such as
        ``NO_PROXY`` apply.
        """
        return proxy_transport(self._library.module, self._plain_client, url) or self._direct

    def _check_redirect(self, request: Any) -> None:
        """Raise the library's error for an unreachable host if a redirect must not lead here."""
        source = request.extensions[REDIRECTED_BY]
        if refusal := refusal_of_redirect(self._router, source, request.url.host):
            raise self._library.module.ConnectError(refusal, request=request)

    def _twin(self, transport_class: Any, request: Any) -> Any:
        """Return a transport with the same settings for the client that made ``request``.

        A third-party SDK that accepts a transport does not show which client it uses, and reports
        any exception as a connection error. A transport therefore also serves the other library,
        and both blocking and async clients.
        """
        for library_name in _LIBRARIES:
            library = sys.modules.get(library_name)
            request_class = getattr(library, "Request", None)  # None if it is not imported.
            if request_class is not None and isinstance(request, request_class):
                twin_class = _subclass_for_library(transport_class, library)
                if twin := self._twins.get(twin_class):
                    return twin
                twin = twin_class(self._balancer, **self._options)
                return self._twins.setdefault(twin_class, twin)  # Another thread may be faster.

        raise TypeError(
            f"This transport cannot send requests from {type(request).__module__}. Use a client "
            "from httpx or httpx2."
        )

    def _twins_of(self, transport_class: type[_AnyTransport]) -> list[Any]:
        return [twin for twin in self._twins.values() if isinstance(twin, transport_class)]

    def _take_all(self, twin_class: type[_AnyTransport]) -> list[Any]:
        """Return everything that closing this transport must close, and forget the pools.

        The caller closes in one way, blocking or async, so it gets only twins of ``twin_class``.
        """
        # Remove the cached property's value. Reading the property would create a client.
        plain_client = vars(self).pop("_plain_client", None)
        to_close = [*self._pools.take_all(), self._direct]
        if plain_client:
            to_close.append(plain_client)
        return to_close + self._twins_of(twin_class)


def _shared_ssl_context(module: Any, options: TransportOptions) -> Any:
    """Return one SSL context for all instances, because creating a context takes about 80 ms."""
    tls_options = {name: value for name, value in options.items() if name in _TLS_OPTIONS}
    create = partial(module.create_ssl_context, **tls_options)
    is_default = options.get("verify", True) is True and not options.get("cert")
    # Load the caller's own files now, so that the constructor reports a wrong path.
    return DeferredContext(cache(create)) if is_default else create()


@cache
def _subclass_for_library(transport_class: Any, library: Any) -> Any:
    """Return a subclass of a transport class that uses ``library``."""
    return type(transport_class.__name__, (transport_class,), {}, library=library)


def transport_over(
    library: Any, make: Callable[..., Any], balancer: Balancer, *, is_async: bool, **options: Any
) -> Any:
    """Return a transport that creates each instance's transport with ``make(**options)``."""
    base_class = AsyncHttpxTransport if is_async else SyncHttpxTransport
    transport_class = _subclass_for_library(base_class, library)

    # Create the object in two steps, because ``__init__`` reads ``_make_transport``.
    transport = transport_class.__new__(transport_class)
    transport._make_transport = make  # noqa: SLF001
    transport.__init__(balancer, **options)
    return transport


def _keep_tls(url: Any, response: Any) -> Any:
    """Prevent a redirect within the service from downgrading an https:// call."""
    if response.has_redirect_location:
        response.headers["location"] = with_scheme(response.headers["location"], url.host, "https")
    return response


class SyncHttpxTransport(_AnyTransport):
    """The blocking transport. Its async methods only pass their work on to twins."""

    _class_prefix = ""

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
        if route is None or (self._proxy and self._has_chosen_proxy(request)):
            return self._for_other_host(url).handle_request(request)

        if REDIRECTED_BY in request.extensions:
            self._check_redirect(request)
        for pool in self._pools.take_unused():
            pool.close()
        response = SyncHttpxCall(self._state, route, request).run()
        return _keep_tls(url, response) if scheme == "https" else response

    def close(self) -> None:
        """Close all connections."""
        for transport in self._take_all(SyncHttpxTransport):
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
    """The async transport. Its blocking methods only pass their work on to twins."""

    _class_prefix = "Async"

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
        if route is None or (self._proxy and self._has_chosen_proxy(request)):
            return await self._for_other_host(url).handle_async_request(request)

        if REDIRECTED_BY in request.extensions:
            self._check_redirect(request)
        for pool in self._pools.take_unused():
            await pool.aclose()
        response = await AsyncHttpxCall(self._state, route, request).run()
        return _keep_tls(url, response) if scheme == "https" else response

    async def aclose(self) -> None:
        """Close all connections."""
        for transport in self._take_all(AsyncHttpxTransport):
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
