"""Adds a last middleware to every request of aiohttp, because any redirect may name a service."""

from functools import cache, wraps
from typing import Any

from waypost.integrations._instrument.clients import balancer_for, is_service, require


def install(module: Any, registry: Any) -> None:
    require(module, (3, 14, 1))
    kind = module.ClientSession
    if "_middlewares" not in kind.ATTRS:
        raise AttributeError("ClientSession has no attribute '_middlewares'")
    plain = kind._request

    @cache
    def adapter() -> Any:
        from waypost.integrations.aiohttp import balanced

        return balanced(balancer_for(registry))

    def middleware(request: Any, handler: Any) -> Any:  # Another coroutine would cost CPU time.
        if is_service(request.url.raw_host) and not getattr(request, "waypost_attempt", None):
            return adapter()(request, handler)
        return handler(request)

    @wraps(plain)
    async def request(self: Any, method: str, str_or_url: Any, **options: Any) -> Any:
        if (own := options.get("middlewares")) is None:
            own = self._middlewares
        options["middlewares"] = (*own, middleware) if own else (middleware,)
        return await plain(self, method, str_or_url, **options)

    kind._request = request
