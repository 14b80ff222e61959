"""Patches urllib3, so that every pool can call hosts that end in ".waypost".

The patch is on the connection pools, because SDKs such as botocore call them without a manager. On
its first request, the pool for a service gets an attribute (named by ``POOLS``) that holds a pool
per instance. Those have the attribute ``waypost_is_instance``, so the patch lets their requests
pass.
"""

from functools import partial, wraps
from typing import Any

from waypost.integrations._client_patches import POOLS, balancer_for, is_service, require
from waypost.integrations._patches import UnsupportedVersionError
lazy from waypost._base.net.host_port import url_host
lazy from waypost.integrations._chosen_proxy import is_chosen
lazy from waypost.integrations.urllib3._patched_pool import open_by_name


def require_supported(module: Any) -> None:
    """Raise ``UnsupportedVersionError`` if urllib3 is too old, or a fork has replaced it."""
    require(module, oldest=(2, 0, 2))
    if hasattr(module, "backend"):  # Only the fork has this module, instead of ``http.client``.
        raise UnsupportedVersionError(
            f"Waypost cannot instrument this version of urllib3 ({module.__version__}), so urllib3 "
            "and requests cannot call hosts that end in .waypost. urllib3-future, which niquests "
            "installs, has replaced it. If the program needs such calls, set URLLIB3_NO_OVERRIDE=1."
        )


def _proxy_of(pool: Any) -> object:
    """Return the URL of a pool's HTTP or SOCKS proxy, or None."""
    if socks := pool.conn_kw.get("_socks_options"):
        return f"socks://{url_host(socks['proxy_host'].strip('[]'))}:{socks['proxy_port'] or ''}"
    return pool.proxy


def install(module: Any, registry: Any) -> None:
    require_supported(module)
    pool_class = module.HTTPConnectionPool
    manager_class = module.PoolManager
    proxy_manager_class = module.ProxyManager
    original_urlopen = pool_class.urlopen
    original_close = pool_class.close
    original_new_pool = manager_class._new_pool
    pool_through_proxy = proxy_manager_class.connection_from_host

    @wraps(original_urlopen)
    def urlopen(self: Any, *arguments: Any, **options: Any) -> Any:
        if (
            not is_service(self.host)
            or hasattr(self, "waypost_is_instance")
            or self.pool is None  # The pool is closed, so urllib3 raises its own error.
            or is_chosen(_proxy_of(self), self.scheme)
        ):
            return original_urlopen(self, *arguments, **options)
        return open_by_name(self, balancer_for(registry), original_urlopen, arguments, options)

    @wraps(original_close)
    def close(self: Any) -> None:
        original_close(self)
        if pools := self.__dict__.pop(POOLS, None):
            for pool in pools.take_all():
                pool.disconnect()

    @wraps(original_new_pool)
    def new_pool(self: Any, scheme: str, host: str, *arguments: Any, **options: Any) -> Any:
        pool = original_new_pool(self, scheme, host, *arguments, **options)
        if is_service(host):
            # An instance may declare TLS, but a pool for http:// lacks the manager's TLS settings.
            # Give the pool a factory for an HTTPS pool that has them.
            https_pool_class = self.pool_classes_by_scheme.get("https")
            if https_pool_class:
                pool.waypost_secure_pool = partial(https_pool_class, **self.connection_pool_kw)
        return pool

    @wraps(pool_through_proxy)
    def connection_from_host(
        self: Any,
        host: str | None,
        port: int | None = None,
        scheme: str | None = "http",
        *arguments: Any,
        **options: Any,
    ) -> Any:
        is_direct = is_service(host) and not is_chosen(self.proxy, scheme)
        find = manager_class.connection_from_host if is_direct else pool_through_proxy
        return find(self, host, port, scheme, *arguments, **options)

    pool_class.urlopen = urlopen
    pool_class.close = close
    manager_class._new_pool = new_pool
    proxy_manager_class.connection_from_host = connection_from_host
