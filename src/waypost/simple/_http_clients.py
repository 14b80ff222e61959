"""The httpx2 clients with which a ``ServiceConsumer`` sends its requests."""

import threading
from collections.abc import Mapping
from functools import cache, partial
from http.cookiejar import CookieJar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from waypost._calls.mutual_tls import MutualTls
from waypost.integrations.httpx._connections import with_spares
from waypost.integrations.httpx._deferred_context import DeferredContext
from waypost.integrations.httpx._internals import wrap_network_backend
from waypost.simple._urls import origin_of

if TYPE_CHECKING:
    import httpx2

PROVIDER_EXTENSION: Final = "waypost_provider"
"""The request extension that holds the origin (scheme, host and port) of the called provider.

A redirect inherits the extension. If the origin of its URL differs, it goes to another server.
"""
_KEEP_ALIVE_CONNECTIONS: Final = 20
"""The number of idle connections that a client with mutual TLS keeps, which is httpx's default."""


class _Clients(NamedTuple):
    keep_alive: "httpx2.Client"
    no_keep_alive: "httpx2.Client"
    other_hosts: "httpx2.Client"


class HttpClients:
    """Lazily created HTTP clients, with and without keep-alive.

    A server may close an idle connection just as the client sends a request. The client then cannot
    determine whether the request was processed (RFC 9112, section 9.3.1). Keep-alive is therefore
    used only for requests that are safe to retry.
    """

    def __init__(self) -> None:
        self._clients: _Clients | None = None
        self._lock = threading.Lock()
        self._secured: dict[tuple[str, bool], tuple[MutualTls, httpx2.Client]] = {}
        """The clients with mutual TLS and their contexts, by server name and use of keep-alive."""

    def secured_client(self, context: MutualTls, *, keep_alive: bool) -> "httpx2.Client":
        """Return a client for the providers of one service that have mutual TLS.

        The URLs of these providers still begin with "http://". The client's transport for that
        scheme adds TLS with ``context``. An "https://" URL, as from a redirect, gets ordinary TLS.
        """
        import httpx2

        cookies = self._ensure_clients().keep_alive.cookies.jar
        key = (context.server_name, keep_alive)
        with self._lock:
            if key in self._secured:
                cached_context, client = self._secured[key]
                if cached_context is context:
                    return client

            client = httpx2.Client(
                cookies=cookies,
                verify=DeferredContext(cache(httpx2.create_ssl_context)),
                mounts={"http://": _mutual_tls_transport(context, keep_alive=keep_alive)},
                trust_env=False,
                event_hooks={"request": [_clear_tls_name_of_redirect]},
            )
            self._secured[key] = (context, client)
            return client

    def client(self, *, keep_alive: bool) -> "httpx2.Client":
        """Return a thread-safe client that connects to providers directly, without a proxy."""
        clients = self._ensure_clients()
        return clients.keep_alive if keep_alive else clients.no_keep_alive

    def timeouts_of(self, options: Mapping[str, Any]) -> dict[str, float | None]:
        """Return the timeout of each phase of a request."""
        default = self._ensure_clients().keep_alive.timeout
        timeout_class = type(default)  # This is ``httpx2.Timeout``, without an import per request.
        return timeout_class(options.get("timeout", default)).as_dict()

    def client_for_other_hosts(self) -> "httpx2.Client":
        """Return a thread-safe client that uses the proxy settings of the environment."""
        return self._ensure_clients().other_hosts

    def close(self) -> None:
        """Close all connections. Closing twice has no effect."""
        with self._lock:
            clients = self._clients
            self._clients = None
            secured_clients = self._secured.values()
            self._secured = {}

        for client in clients or ():
            client.close()
        for _, client in secured_clients:
            client.close()

    def _ensure_clients(self) -> _Clients:
        import httpx2

        with self._lock:
            if self._clients is None:
                context = DeferredContext(cache(httpx2.create_ssl_context))
                make = partial(httpx2.Client, cookies=CookieJar(), verify=context)
                hooks = {"request": [_clear_tls_name_of_redirect]}
                no_reuse = httpx2.Limits(max_keepalive_connections=0)
                self._clients = _Clients(
                    keep_alive=make(trust_env=False, event_hooks=hooks),
                    no_keep_alive=make(trust_env=False, event_hooks=hooks, limits=no_reuse),
                    other_hosts=make(limits=no_reuse),
                )
            return self._clients


def _mutual_tls_transport(context: MutualTls, *, keep_alive: bool) -> "httpx2.BaseTransport":
    """Create a transport that uses mutual TLS for the "http://" URLs of providers."""
    import httpx2

    idle_connections = _KEEP_ALIVE_CONNECTIONS if keep_alive else 0
    limits = httpx2.Limits(max_keepalive_connections=idle_connections)
    to_providers = httpx2.HTTPTransport(verify=context, limits=limits)
    to_others = httpx2.HTTPTransport(verify=context, limits=limits)
    consequence = "each connection with mutual TLS needs a handshake"
    wrap_network_backend(httpx2, to_providers, partial(with_spares, context), consequence)

    class Transport(httpx2.BaseTransport):
        """Adds TLS to a request for the provider, but not to a redirect to another server."""

        def handle_request(self, request: httpx2.Request) -> httpx2.Response:
            url = request.url
            if request.extensions.get(PROVIDER_EXTENSION) != origin_of(str(url)):
                return to_others.handle_request(request)

            # Name the port explicitly, or the new scheme would turn port 80 into 443.
            secured = httpx2.Request(
                request.method,
                url.copy_with(scheme="https", port=url.port or 80),
                headers=request.headers,
                stream=request.stream,
                extensions=request.extensions,
            )
            return to_providers.handle_request(secured)

        def close(self) -> None:
            to_providers.close()
            to_others.close()

    return Transport()


def _clear_tls_name_of_redirect(request: "httpx2.Request") -> None:
    """Remove the service's TLS name from a redirect to another server."""
    provider_origin = request.extensions.get(PROVIDER_EXTENSION)
    if provider_origin not in (None, origin_of(str(request.url))):
        request.extensions = {**request.extensions, "sni_hostname": None}
