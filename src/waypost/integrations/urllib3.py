"""Lets urllib3 call services by name: ``waypost.urllib3.PoolManager()`` in place of its own."""

from typing import Any, Final

import urllib3
from urllib3 import BaseHTTPResponse, HTTPConnectionPool, Retry, exceptions
from urllib3.connection import HTTPConnection

from waypost.balance import Endpoint
from waypost.integrations._outbound.balancer import Balancer
from waypost.integrations._outbound.instance_pools import InstancePools
from waypost.integrations._outbound.route import Route
from waypost.integrations._outbound.urllib3_call import Urllib3Call

_NO_RETRY: Final = Retry(False)


class PoolManager(urllib3.PoolManager):
    """A ``PoolManager`` for services and for all other hosts.

    For a service, ``retries`` only decides about redirects, and the balancer about all else.  A
    service that cannot be reached is a ``MaxRetryError``, or with ``retries=False`` its reason.
    """

    def __init__(self, balancer: Balancer | None = None, **options: Any) -> None:
        """``options`` are those of ``urllib3.PoolManager``."""
        super().__init__(**options)
        self.balancer = balancer or Balancer()
        self.instance_pools = InstancePools(lambda _: dict[object, HTTPConnectionPool]())
        """By their scheme."""
        self.options = options

    def connection_from_host(
        self,
        host: str | None,
        port: int | None = None,
        scheme: str | None = "http",
        pool_kwargs: dict[str, Any] | None = None,
    ) -> Any:
        route = self.balancer.find(host) if host and port is None else None
        if host is None or route is None:
            return super().connection_from_host(host, port, scheme, pool_kwargs)
        self.instance_pools.take_unused()  # a pool closes its connections with its last reference
        return _ServicePool(self, route, scheme, host)

    def clear(self) -> None:
        super().clear()
        self.instance_pools.take_all()


class _ServicePool(HTTPConnectionPool):
    """Stands where the pool of a host would, so that the manager follows redirects by name."""

    def __init__(self, manager: PoolManager, route: Route, scheme: str | None, host: str) -> None:
        self.manager, self.route, self.headers = manager, route, manager.headers
        self.scheme, self.host, self.port, self.pool = scheme or "http", host, None, None

    def urlopen(self, method: str, url: str, **options: Any) -> BaseHTTPResponse:  # type: ignore[override]
        defaults = self.manager.connection_pool_kw
        retries = Retry.from_int(options.pop("retries", None), default=defaults.get("retries"))
        headers: Any = options.get("headers") or ()
        if "host" not in map(str.lower, headers):
            options["headers"] = headers = (
                urllib3.HTTPHeaderDict(headers) if headers else dict[str, str]()
            )
            headers["Host"] = self.host
        call = _PoolCall(
            self, method, url, options.pop("timeout", defaults.get("timeout")), options
        )
        try:
            response = call.run()
        except exceptions.HTTPError as error:
            failure = call.classify(error)
            was_retried = failure == "connect" or (failure != "client_error" and call.is_idempotent)
            if retries.total is False or not was_retried:
                raise
            raise exceptions.MaxRetryError(self, url, error) from error
        response.retries = retries
        return response


class _PoolCall(Urllib3Call[BaseHTTPResponse]):
    status_field = "status"

    def __init__(
        self, pool: _ServicePool, method: str, url: str, timeout: object, options: dict[str, Any]
    ) -> None:
        self._pool, self._method, self._url = pool, method, url
        self._timeout, self._options = timeout, options
        self.may_cut_short = options.get("preload_content", True)
        super().__init__(
            pool.manager.balancer, pool.route, method, url, options["headers"], options.get("body")
        )

    def send(self, endpoint: Endpoint, limit_s: float) -> BaseHTTPResponse:
        named, instance = self._pool, endpoint.record.instance
        pools = named.manager.instance_pools.of(self.route.service, endpoint, named.host)
        if (pool := pools.get(named.scheme)) is None:
            plain = urllib3.PoolManager(**named.manager.options)
            plain.connection_pool_kw.setdefault("server_hostname", named.host)
            pool = plain.connection_from_host(instance.host, instance.port, named.scheme)
            pools[named.scheme] = pool
        timeout = self.timeout(self._timeout, limit_s)
        return pool.urlopen(
            self._method, self._url, retries=_NO_RETRY, timeout=timeout, **self._options
        )

    def discard(self, answer: BaseHTTPResponse) -> None:
        answer.close()
        answer.release_conn()

    def no_instance(self, why: str) -> Exception:
        return exceptions.NewConnectionError(HTTPConnection(self._pool.host), why)
