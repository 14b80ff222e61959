"""The pool manager for urllib3."""

import ssl
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict, Unpack

import urllib3
from urllib3 import Retry, Timeout
from urllib3.poolmanager import PoolKey

from waypost._client.calls.balancer import Balancer, router_of
from waypost._client.calls.instance_pools import InstancePools
from waypost.integrations._options import reject_unknown_options
from waypost.integrations.urllib3._connections import InstanceManager
from waypost.integrations.urllib3._pool import NamedPool


class PoolManagerOptions(TypedDict, total=False):
    """The keyword arguments of ``urllib3.PoolManager``.

    They have the same meaning as in urllib3, with the following differences for services.

    Attributes:
        timeout: The timeout of a call, which its attempts share.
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
        pool_options = [key.removeprefix("key_") for key in PoolKey._fields]
        reject_unknown_options(options, ["num_pools", *pool_options])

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
        route = self._router.find(host, port, scheme or "http") if host else None
        if host is None or route is None:
            return super().connection_from_host(host, port, scheme, pool_kwargs)
        for manager in self._instance_pools.take_unused():
            manager.disconnect()
        defaults = self.connection_pool_kw
        pools = self._instance_pools
        return NamedPool(defaults, self.headers, self._router, pools, route, scheme, host, port)

    def clear(self) -> None:
        """Discard all connection pools, including those of instances."""
        super().clear()
        self._instance_pools.take_all()
