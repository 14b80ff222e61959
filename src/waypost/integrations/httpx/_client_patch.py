"""Patches the network transports of httpx and httpx2, which custom transports extend or wrap."""

from functools import wraps
from typing import Any, Final

from waypost.integrations._client_patches import (
    POOLS,
    balancer_for,
    is_service,
    require,
    with_method,
)

_OPTIONS: Final = "http1", "http2", "uds", "local_address", "retries", "socket_options"
_LIMITS: Final = "max_connections", "max_keepalive_connections", "keepalive_expiry"


def install(module: Any, registry: Any) -> None:
    require(module, (0, 25, 1))
    sync = module.HTTPTransport
    aio = module.AsyncHTTPTransport
    plain_sync = sync.handle_request
    plain_async = aio.handle_async_request

    @wraps(plain_sync)
    def handle_request(self: Any, request: Any) -> Any:
        if is_service(request.url.raw_host.decode()):
            kind = with_method(sync, "handle_request", plain_sync)
            if adapter := _adapter_of(self, kind, module, registry):
                return adapter.handle_request(request)
        return plain_sync(self, request)

    @wraps(plain_async)
    async def handle_async_request(self: Any, request: Any) -> Any:
        if is_service(request.url.raw_host.decode()):
            kind = with_method(aio, "handle_async_request", plain_async)
            if adapter := _adapter_of(self, kind, module, registry):
                return await adapter.handle_async_request(request)
        return await plain_async(self, request)

    sync.close = _closing(sync.close)
    sync.__exit__ = _closing(sync.__exit__)
    aio.aclose = _async_closing(aio.aclose)
    aio.__aexit__ = _async_closing(aio.__aexit__)
    sync.handle_request = handle_request
    aio.handle_async_request = handle_async_request


def _adapter_of(transport: Any, kind: Any, module: Any, registry: Any) -> Any:
    """Return an adapter with a transport's settings, or None to send the request as usual."""
    adapter = transport.__dict__.get(POOLS)
    if adapter or hasattr(transport, "waypost_is_instance"):
        return adapter

    from waypost.integrations._library_changes import warn_of_missing
    from waypost.integrations.httpx._transports import transport_over

    try:
        pool = transport._pool
        options = {name: getattr(pool, f"_{name}") for name in _OPTIONS}
        options["limits"] = module.Limits(**{name: getattr(pool, f"_{name}") for name in _LIMITS})
        options["verify"] = pool._ssl_context or True
        backend = pool._network_backend
    except AttributeError as error:
        attribute = f"{type(error.obj).__name__}.{error.name}"
        warn_of_missing(module, attribute, "hosts that end in .waypost are not called by name")
        return None

    def make(**settings: Any) -> Any:
        inner = kind(**settings)
        inner._pool._network_backend = backend  # A custom backend may forbid some addresses.
        return inner

    is_async = isinstance(transport, module.AsyncHTTPTransport)
    adapter = transport_over(module, make, balancer_for(registry), is_async=is_async, **options)
    return transport.__dict__.setdefault(POOLS, adapter)


def _closing(plain: Any) -> Any:
    @wraps(plain)
    def close(self: Any, *arguments: Any, **options: Any) -> None:
        plain(self, *arguments, **options)
        if adapter := self.__dict__.pop(POOLS, None):
            adapter.close()

    return close


def _async_closing(plain: Any) -> Any:
    @wraps(plain)
    async def close(self: Any, *arguments: Any, **options: Any) -> None:
        await plain(self, *arguments, **options)
        if adapter := self.__dict__.pop(POOLS, None):
            await adapter.aclose()

    return close
