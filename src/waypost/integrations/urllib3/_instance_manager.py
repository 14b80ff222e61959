"""The ``PoolManager`` through which urllib3 and requests send to one instance."""

import queue
from contextlib import suppress
from functools import partial
from typing import Any

import urllib3

from waypost._protocol.calls.destinations import Destination
from waypost.integrations.urllib3._connections import HTTPConnectionPool, HTTPSConnectionPool
from waypost.integrations.urllib3._internals import use_pools


class InstanceManager(urllib3.PoolManager):
    """The pools of one instance, which connect to that instance for any URL.

    A pool keeps the host of the caller's URL, because tracers and mocks read it. Only its sockets
    go to the instance.

    Attributes:
        destination: The instance's address and name.
        host_header: The ``Host`` to add to requests, or "" if urllib3 derives the right one.
    """

    def __init__(self, destination: Destination, defaults: dict[str, Any]) -> None:
        super().__init__()
        self.destination = destination
        self.connection_pool_kw = defaults

        address = destination.host, destination.port
        self._redirects_sockets = use_pools(
            self,
            http=partial(HTTPConnectionPool, address),
            https=partial(HTTPSConnectionPool, address),
        )

        # If the pool classes could not be replaced, the pools get the instance's address as their
        # host instead. urllib3 would derive the wrong ``Host`` header from that address.
        derives_right_host = self._redirects_sockets and not destination.is_renamed
        self.host_header = "" if derives_right_host else destination.authority
        self._latest: tuple[object, Any] = None, None
        """The latest lookup and its pool, cached because a lookup takes 3% of a call's CPU time."""

    def connection_from_host(
        self,
        host: str | None,
        port: int | None = None,
        scheme: str | None = "http",
        pool_kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Return the pool for a URL's host and port."""
        # The lookup omits the scheme, because "http" and "https" calls have separate managers.
        lookup = host, port, pool_kwargs, self.connection_pool_kw.copy()
        latest_lookup, pool = self._latest
        if lookup != latest_lookup:
            pool = self._find_pool(host, port, scheme, dict(pool_kwargs or {}))
            self._latest = lookup, pool
        return pool

    def _find_pool(
        self, host: str | None, port: int | None, scheme: str | None, options: dict[str, Any]
    ) -> Any:
        """Adapt a lookup to the instance, and let urllib3 find or create the pool."""
        if self.destination.uses_tls:
            self._add_tls_options(options)
            # The default port of the URL's scheme must not appear in ``Host``.
            if scheme == "http" and port == 80:
                port = None
            scheme = "https"

        if not self._redirects_sockets:
            host = self.destination.host
            port = self.destination.port
        return super().connection_from_host(host, port, scheme, options)

    def _add_tls_options(self, options: dict[str, Any]) -> None:
        """Add the pool options with which the instance's certificate is verified."""
        name = self.connection_pool_kw.get("server_hostname") or self.destination.name
        options.setdefault("server_hostname", name)

        # With mutual TLS, the instance presents a certificate from Waypost. A host name or a
        # fingerprint that the caller expects would not match that certificate.
        context = self.destination.mutual_tls
        if context:
            options.update(ssl_context=context, assert_hostname=None, assert_fingerprint=None)

    def disconnect(self) -> None:
        """Close the connections, which ``clear`` leaves open for as long as a response exists."""
        for key in self.pools.keys():  # noqa: SIM118 (the container cannot be iterated)
            self.pools[key].close()

    def clear(self) -> None:
        if self.destination.mutual_tls:
            # A response keeps its pool alive. Let other calls have the pool's TLS connections.
            for key in self.pools.keys():  # noqa: SIM118
                _close_idle(self.pools.get(key))
        super().clear()
        self._latest = None, None


def _close_idle(pool: Any) -> None:
    """Close a pool's idle connections, but not the pool, which another thread may still use."""
    slots = getattr(pool, "pool", None)
    if slots is None:
        return

    taken = 0
    with suppress(queue.Empty):
        while True:  # The queue returns the connections before the slots that were never used.
            connection = slots.get(block=False)
            taken += 1
            if connection is None:
                break
            connection.close()
    with suppress(queue.Full):
        for _ in range(taken):
            slots.put(None, block=False)
