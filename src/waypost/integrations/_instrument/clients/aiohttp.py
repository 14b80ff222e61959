"""Adds a last middleware to every request of aiohttp, because any redirect may name a service.

A request takes so little CPU time that each additional coroutine would add about 0.5%. The
functions here therefore return their awaitables.
"""

import asyncio
import inspect
import sys
from functools import cache, partial, wraps
from typing import Any

from waypost.integrations._instrument.clients import balancer_for, is_service, require


def install(module: Any, registry: Any) -> None:
    require(module, (3, 14, 1))
    kind = module.ClientSession
    if "_middlewares" not in kind.ATTRS:
        raise AttributeError("ClientSession has no attribute '_middlewares'")
    plain, plain_build = kind._request, module.client.build_client_middlewares

    @cache
    def adapter() -> Any:
        from waypost.integrations.aiohttp import balanced

        return balanced(balancer_for(registry))

    def send(handler: Any, request: Any) -> Any:
        if is_service(request.url.raw_host) and not getattr(request, "waypost_attempt", None):
            return adapter()(request, handler)
        return handler(request)

    def middleware(request: Any, handler: Any) -> Any:
        return send(handler, request)

    alone = (middleware,)

    def build(handler: Any, middlewares: Any) -> Any:
        return partial(send, handler) if middlewares is alone else plain_build(handler, middlewares)

    @wraps(plain)
    def request(self: Any, method: str, str_or_url: Any, **options: Any) -> Any:
        if (own := options.get("middlewares")) is None:
            own = self._middlewares
        options["middlewares"] = (*own, middleware) if own else alone
        return plain(self, method, str_or_url, **options)

    # ``mock.patch`` must still replace the method with an ``AsyncMock``.
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(request)
    else:
        vars(request)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    kind._request, module.client.build_client_middlewares = request, build
