"""Patches httpx and httpx2, so that every client can call hosts that end in ".waypost".

The patch is on the libraries' network transports, which custom transports extend or wrap. On its
first request to a service, a transport gets an adapter from ``_transports`` with the same settings.
The transport stores the adapter in an attribute, and closes it when it is closed itself.

The functions that need no client, such as ``httpx.get``, are patched too, but only for speed.
"""

from functools import cache, partial, wraps
from typing import Any, Final

from waypost.integrations._client_patches import (
    POOLS,
    balancer_for,
    is_service,
    require,
    with_method,
)
from waypost.integrations.httpx._internals import IGNORES_ENVIRONMENT, annotate_requests
lazy from waypost._base.net.host_port import url_host
lazy from waypost.integrations._chosen_proxy import is_chosen
lazy from waypost.integrations._library_changes import warn_of_missing
lazy from waypost.integrations.httpx._deferred_context import DeferredContext
lazy from waypost.integrations.httpx._transports import transport_over

_POOL_OPTIONS: Final = "http1", "http2", "uds", "local_address", "retries", "socket_options"
# httpcore's pool stores these options and limits in attributes with a leading underscore.
_POOL_LIMITS: Final = "max_connections", "max_keepalive_connections", "keepalive_expiry"


def install(module: Any, registry: Any) -> None:
    require(module, (0, 25, 1))
    annotate_requests(module)
    sync_class = module.HTTPTransport
    async_class = module.AsyncHTTPTransport
    original_handle = sync_class.handle_request
    original_handle_async = async_class.handle_async_request

    @wraps(original_handle)
    def handle_request(self: Any, request: Any) -> Any:
        if is_service(request.url.raw_host.decode()) and not _has_chosen_proxy(self, request):
            unpatched_class = with_method(sync_class, "handle_request", original_handle)
            if adapter := _adapter_of(self, unpatched_class, module, registry):
                return adapter.handle_request(request)
        return original_handle(self, request)

    @wraps(original_handle_async)
    async def handle_async_request(self: Any, request: Any) -> Any:
        if is_service(request.url.raw_host.decode()) and not _has_chosen_proxy(self, request):
            unpatched_class = with_method(
                async_class, "handle_async_request", original_handle_async
            )
            if adapter := _adapter_of(self, unpatched_class, module, registry):
                return await adapter.handle_async_request(request)
        return await original_handle_async(self, request)

    sync_class.__init__ = _noting_trust(sync_class.__init__)
    async_class.__init__ = _noting_trust(async_class.__init__)
    sync_class.close = _also_closing_adapter(sync_class.close)
    sync_class.__exit__ = _also_closing_adapter(sync_class.__exit__)
    async_class.aclose = _also_closing_async_adapter(async_class.aclose)
    async_class.__aexit__ = _also_closing_async_adapter(async_class.__aexit__)
    sync_class.handle_request = handle_request
    async_class.handle_async_request = handle_async_request

    for name in "request", "stream":
        original = getattr(module._api, name)
        replacement = _deferring_certificates(original, module)
        setattr(module._api, name, replacement)  # ``get`` and the others look ``request`` up here.
        if getattr(module, name) is original:
            setattr(module, name, replacement)


def _deferring_certificates(original: Any, module: Any) -> Any:
    """Make a call to a service load the default certificates only if a connection needs them.

    ``original`` creates a client for one request, and loading them is 95% of such a call's cost.
    """

    @wraps(original)
    def call(method: Any, url: Any, **options: Any) -> Any:
        is_default = options.get("verify", True) is True and not options.get("cert")
        if is_default and ".waypost" in str(url).lower() and is_service(module.URL(url).host):
            create = partial(module.create_ssl_context, trust_env=options.get("trust_env", True))
            options["verify"] = DeferredContext(cache(create))
        return original(method, url, **options)

    return call


def _adapter_of(transport: Any, unpatched_class: Any, module: Any, registry: Any) -> Any:
    """Return an adapter with a transport's settings, or None to send the request as usual.

    The adapter reaches each instance through an object of ``unpatched_class``. That object gets no
    adapter of its own, because ``InstanceTransport`` sets ``waypost_is_instance`` on it.
    """
    adapter = transport.__dict__.get(POOLS)
    if adapter or hasattr(transport, "waypost_is_instance"):
        return adapter

    try:
        pool = transport._pool
        options = {name: getattr(pool, f"_{name}") for name in _POOL_OPTIONS}
        limits = {name: getattr(pool, f"_{name}") for name in _POOL_LIMITS}
        options["limits"] = module.Limits(**limits)
        options["verify"] = pool._ssl_context or True
        backend = pool._network_backend
    except AttributeError as error:
        attribute = f"{type(error.obj).__name__}.{error.name}"
        warn_of_missing(module, attribute, "hosts that end in .waypost are not called by name")
        return None

    def make_transport(**settings: Any) -> Any:
        inner = unpatched_class(**settings)
        inner._pool._network_backend = backend  # A custom backend may forbid some addresses.
        return inner

    is_async = isinstance(transport, module.AsyncHTTPTransport)
    adapter = transport_over(
        module, make_transport, balancer_for(registry), is_async=is_async, **options
    )
    return transport.__dict__.setdefault(POOLS, adapter)


def _noting_trust(original_init: Any) -> Any:
    """Make a transport keep its ``trust_env``, which the libraries use only for certificates."""

    @wraps(original_init)
    def init(self: Any, *arguments: Any, **options: Any) -> None:
        original_init(self, *arguments, **options)
        self.waypost_trusts_env = options.get("trust_env", True)

    return init


def _has_chosen_proxy(transport: Any, request: Any) -> bool:
    pool = getattr(transport, "_pool", None)  # If it is missing, ``_adapter_of`` warns.
    proxy = getattr(pool, "_proxy_url", None)
    if proxy is None:
        return False

    url = f"{proxy.scheme.decode()}://{url_host(proxy.host.decode())}:{proxy.port or ''}"
    client_trusts_env = IGNORES_ENVIRONMENT not in request.extensions
    trusts_env = client_trusts_env and getattr(transport, "waypost_trusts_env", True)
    return is_chosen(url, request.url.scheme, trusts_env=trusts_env)


def _also_closing_adapter(original_close: Any) -> Any:
    @wraps(original_close)
    def close(self: Any, *arguments: Any, **options: Any) -> None:
        original_close(self, *arguments, **options)
        if adapter := self.__dict__.pop(POOLS, None):
            adapter.close()

    return close


def _also_closing_async_adapter(original_close: Any) -> Any:
    @wraps(original_close)
    async def close(self: Any, *arguments: Any, **options: Any) -> None:
        await original_close(self, *arguments, **options)
        if adapter := self.__dict__.pop(POOLS, None):
            await adapter.aclose()

    return close
