"""Adds a last middleware to every request of aiohttp, because any redirect may name a service.

A request takes so little CPU time that each additional coroutine would add about 0.5%. The
functions here therefore return their awaitables.
"""

import asyncio
import inspect
import sys
from functools import cache, wraps
from types import MethodType
from typing import Any

from waypost.integrations._client_patches import balancer_for, is_service, require


def install(module: Any, registry: Any) -> None:
    require(module, (3, 14, 1))
    kind = module.ClientSession
    if "_middlewares" not in kind.ATTRS:
        raise AttributeError("ClientSession has no attribute '_middlewares'")
    plain = kind._request
    plain_build = module.client.build_client_middlewares

    @cache
    def adapter() -> Any:
        from waypost.integrations.aiohttp._adapter import balanced

        return balanced(balancer_for(registry))

    def send(handler: Any, request: Any) -> Any:
        if is_service(request.url.raw_host) and not getattr(request, "waypost_attempt", None):
            return adapter()(request, handler)
        return handler(request)

    def middleware(request: Any, handler: Any) -> Any:
        return send(handler, request)

    alone = (middleware,)

    def build(handler: Any, middlewares: Any) -> Any:
        if middlewares is alone:
            return MethodType(send, handler)  # This is faster to create and call than a partial.
        return plain_build(handler, middlewares)

    @wraps(plain)
    def request(
        self: Any,
        method: str,
        str_or_url: Any,
        *,
        allow_redirects: bool = True,
        middlewares: Any = None,
        **options: Any,
    ) -> Any:
        own = self._middlewares if middlewares is None else middlewares
        chain = (*own, middleware) if own else alone
        if not options:  # Unpacking even an empty dictionary makes the call slower.
            return plain(
                self, method, str_or_url, allow_redirects=allow_redirects, middlewares=chain
            )
        options["allow_redirects"] = allow_redirects
        options["middlewares"] = chain
        return plain(self, method, str_or_url, **options)

    # ``mock.patch`` must still replace the method with an ``AsyncMock``.
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(request)
    else:
        vars(request)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    kind._request = request
    module.client.build_client_middlewares = build
