"""Load balancing for urllib3.

Example::

    http = waypost.urllib3.PoolManager()
    http.request("GET", "http://orders/items")
"""

import ssl
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, Final, TypedDict, Unpack

import urllib3
from urllib3 import BaseHTTPResponse, HTTPConnectionPool, Retry, Timeout
from urllib3.poolmanager import PoolKey

from waypost._balance import TrackedEndpoint
from waypost._client.lanes import mark_of
from waypost.integrations._options import check_options
from waypost.integrations._outbound.balancer import Balancer, CallRouter, router_of
from waypost.integrations._outbound.call_request import baggage_in, text_of, with_baggage
from waypost.integrations._outbound.instance_pools import InstancePools
from waypost.integrations._outbound.route import Route
from waypost.integrations._outbound.service_names import host_header
from waypost.integrations._outbound.tls import as_called, with_scheme
from waypost.integrations._outbound.urllib3_call import Urllib3Call
from waypost.integrations._outbound.urllib3_connections import InstanceManager
from waypost.integrations._outbound.urllib3_retry import run_with_retry

__all__ = ["PoolManager", "PoolManagerOptions"]

_NO_RETRY: Final = Retry(False)


class PoolManagerOptions(TypedDict, total=False):
    """The keyword arguments of ``urllib3.PoolManager``.

    They have the same meaning as in urllib3, with the following differences for services.

    Attributes:
        timeout: The timeout for each attempt.
        retries: Repeats a whole balanced call, including its attempts on other instances.
        maxsize: The maximum number of connections to keep for each instance.
        server_hostname: The name to verify certificates against, for all instances.
    """

    num_pools: int
    headers: Mapping[str, str] | None
    timeout: Timeout | float | None
    retries: Retry | bool | int | None
    maxsize: int
    block: bool
    blocksize: int
    source_address: tuple[str, int] | None
    socket_options: Sequence[tuple[int, int, int | bytes]] | None
    key_file: str | None
    key_password: str | None
    cert_file: str | None
    cert_reqs: int | str | None
    ca_certs: str | None
    ca_cert_dir: str | None
    ca_cert_data: str | bytes | None
    ssl_context: ssl.SSLContext | None
    ssl_version: int | str | None
    ssl_minimum_version: ssl.TLSVersion | None
    ssl_maximum_version: ssl.TLSVersion | None
    assert_hostname: bool | str | None
    assert_fingerprint: str | None
    server_hostname: str | None


