"""The transport adapter for requests."""

from typing import Any, TypedDict, Unpack

import requests
from requests.adapters import HTTPAdapter
from urllib3 import Retry

from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.calls.instance_pools import InstancePools
from waypost.integrations.requests._call import InstanceAdapter, send_by_name
from waypost.integrations.requests._sessions import annotate_requests

annotate_requests(requests.Session)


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
        self._pools = InstancePools(lambda _, to: InstanceAdapter(to, self))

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
            timeout: The timeout of the call, in seconds or as a (connect, read) pair.
            verify: Whether to verify the server's certificate, or the path of a CA bundle.
            cert: The client certificate.
            proxies: The proxies. A call to a service bypasses those that the environment names.

        Returns:
            The response of the last attempt.

        Raises:
            requests.RequestException: The last attempt got no response. This is a
                ``ConnectionError`` if the service has no available instance.
        """
        options = {"stream": stream, "timeout": timeout, "verify": verify, "cert": cert}
        return send_by_name(
            self, self._router, self._pools, request, options, proxies, super().send
        )

    def close(self) -> None:
        """Close all connections."""
        super().close()
        for pool in self._pools.take_all():
            pool.close()
