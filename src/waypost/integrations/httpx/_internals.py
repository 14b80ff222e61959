"""All uses of the private attributes of httpx, httpcore, httpx2 and httpcore2."""

import sys
from collections.abc import Callable
from functools import cache, partial, wraps
from types import SimpleNamespace
from typing import Any, Final

from waypost.integrations import REDIRECTED_BY
from waypost.integrations._library_changes import warn_of_missing

# The extension of a request whose client has `trust_env=False`. A redirect copies it.
IGNORES_ENVIRONMENT: Final = "waypost_ignores_environment"


@cache
def annotate_requests(module: Any) -> None:
    """Make all clients of a library note on a request what its transport cannot see."""
    annotate_redirects(module)
    _annotate_trust(module)


def _annotate_trust(module: Any) -> None:
    try:
        client_class = module._client.BaseClient
        # Both kinds of client call this method once for each request that they send.
        original_build = client_class._build_request_auth
    except AttributeError as error:
        warn_of_missing(module, str(error.name), "calls by name ignore a client's trust_env=False")
        return

    @wraps(original_build)
    def build(self: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        if not self.trust_env:
            request.extensions = {**request.extensions, IGNORES_ENVIRONMENT: True}
        return original_build(self, request, *arguments, **options)

    client_class._build_request_auth = build


@cache
def annotate_redirects(module: Any) -> None:
    """Make all clients of a library set ``REDIRECTED_BY``.

    The extension holds the origin that has redirected to the request. A transport cannot find that
    origin by itself, because another transport may have requested it.
    """
    try:
        client_class = module._client.BaseClient
        original_build = client_class._build_redirect_request
    except AttributeError as error:
        warn_of_missing(module, str(error.name), "any host can redirect a request to a service")
        return

    @wraps(original_build)
    def build(self: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        redirect = original_build(self, request, *arguments, **options)
        source = f"{request.url.scheme}://{request.url.netloc.decode()}"
        redirect.extensions = {**redirect.extensions, REDIRECTED_BY: source}
        return redirect

    client_class._build_redirect_request = build


def wrap_network_backend(
    module: Any, transport: Any, wrap: Callable[[Any, Any], Any], consequence: str
) -> bool:
    """Replace a transport's network backend with ``wrap(backend, httpcore)``.

    httpx does not pass httpcore's ``network_backend`` option on. ``consequence`` describes a call
    without the wrapper. Return False if the backend cannot be replaced.
    """
    # httpx imports httpcore when it creates a transport.
    httpcore = sys.modules.get(module.__name__.replace("httpx", "httpcore"))
    if httpcore is None or not hasattr(transport, "_pool"):
        warn_of_missing(module, f"{type(transport).__name__}._pool", consequence)
        return False

    pool = transport._pool
    if not hasattr(pool, "_network_backend"):
        warn_of_missing(httpcore, f"{type(pool).__name__}._network_backend", consequence)
        return False

    pool._network_backend = wrap(pool._network_backend, httpcore)
    return True


def proxy_transport(module: Any, client: Any, url: Any) -> Any:
    """Return the transport of the proxy that ``client`` uses for a URL, or None if it uses none.

    If the library's private attributes have changed, return a stand-in for a transport, which sends
    each request through ``client`` itself.
    """
    try:
        find = client._transport_for_url
        direct = client._transport
    except AttributeError as error:
        warn_of_missing(
            module,
            f"{type(client).__name__}.{error.name}",
            "requests to hosts that are not services ignore the options uds, local_address, "
            "retries and socket_options",
        )
        # A direct connection could bypass a proxy, so let the client choose. The caller's own
        # client has already applied the credentials, so pass an ``Auth`` that adds none.
        send = partial(client.send, stream=True, auth=module.Auth())
        return SimpleNamespace(handle_request=send, handle_async_request=send)
    transport = find(url)
    return None if transport is direct else transport


def stream_of(httpcore: Any, sock: Any) -> Any:
    """Return httpcore's blocking stream for a socket."""
    return sys.modules[f"{httpcore.__name__}._backends.sync"].SyncStream(sock)


def can_make_streams(httpcore: Any) -> bool:
    """Return True if ``stream_of`` works."""
    if hasattr(sys.modules.get(f"{httpcore.__name__}._backends.sync"), "SyncStream"):
        return True
    warn_of_missing(httpcore, "SyncStream", "each connection with mutual TLS needs a handshake")
    return False
