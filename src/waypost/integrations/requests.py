"""Load balancing for the requests library.

Example::

    session = requests.Session()
    session.mount("http://", waypost.requests.Adapter())
    session.get("http://orders/items")
"""

from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, TypedDict, Unpack
from urllib.parse import urlsplit

import requests
from requests.adapters import HTTPAdapter
from urllib3 import Retry, exceptions

from waypost._balance import TrackedEndpoint
from waypost._client.lanes import mark_of
from waypost._protocol.baggage import BAGGAGE_HEADER
from waypost._protocol.destinations import Destination
from waypost.integrations._outbound.balancer import Balancer, CallRouter, router_of
from waypost.integrations._outbound.call_request import text_of
from waypost.integrations._outbound.instance_pools import InstancePools
from waypost.integrations._outbound.route import Route
from waypost.integrations._outbound.tls import as_called, with_scheme
from waypost.integrations._outbound.urllib3_call import Urllib3Call
from waypost.integrations._outbound.urllib3_connections import InstanceManager
from waypost.integrations._outbound.urllib3_retry import run_with_retry

__all__ = ["Adapter", "AdapterOptions"]


class AdapterOptions(TypedDict, total=False):
    """The keyword arguments of ``requests.adapters.HTTPAdapter``.

    Attributes:
        pool_connections: The number of connection pools to cache for hosts that are not services.
        pool_maxsize: The maximum number of connections to keep for each host or instance.
        max_retries: The retries for failed requests. For a service, each retry repeats a whole
            balanced call, including its attempts on other instances.
        pool_block: Whether to wait for a free connection when a pool is full.
    """

    pool_connections: int
    pool_maxsize: int
    max_retries: int | Retry
    pool_block: bool


