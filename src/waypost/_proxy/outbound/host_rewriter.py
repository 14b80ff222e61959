"""Replaces a request's ``Host`` for an instance that expects its own name in it.

A caller sends a ``Host`` such as ``localhost:8080``, which names the proxy. An ingress or a server
with TLS may route by that header, so the proxy writes the instance's name instead. ``Origin`` and
the ``Location`` of a redirect then have to change with it.
"""

from waypost._net.host_port import join_host_port
from waypost._net.http.stream import Request, Response
from waypost._protocol.calls.destinations import Destination
from waypost._proxy.outbound.hosts import has_signed_host, through_proxy
from waypost._proxy.outbound.pools import Pool


class HostRewriter:
    """Adapts one request to the instance of each attempt, and remembers what the caller sent."""

    def __init__(self, request: Request, *, names_proxy: bool) -> None:
        """Take a request that still has the caller's own ``Host`` and ``Origin``.

        ``names_proxy`` is True if that ``Host`` names the proxy. The name of a site is never
        replaced, and neither is a ``Host`` that a signature covers.
        """
        callers_host = request.authority
        self._request = request
        self._callers_host = callers_host
        self._has_new_host = False
        """Whether the latest attempt was sent with the instance's name as its ``Host``."""

        is_signed = bool(callers_host) and has_signed_host(request)
        self._may_replace_host = names_proxy and not is_signed

        # WebSocket clients derive both headers from the URL, and servers check that they agree.
        self._origin_follows_host = False
        if callers_host:
            self._origin_follows_host = request.by_name.get(b"origin") == b"http://" + callers_host

    def prepare_request(self, pool: Pool, *, expects_own_name: bool) -> None:
        """Set ``Host`` to the instance's name if that is needed and allowed, else to the caller's.

        The name is needed if the instance expects it, or if the caller has sent no ``Host``.
        """
        needs_new_host = expects_own_name or not self._callers_host
        if not needs_new_host and not self._has_new_host:
            return  # The request already has the caller's Host.

        self._has_new_host = needs_new_host and self._may_replace_host
        host = pool.authority if self._has_new_host else self._callers_host
        self._request.authority = host

        if self._origin_follows_host and host:
            uses_tls = self._has_new_host and pool.to.has_own_tls
            scheme = b"https://" if uses_tls else b"http://"
            self._request.set(b"Origin", scheme + host)

    def point_redirect_to_proxy(
        self, response: Response, service: str, to: Destination, proxy_address: tuple[str, int]
    ) -> None:
        """Rewrite a redirect to the instance's own name, so that it leads back to the proxy."""
        location = response.by_name.get(b"location")
        if not self._has_new_host or not location:
            return

        proxy = self._callers_host or join_host_port(*proxy_address).encode()
        new_location = through_proxy(location, service, to, proxy)
        if new_location != location:
            response.set(b"Location", new_location)
