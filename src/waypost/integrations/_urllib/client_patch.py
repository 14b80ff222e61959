"""Patches the method with which all HTTP and HTTPS handlers of ``urllib.request`` send.

Each attempt is a copy of the request. The functions run in this order:

1. The patched ``do_open`` passes a request for a service to ``balance``.
2. ``balance`` runs ``open_by_name``, which picks the instances and creates the attempts.
3. ``send_attempt`` sends each attempt with the original ``do_open``.

If an instance requires TLS although the URL has "http", the attempt takes a detour before step 3.
It goes to an HTTPS handler, which calls the patched ``do_open`` again.
"""

import sys
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Final

from waypost.integrations._client_patches import balancer_for, is_service
lazy from waypost._client.calls.balancer import router_of
lazy from waypost._client.calls.redirects import refusal_of_redirect
lazy from waypost.integrations._chosen_proxy import is_chosen
lazy from waypost.integrations._urllib.call import open_by_name

# The URL whose redirect urllib is following.
_redirected_by: Final = ContextVar[str | None]("waypost_redirected_by", default=None)


def install(module: Any, registry: Any) -> None:
    plain_open = module.AbstractHTTPHandler.do_open
    plain_bypass = module.proxy_bypass
    proxy_open_code = module.ProxyHandler.proxy_open.__code__

    @wraps(plain_open)
    def do_open(self: Any, http_class: Any, req: Any, **options: Any) -> Any:
        # With a tunnel, ``req.host`` is the proxy through which the request goes to another host.
        if not is_service(req.host) or req._tunnel_host:
            return plain_open(self, http_class, req, **options)

        is_attempt = getattr(req, "waypost_connect", None) is not None
        if is_attempt:
            return send_attempt(self, http_class, req, options)
        return balance(self, http_class, req, options)

    def balance(handler: Any, http_class: Any, request: Any, options: dict[str, Any]) -> Any:
        """Send a request to the instances of its service, and return the response."""
        router = router_of(balancer_for(registry))
        # A handler may make a request of its own during a redirect. That one has no history.
        is_redirect = hasattr(request, "redirect_dict") and not request.has_proxy()
        if is_redirect and (why := refusal_of_redirect(router, _redirected_by.get(), request.host)):
            raise module.URLError(why)

        def send(attempt: Any, uses_tls: bool) -> Any:
            # An "https" URL always uses TLS, so only an "http" URL can have the wrong handler.
            if uses_tls and request.type != "https":
                return _send_with_https_handler(module, handler.parent, attempt)
            return send_attempt(handler, http_class, attempt, options)

        return open_by_name(router, request, send)

    def send_attempt(handler: Any, http_class: Any, attempt: Any, options: dict[str, Any]) -> Any:
        """Send an attempt to its instance, to which its ``waypost_connect`` connects."""
        # urllib only calls the connection class that it is given, so a function can replace it.
        connect = partial(attempt.waypost_connect, http_class)
        return plain_open(handler, connect, attempt, **options)

    @wraps(plain_bypass)
    def proxy_bypass(host: str, *arguments: Any, **options: Any) -> Any:
        if not is_service(host):
            return plain_bypass(host, *arguments, **options)

        # A ``ProxyHandler`` asks about every proxy, but does not say which. Its method cannot be
        # patched instead, because the existing handlers have already bound it.
        caller = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
        if caller.f_code is not proxy_open_code:
            return True
        return not is_chosen(caller.f_locals["proxy"], caller.f_locals["type"])

    module.AbstractHTTPHandler.do_open = do_open
    module.proxy_bypass = proxy_bypass
    for status in 301, 302, 303, 307, 308:
        name = f"http_error_{status}"
        follow = getattr(module.HTTPRedirectHandler, name)
        setattr(module.HTTPRedirectHandler, name, _noting_source(follow))


def _noting_source(plain_follow: Any) -> Any:
    @wraps(plain_follow)
    def follow(self: Any, req: Any, *arguments: Any, **options: Any) -> Any:
        with _redirected_by.set(req.full_url):
            return plain_follow(self, req, *arguments, **options)

    return follow


def _send_with_https_handler(module: Any, opener: Any, attempt: Any) -> Any:
    """Send an attempt through an HTTPS handler, because only those have the TLS settings."""
    for https_handler in opener.handle_open.get("https", ()):
        response = https_handler.https_open(attempt)
        if response is not None:
            return response
    raise module.URLError("The instance requires TLS. Add an HTTPSHandler to the opener.")