class Adapter(HTTPAdapter):
    """A transport adapter that balances requests over the instances of a service.

    Mount it for "http://", "https://" or both. Requests to other hosts are sent as usual.
    """

    def __init__(self, balancer: Balancer | None = None, **options: Unpack[AdapterOptions]) -> None:
        """Create an adapter.

        Args:
            balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses
                the registry in ``$WAYPOST``.
            **options: The arguments of ``HTTPAdapter``: ``pool_connections``, ``pool_maxsize``,
                ``max_retries`` and ``pool_block``. See ``AdapterOptions``.
        """
        super().__init__(**options)
        self._router = router_of(balancer)

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_router": self._router}

    def init_poolmanager(self, *arguments: Any, **options: Any) -> None:
        """Create the connection pools. ``HTTPAdapter`` calls this method.

        Args:
            *arguments: The positional arguments of ``HTTPAdapter.init_poolmanager``.
            **options: The keyword arguments of ``HTTPAdapter.init_poolmanager``.
        """
        super().init_poolmanager(*arguments, **options)
        self._pools = InstancePools(lambda _, to: _InstanceAdapter(to, self))

    def send(
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: Any = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> requests.Response:
        """Send a request to an instance of a service, or directly to any other host.

        Args:
            request: The request. Its host may be a service name.
            stream: Whether to leave the response body unread.
            timeout: The timeout for each attempt, in seconds or as a (connect, read) pair.
            verify: Whether to verify the server's certificate, or the path of a CA bundle.
            cert: The client certificate.
            proxies: The proxies for hosts that are not services.

        Returns:
            The response of the last attempt.

        Raises:
            requests.RequestException: The last attempt got no response. This is a
                ``ConnectionError`` if the service has no available instance.
        """
        url = urlsplit(request.url or "")
        host, port = url.hostname or "", url.port
        mark = mark_of(text_of(request.headers.get(BAGGAGE_HEADER, "")), self._router.own_lane)
        route = self._router.find(host, port, url.scheme, mark)
        if route is None:
            return super().send(request, stream, timeout, verify, cert, proxies)
        for pool in self._pools.take_unused():
            pool.manager.disconnect()
        options = {"stream": stream, "timeout": timeout, "verify": verify, "cert": cert}
        sent = request
        if mark is not None:  # Don't let a redirect or another thread see the mark.
            sent = request.copy()
            sent.headers.pop(BAGGAGE_HEADER, None)
            sent.headers.update({BAGGAGE_HEADER: mark.baggage} if mark.baggage else {})
        target, called = f"{url.path}?{url.query}", (host, port, url.scheme == "https")
        new_call = partial(
            _RequestsCall, self._router, self._pools, route, sent, target, called, options
        )
        with mark or nullcontext():
            response = run_with_retry(
                new_call, self.max_retries, request.method or "", url.path, request.body
            )
        # Digest authentication resends requests through ``response.connection``. Point the
        # attribute at this adapter so that those requests are load balanced too.
        response.connection, response.request = self, request
        return response

    def close(self) -> None:
        """Close all connections."""
        super().close()
        for pool in self._pools.take_all():
            pool.close()


class _InstanceAdapter(HTTPAdapter):
    """The adapter for one instance. It calls the hooks of ``like``, which may be a subclass."""

    def __init__(self, destination: Destination, like: HTTPAdapter) -> None:
        super().__init__()
        self._like = like
        defaults = like.poolmanager.connection_pool_kw
        self.poolmanager = self.manager = InstanceManager(destination, defaults)
        self.destination = destination

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        # requests turns verification off if the URL's scheme is http, so pass the pool's scheme.
        self._like.cert_verify(conn, f"{conn.scheme}:{url.partition(':')[2]}", verify, cert)

    def add_headers(self, request: Any, **options: Any) -> None:
        self._like.add_headers(request, **options)

    def build_response(self, req: Any, resp: Any) -> requests.Response:
        response = self._like.build_response(req, resp)
        if self.destination.is_renamed and (location := response.headers.get("location")):
            response.headers["location"] = as_called(location, self.destination, str(req.url))
        if self.destination.uses_tls and response.is_redirect:
            # Keep the caller's scheme. That prevents a downgrade of an https:// call, and lets an
            # http:// call continue in a session that has the adapter mounted only for http://.
            url, headers = urlsplit(str(req.url)), response.headers
            host = url.hostname or ""
            headers["location"] = with_scheme(headers["location"], host, url.scheme)
        return response

    def build_connection_pool_key_attributes(
        self, request: Any, verify: Any, cert: Any = None
    ) -> Any:
        return self._like.build_connection_pool_key_attributes(request, verify, cert)


class _RequestsCall(Urllib3Call[requests.Response]):
    status_field = "status_code"

    def __init__(
        self,
        router: CallRouter,
        pools: InstancePools[_InstanceAdapter],
        route: Route,
        request: requests.PreparedRequest,
        target: str,
        called: tuple[str, int | None, bool],
        options: Mapping[str, Any],
    ) -> None:
        self._pools, self._request, self._options = pools, request, options
        self._called, self.needs_tls = called, called[2]
        super().__init__(router, route, request.method or "", target, request.headers, request.body)

    def send(self, endpoint: TrackedEndpoint, limit_s: float) -> requests.Response:
        options: dict[str, Any] = {
            **self._options,
            "timeout": self.prepare(endpoint, self._options["timeout"], limit_s),
        }
        pool, request = self._pools.of(self.route.service, endpoint, *self._called), self._request
        if pool.manager.host_header and "Host" not in request.headers:
            request = request.copy()
            request.headers["Host"] = pool.manager.host_header
        response = pool.send(request, **options)
        if not options["stream"]:
            _ = response.content  # Read the body now, so that truncation counts as a failure.
        return response

    def discard(self, response: requests.Response) -> None:
        response.close()

    def raw(self, response: requests.Response) -> Any:
        return response.raw

    def cause(self, error: Exception) -> Exception:
        wrapped = (
            error.args[0] if isinstance(error, requests.RequestException) and error.args else None
        )
        return super().cause(wrapped) if isinstance(wrapped, Exception) else error

    def is_seen_by_retry(self, error: Exception) -> bool:
        # requests reads the body after its retries. Errors from that read have no request.
        return getattr(error, "request", None) is not None

    def exhausted(self, error: exceptions.MaxRetryError, last: Exception | None) -> Exception:
        kind: Any = requests.exceptions.RetryError if last is None else type(last)
        if isinstance(last, requests.ReadTimeout):
            kind = requests.ConnectionError
        final: Exception = kind(error, request=self._request)
        return final

    def no_instance(self, why: str) -> Exception:
        return requests.ConnectionError(self.unreachable(why), request=self._request)
