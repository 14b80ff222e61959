"""Patches ``HTTPAdapter``, which custom adapters of requests also extend."""

import sys
import weakref
from functools import wraps
from typing import Any
from urllib.parse import urlsplit

from waypost.integrations._client_patches import (
    POOLS,
    balancer_for,
    is_service,
    require,
    with_method,
)
from waypost.integrations._patches import UnsupportedVersionError
from waypost.integrations.urllib3._client_patch import require_supported


def install(module: Any, registry: Any) -> None:
    try:
        require_supported(sys.modules["urllib3"])
    except UnsupportedVersionError:
        return  # The patch for urllib3 logs the warning.
    require(module, (2, 32, 3))

    kind = module.adapters.HTTPAdapter
    plain_send = kind.send
    plain_close = kind.close

    def by_name(
        adapter: Any,
        request: Any,
        stream: bool = False,
        timeout: Any = None,
        verify: Any = True,
        cert: Any = None,
        proxies: Any = None,  # noqa: ARG001
    ) -> Any:
        from waypost._calls.balancer import router_of
        from waypost._calls.instance_pools import InstancePools
        from waypost.integrations.requests._call import InstanceAdapter, send_by_name

        if (pools := adapter.__dict__.get(POOLS)) is None:
            make = with_method(InstanceAdapter, "send", plain_send)
            like = weakref.proxy(adapter)
            pools = adapter.__dict__.setdefault(POOLS, InstancePools(lambda _, to: make(to, like)))

        options = {"stream": stream, "timeout": timeout, "verify": verify, "cert": cert}
        return send_by_name(adapter, router_of(balancer_for(registry)), pools, request, options)

    @wraps(plain_send)
    def send(self: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        if (
            ".waypost" in str(request.url).lower()  # This is faster than parsing every URL.
            and is_service(urlsplit(str(request.url)).hostname)
            and not hasattr(self, "waypost_is_instance")
        ):
            return by_name(self, request, *arguments, **options)
        return plain_send(self, request, *arguments, **options)

    @wraps(plain_close)
    def close(self: Any) -> None:
        plain_close(self)
        if pools := self.__dict__.pop(POOLS, None):
            for pool in pools.take_all():
                pool.close()

    kind.send = send
    kind.close = close
