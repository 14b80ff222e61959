"""The urllib3 connection pool for a whole service."""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import urllib3
from urllib3 import BaseHTTPResponse, HTTPConnectionPool, Retry, exceptions
from urllib3.connection import HTTPConnection
from urllib3.util import parse_url

from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.redirects import as_called, refusal_of_redirect, with_scheme
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter, host_header
from waypost.integrations.urllib3._call import Urllib3Call, run_with_retry

_NO_RETRY: Final = Retry(False)


class NamedPool(HTTPConnectionPool):
    """A connection pool that represents a whole service and forwards requests to its instances.

    urllib3 only sees the service name as the host, so redirects keep using that name.
    """

    def __init__(
        self,
        defaults: Mapping[str, Any],
        headers: Mapping[str, str],
        router: CallRouter,
        instance_pools: InstancePools[Any],
        route: Route,
        scheme: str | None,
        host: str,
        port: int | None,
    ) -> None:
        # urllib3's constructor is not called, because this pool has no connections of its own.
        self.router = router
        self.instance_pools = instance_pools
        self.defaults = defaults
        self.route = route
        self.headers = headers
        self.scheme = scheme or "http"
        self.host = host
        self.port = port
        self.pool = None

    def urlopen(self, method: str, url: str, **options: Any) -> BaseHTTPResponse:  # type: ignore[override]
        defaults = self.defaults
        retries = Retry.from_int(options.pop("retries", None), default=defaults.get("retries"))
        if retries.history and retries.history[-1].redirect_location:
            self._check_redirect(retries.history[-1].url, url)
        options["headers"] = options.get("headers") or {}
        timeout = options.pop("timeout", defaults.get("timeout"))

        new_call = partial(_PoolCall, self, method, url, timeout, options)
        response = run_with_retry(new_call, retries, method, url, options.get("body"))

        if self.scheme == "https":  # A redirect within the service must not downgrade the call.
            location = response.get_redirect_location()
            if location:
                response.headers["location"] = with_scheme(location, self.host, "https")
        return response

    def _check_redirect(self, previous_url: str | None, url: str) -> None:
        """Raise urllib3's error for an unreachable host if a redirect must not lead here."""
        source = parse_url(previous_url or "")
        if source.host is None:  # Only this pool's own requests lack a host.
            return

        origin = f"{source.scheme or 'http'}://{source.netloc}"
        if refusal := refusal_of_redirect(self.router, origin, self.host):
            reason = exceptions.NewConnectionError(HTTPConnection(self.host), refusal)
            raise exceptions.MaxRetryError(self, url, reason)


class _PoolCall(Urllib3Call[BaseHTTPResponse]):
    status_field = "status"

    def __init__(
        self, pool: NamedPool, method: str, url: str, timeout: object, options: dict[str, Any]
    ) -> None:
        self._service_pool = pool
        self._options = options
        self.needs_tls = pool.scheme == "https"
        super().__init__(
            pool.router, pool.route, method, url, options["headers"], options.get("body"), timeout
        )

    def send(self, endpoint: TrackedEndpoint) -> BaseHTTPResponse:
        service_pool = self._service_pool
        service = self.route.service
        options = self._options
        # Each instance has a ``PoolManager``, which provides the pool with its connections.
        manager = service_pool.instance_pools.of(
            service,
            endpoint,
            service_pool.host,
            service_pool.port,
            self.needs_tls,
            self.settings.server_name,
        )
        destination = manager.destination
        instance_pool: HTTPConnectionPool = manager.connection_from_host(
            service_pool.host, service_pool.port, service_pool.scheme
        )

        if manager.host_header and "host" not in map(str.lower, options["headers"]):
            headers = urllib3.HTTPHeaderDict(options["headers"], Host=manager.host_header)
            options = options.copy()
            options["headers"] = headers

        timeout = self.prepare(endpoint)
        response = instance_pool.urlopen(
            self.method, self._target, retries=_NO_RETRY, timeout=timeout, **options
        )

        # If the instance was addressed by another name, put the called name back into a redirect.
        location = response.headers.get("location") if destination.is_renamed else None
        if location:
            scheme = service_pool.scheme or "http"
            origin = f"{scheme}://{host_header(service_pool.host, service_pool.port, scheme)}"
            response.headers["location"] = as_called(location, destination, origin)
        return response

    def discard(self, response: BaseHTTPResponse) -> None:
        response.close()
        response.release_conn()

    def no_instance(self, why: str) -> Exception:
        return self.unreachable(why)
