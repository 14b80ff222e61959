"""Calls ``orders.waypost`` with every HTTP client, and ``echo.waypost`` with both gRPC channels.

The tests start programs that import this module, so it imports each library only when needed.
"""

import asyncio
from importlib import import_module


def call_blocking(url: str = "http://orders.waypost/") -> dict[str, bytes]:
    """Return the response body for each library."""
    with import_module("urllib.request").urlopen(url) as response:
        bodies = {"urllib": response.read()}
    bodies["urllib3"] = import_module("urllib3").request("GET", url).data
    for name in ("requests", "httpx", "httpx2"):
        bodies[name] = import_module(name).get(url, verify=False).content
    return bodies


def call_async(url: str = "http://orders.waypost/") -> dict[str, bytes]:
    """Return the response body for each library."""
    import aiohttp
    import httpx

    async def call() -> dict[str, bytes]:
        async with aiohttp.ClientSession() as session, httpx.AsyncClient(verify=False) as client:
            body = await (await session.get(url)).read()
            return {"aiohttp": body, "httpx async": (await client.get(url)).content}

    return asyncio.run(call())


def call_grpc(target: str = "echo.waypost:50051") -> None:
    import grpc

    async def call() -> None:
        async with grpc.aio.insecure_channel(target) as channel:
            assert await channel.unary_unary("/t.T/Get")(b"x") == b"x"

    with grpc.insecure_channel(target) as channel:
        assert channel.unary_unary("/t.T/Get")(b"x") == b"x"
    asyncio.run(call())
