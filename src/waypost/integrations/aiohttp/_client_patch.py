"""Adds a last middleware to every request of aiohttp, because any redirect may name a service.

A request takes so little CPU time that each additional coroutine would add about 0.5%. The
functions here therefore return their awaitables. Only a request to another host gets one more.
"""

import inspect
from functools import cache, wraps
from types import MethodType
from typing import Any

from waypost.integrations._client_patches import balancer_for, is_service, require
from waypost.integrations.aiohttp._redirects import send_to_other_host
lazy from waypost.integrations.aiohttp._adapter import balanced


def install(module: Any, registry: Any) -> None:
    """Patch the ``aiohttp`` module so that all its sessions balance the requests to services.

    One patch adds the middleware to each request. The other makes the usual case faster, in which
    the request has no other middleware.
    """
    require(module, (3, 14, 4))
    session_class = module.ClientSession
    if "_middlewares" not in session_class.ATTRS:
        raise AttributeError("ClientSession has no attribute '_middlewares'")
    original_request = session_class._request
    original_build = module.client.build_client_middlewares

    send = _sender(registry)

    def middleware(request: Any, handler: Any) -> Any:
        """Call ``send`` with the arguments that aiohttp passes to a middleware."""
        return send(handler, request)

    only_ours = (middleware,)

    def build(handler: Any, middlewares: Any) -> Any:
        """Return the function that passes a request through the middlewares to the handler."""
        if middlewares is only_ours:
            return MethodType(send, handler)  # This is faster to create and call than a partial.
        return original_build(handler, middlewares)

    session_class._request = _adding_middleware(original_request, only_ours)
    module.client.build_client_middlewares = build


def _sender(registry: Any) -> Any:
    """Return the function that balances a request to a service, and passes any other request on.

    Its first parameter is aiohttp's handler, so that ``MethodType`` can bind it.
    """

    @cache
    def adapter() -> Any:
        """Create the adapter when the first request to a service needs it."""
        return balanced(balancer_for(registry))

    def send(handler: Any, request: Any) -> Any:
        # An adapter sets ``waypost_attempt`` while it sends a request to an instance. If it is set
        # here, the application's own Waypost middleware has already balanced the request.
        if getattr(request, "waypost_attempt", None):
            return handler(request)
        if is_service(request.url.raw_host):
            return adapter()(request, handler)
        return send_to_other_host(handler, request)

    return send


def _adding_middleware(original_request: Any, only_ours: tuple[Any]) -> Any:
    """Wrap ``ClientSession._request`` so that the middleware in ``only_ours`` comes last.

    If the application has no middlewares, the wrapper passes on this very tuple, which ``build``
    recognizes by its identity.
    """
    middleware = only_ours[0]

    @wraps(original_request)
    def request(
        self: Any,
        method: str,
        str_or_url: Any,
        *,
        allow_redirects: bool = True,
        middlewares: Any = None,
        **options: Any,
    ) -> Any:
        theirs = self._middlewares if middlewares is None else middlewares
        chain = (*theirs, middleware) if theirs else only_ours
        if not options:  # Unpacking even an empty dictionary makes the call slower.
            return original_request(
                self, method, str_or_url, allow_redirects=allow_redirects, middlewares=chain
            )
        options["allow_redirects"] = allow_redirects
        options["middlewares"] = chain
        return original_request(self, method, str_or_url, **options)

    # ``mock.patch`` must still replace the method with an ``AsyncMock``.
    inspect.markcoroutinefunction(request)
    return request
