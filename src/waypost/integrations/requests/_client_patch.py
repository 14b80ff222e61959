"""Patches requests, so that every session can call hosts that end in ".waypost".

The patch is on ``HTTPAdapter``, which custom adapters also extend. On its first request to a
service, an adapter gets an attribute (named by ``POOLS``) that holds one ``InstanceAdapter`` per
instance. Those have the attribute ``waypost_is_instance``, so the patch lets their requests pass.
"""

import sys
import weakref
from functools import partial, wraps
from typing import Any
from urllib.parse import urlsplit

from waypost.integrations import REDIRECTED_BY
from waypost.integrations._client_patches import (
    POOLS,
    balancer_for,
    is_service,
    require,
    with_method,
)
from waypost.integrations._patches import UnsupportedVersionError
from waypost.integrations.requests._sessions import annotate_requests
from waypost.integrations.urllib3._client_patch import require_supported
lazy from waypost._client.calls.balancer import router_of
lazy from waypost._client.calls.instance_pools import InstancePools
lazy from waypost._client.calls.redirects import refusal_of_redirect
lazy from waypost.integrations.requests._call import InstanceAdapter, send_by_name


def install(module: Any, registry: Any) -> None:
    try:
        require_supported(sys.modules["urllib3"])
    except UnsupportedVersionError:
        return  # The patch for urllib3 logs the warning.
    annotate_requests(module.Session)
    try:
        require(module, oldest=(2, 32, 3))
    except UnsupportedVersionError:
        _check_redirects_only(module, registry)
        raise

    adapter_class = module.adapters.HTTPAdapter
    original_send = adapter_class.send
    original_close = adapter_class.close

    def send_to_service(
        adapter: Any,
        request: Any,
        stream: bool = False,
        timeout: Any = None,
        verify: Any = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> Any:
        pools = adapter.__dict__.get(POOLS)
        if pools is None:
            # Attempts bypass any later patch of ``send``, so a tracer sees each request only once.
            unpatched_class = with_method(InstanceAdapter, "send", original_send)
            parent = weakref.proxy(adapter)  # A cycle would keep a dropped adapter's pools open.
            new_pools = InstancePools(lambda _, destination: unpatched_class(destination, parent))
            pools = adapter.__dict__.setdefault(POOLS, new_pools)  # Another thread may be faster.

        options = {"stream": stream, "timeout": timeout, "verify": verify, "cert": cert}
        router = router_of(balancer_for(registry))
        send_as_usual = partial(original_send, adapter)
        return send_by_name(adapter, router, pools, request, options, proxies, send_as_usual)

    @wraps(original_send)
    def send(self: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        if (
            ".waypost" in str(request.url).lower()  # This is faster than parsing every URL.
            and is_service(urlsplit(str(request.url)).hostname)
            and not hasattr(self, "waypost_is_instance")
        ):
            return send_to_service(self, request, *arguments, **options)
        return original_send(self, request, *arguments, **options)

    @wraps(original_close)
    def close(self: Any) -> None:
        original_close(self)
        if pools := self.__dict__.pop(POOLS, None):
            for pool in pools.take_all():
                pool.close()

    adapter_class.send = send
    adapter_class.close = close


def _check_redirects_only(module: Any, registry: Any) -> None:
    """Guard an old version, which reaches services through the patch of urllib3."""
    original_send = module.adapters.HTTPAdapter.send

    @wraps(original_send)
    def send(self: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        source = getattr(request, REDIRECTED_BY, None)
        if source and is_service(host := urlsplit(str(request.url)).hostname or ""):
            router = router_of(balancer_for(registry))
            if refusal := refusal_of_redirect(router, source, host):
                raise module.ConnectionError(refusal, request=request)
        return original_send(self, request, *arguments, **options)

    module.adapters.HTTPAdapter.send = send