class PoolManager(urllib3.PoolManager):
    """A ``urllib3.PoolManager`` that balances requests over the instances of a service.

    Requests to other hosts are sent as usual. For services, ``retries`` applies after the
    balancer's own attempts. An unreachable service raises ``MaxRetryError``, or the underlying
    error if ``retries`` is False.
    """

    def __init__(
        self, balancer: Balancer | None = None, **options: Unpack[PoolManagerOptions]
    ) -> None:
        """Create a pool manager.

        Args:
            balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses
                the registry in ``$WAYPOST``.
            **options: The arguments of ``urllib3.PoolManager``, such as ``timeout`` and
                ``maxsize``. See ``PoolManagerOptions``.

        Raises:
            TypeError: An option is unknown.
        """
        # Validate the options now. urllib3 would not report an unknown option until the first
        # request.
        check_options(
            options, ["num_pools", *(key.removeprefix("key_") for key in PoolKey._fields)]
        )
        super().__init__(**options)
        self._router = router_of(balancer)
        defaults = self.connection_pool_kw
        self._instance_pools = InstancePools(lambda _, to: InstanceManager(to, defaults))

    def connection_from_host(
        self,
        host: str | None,
        port: int | None = None,
        scheme: str | None = "http",
        pool_kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Return the connection pool for a host or a service.

        Args:
            host: The host name or service name.
            port: The port in the URL. Calls to a service use the ports of its instances.
            scheme: The URL scheme, "http" or "https".
            pool_kwargs: Overrides for the pool's options. They are ignored for services.

        Returns:
            A load-balancing pool for a service, and a regular pool for any other host.
        """
        mark = mark_of("", self._router.own_lane)
        route = self._router.find(host, port, scheme or "http", mark) if host else None
        if host is None or route is None:
            return super().connection_from_host(host, port, scheme, pool_kwargs)
        for manager in self._instance_pools.take_unused():
            manager.disconnect()
        return _ServicePool(self, self._router, self._instance_pools, route, scheme, host, port)

    def clear(self) -> None:
        """Discard all connection pools, including those of instances."""
        super().clear()
        self._instance_pools.take_all()


class _ServicePool(HTTPConnectionPool):
    """A connection pool that represents a whole service and forwards requests to its instances.

    urllib3 only sees the service name as the host, so redirects keep using that name.
    """

    def __init__(
        self,
        manager: PoolManager,
        router: CallRouter,
        instance_pools: InstancePools[InstanceManager],
        route: Route,
        scheme: str | None,
        host: str,
        port: int | None,
    ) -> None:
        self.router, self.instance_pools = router, instance_pools
        self.manager, self.route, self.headers = manager, route, manager.headers
        self.scheme, self.host, self.port, self.pool = scheme or "http", host, port, None

    def urlopen(self, method: str, url: str, **options: Any) -> BaseHTTPResponse:  # type: ignore[override]
        defaults = self.manager.connection_pool_kw
        retries = Retry.from_int(options.pop("retries", None), default=defaults.get("retries"))
        headers: Any = options.get("headers") or {}
        options["headers"] = headers
        timeout = options.pop("timeout", defaults.get("timeout"))
        route, router = self.route, self.router
        mark = mark_of(baggage_in(headers.items()), router.own_lane)
        if mark is not None or route.service.is_marked:  # The pool may belong to another lane.
            found = router.find(self.host, self.port, self.scheme or "http", mark)
            route = found or router.route_to(self.host)
        if mark is not None:
            options["headers"] = urllib3.HTTPHeaderDict(
                (text_of(name), text_of(value))
                for name, value in with_baggage(headers.items(), mark.baggage)
            )
        new_call = partial(_PoolCall, self, route, method, url, timeout, options)
        with mark or nullcontext():
            response = run_with_retry(new_call, retries, method, url, options.get("body"))
        if self.scheme == "https" and (location := response.get_redirect_location()):
            response.headers["location"] = with_scheme(location, self.host, "https")
        return response


class _PoolCall(Urllib3Call[BaseHTTPResponse]):
    status_field = "status"

    def __init__(
        self,
        pool: _ServicePool,
        route: Route,
        method: str,
        url: str,
        timeout: object,
        options: dict[str, Any],
    ) -> None:
        self._pool, self._method, self._url = pool, method, url
        self.needs_tls = pool.scheme == "https"
        self._timeout, self._options = timeout, options
        super().__init__(pool.router, route, method, url, options["headers"], options.get("body"))

    def send(self, endpoint: TrackedEndpoint, limit_s: float) -> BaseHTTPResponse:
        named, service, options = self._pool, self.route.service, self._options
        manager = named.instance_pools.of(service, endpoint, named.host, named.port, self.needs_tls)
        to = manager.destination
        pool: HTTPConnectionPool = manager.connection_from_host(
            named.host, named.port, named.scheme
        )
        if manager.host_header and "host" not in map(str.lower, options["headers"]):
            headers = urllib3.HTTPHeaderDict(options["headers"], Host=manager.host_header)
            options = options.copy()
            options["headers"] = headers
        timeout = self.prepare(endpoint, self._timeout, limit_s)
        response = pool.urlopen(
            self._method, self._url, retries=_NO_RETRY, timeout=timeout, **options
        )
        if to.is_renamed and (location := response.headers.get("location")):
            scheme = named.scheme or "http"
            origin = f"{scheme}://{host_header(named.host, named.port, scheme)}"
            response.headers["location"] = as_called(location, to, origin)
        return response

    def discard(self, response: BaseHTTPResponse) -> None:
        response.close()
        response.release_conn()

    def no_instance(self, why: str) -> Exception:
        return self.unreachable(why)
