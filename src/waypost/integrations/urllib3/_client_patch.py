"""Patches urllib3's connection pools, because SDKs such as botocore call them directly."""

from functools import partial, wraps
from typing import Any

from waypost.integrations._client_patches import POOLS, balancer_for, is_service, require
from waypost.integrations._patches import UnsupportedVersionError


def require_supported(module: Any) -> None:
    """Raise ``UnsupportedVersionError`` if urllib3 is too old, or a fork has replaced it."""
    require(module, (2, 0, 2))
    if hasattr(module, "backend"):  # Only the fork has this module, instead of ``http.client``.
        raise UnsupportedVersionError(
            f"Waypost cannot instrument this version of urllib3 ({module.__version__}), so urllib3 "
            "and requests cannot call hosts that end in .waypost. urllib3-future, which niquests "
            "installs, has replaced it. If the program needs such calls, set URLLIB3_NO_OVERRIDE=1."
        )


def install(module: Any, registry: Any) -> None:
    require_supported(module)
    kind = module.HTTPConnectionPool
    manager = module.PoolManager
    proxy = module.ProxyManager
    plain_urlopen = kind.urlopen
    plain_close = kind.close
    plain_new_pool = manager._new_pool
    through_proxy = proxy.connection_from_host

    @wraps(plain_urlopen)
    def urlopen(self: Any, *arguments: Any, **options: Any) -> Any:
        if not is_service(self.host) or hasattr(self, "waypost_is_instance") or self.pool is None:
            return plain_urlopen(self, *arguments, **options)
        from waypost.integrations.urllib3._patched_pool import open_by_name

        return open_by_name(self, balancer_for(registry), plain_urlopen, arguments, options)

    @wraps(plain_close)
    def close(self: Any) -> None:
        plain_close(self)
        if pools := self.__dict__.pop(POOLS, None):
            for pool in pools.take_all():
                pool.disconnect()

    @wraps(plain_new_pool)
    def new_pool(self: Any, scheme: str, host: str, *arguments: Any, **options: Any) -> Any:
        pool = plain_new_pool(self, scheme, host, *arguments, **options)
        if is_service(host) and (secure := self.pool_classes_by_scheme.get("https")):
            # An instance may declare TLS, but a pool for http:// lacks the manager's TLS settings.
            pool.waypost_secure_pool = partial(secure, **self.connection_pool_kw)
        return pool

    @wraps(through_proxy)
    def connection_from_host(self: Any, host: str | None, *arguments: Any, **options: Any) -> Any:
        find = manager.connection_from_host if is_service(host) else through_proxy
        return find(self, host, *arguments, **options)

    kind.urlopen = urlopen
    kind.close = close
    manager._new_pool = new_pool
    proxy.connection_from_host = connection_from_host
