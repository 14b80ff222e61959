"""Runs the local proxy in the test's process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import waypost
from waypost._apps.proxy.outbound.upstreams import open_fixed
from waypost._apps.proxy.server import Proxy


@asynccontextmanager
async def proxy_url(
    balancer: waypost.Balancer, service: str = "orders", **options: Any
) -> AsyncIterator[str]:
    """Yield the URL of a free port that leads to ``service``, which may have a scheme."""
    upstream = open_fixed(f"{service}:0")
    with Proxy([upstream], balancer, **options) as proxy:
        try:
            yield f"http://{upstream.address}"
        finally:
            proxy.stop()
            await asyncio.wrap_future(proxy.ended)
