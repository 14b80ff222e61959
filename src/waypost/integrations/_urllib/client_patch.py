"""Patches the method with which all HTTP and HTTPS handlers of ``urllib.request`` send.

A request to a service becomes one or more *attempts*, each of which is a copy of the request for
one instance. An attempt has the attribute ``waypost_connect``, which connects to that instance.
"""

from functools import partial, wraps
from typing import Any

from waypost.integrations._client_patches import balancer_for, is_service


def install(module: Any, registry: Any) -> None:
    plain_open = module.AbstractHTTPHandler.do_open
    plain_bypass = module.proxy_bypass

    def by_name(handler: Any, http_class: Any, request: Any, options: dict[str, Any]) -> Any:
        """Send an attempt to its instance, or balance any other request to a service."""
        from waypost._calls.balancer import router_of
        from waypost.integrations._urllib.call import open_by_name

        connect = getattr(request, "waypost_connect", None)
        if connect:  # The request is an attempt.
            return plain_open(handler, partial(connect, http_class), request, **options)

        def send(attempt: Any, uses_tls: bool) -> Any:
            if uses_tls == (request.type == "https"):
                return by_name(handler, http_class, attempt, options)

            # The URL has "http", but the instance requires TLS. Only the opener's HTTPS handlers
            # have the TLS settings, so let one of them send the attempt.
            for https_handler in handler.parent.handle_open.get("https", ()):
                response = https_handler.https_open(attempt)
                if response is not None:
                    return response
            raise module.URLError("The instance requires TLS. Add an HTTPSHandler to the opener.")

        return open_by_name(router_of(balancer_for(registry)), request, send)

    @wraps(plain_open)
    def do_open(self: Any, http_class: Any, req: Any, **options: Any) -> Any:
        if is_service(req.host) and not req._tunnel_host:
            return by_name(self, http_class, req, options)
        return plain_open(self, http_class, req, **options)

    @wraps(plain_bypass)
    def proxy_bypass(host: str, *arguments: Any, **options: Any) -> Any:
        # A request to a service never goes through the proxy in a variable such as $http_proxy.
        return is_service(host) or plain_bypass(host, *arguments, **options)

    module.AbstractHTTPHandler.do_open = do_open
    module.proxy_bypass = proxy_bypass
