"""A common interface to all supported HTTP client libraries and their adapters."""

import asyncio
import contextvars
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

import pytest

import waypost
from tests.support.waiting import TIMEOUT_S
from waypost._client.calls.reuse import reuse_of
from waypost._client.calls.router import close_shared_clients

CALLERS = ("httpx", "httpx async", "httpx2", "httpx2 async", "requests", "urllib3", "aiohttp")


class Response(NamedTuple):
    status: int
    text: str


Call = Callable[..., Awaitable[Response]]
"""Takes the method, the URL, and optionally a body and headers."""


@pytest.fixture(autouse=True)
def reset_shared_clients() -> Iterator[None]:
    """Close the clients that the adapters share. A ``conftest.py`` imports this fixture."""
    yield
    close_shared_clients()
    reuse_of.cache_clear()


@asynccontextmanager
async def caller(
    name: str,
    balancer: Any = None,
    *,
    ca: str = "",
    timeout: float = TIMEOUT_S,
    is_plain: bool = False,
    trust_env: bool = True,
) -> AsyncIterator[Call]:
    """Open a client with Waypost's adapter, or without it if ``is_plain`` is set."""
    library = import_module(name.split(maxsplit=1)[0])
    adapter = getattr(waypost, library.__name__)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca:
        tls.load_verify_locations(ca)
    options = {"timeout": timeout, "follow_redirects": True}
    if is_plain:
        client = _plain_client(name, library, timeout, tls, trust_env)
    elif name == "aiohttp":
        client = library.ClientSession(
            middlewares=[adapter.balanced(balancer)],
            timeout=library.ClientTimeout(timeout),
            trust_env=trust_env,
        )
    elif name == "requests":
        client = library.Session()
        client.mount("http://", adapter.Adapter(balancer, pool_maxsize=64))
        client.mount("https://", adapter.Adapter(balancer))
    elif name == "urllib3":
        client = adapter.PoolManager(balancer, ssl_context=tls, timeout=timeout, maxsize=64)
    elif name.endswith("async"):
        client = library.AsyncClient(
            transport=adapter.AsyncTransport(balancer, verify=tls), **options
        )
    else:
        client = library.Client(transport=adapter.Transport(balancer, verify=tls), **options)

    def blocking(method: str, url: str, body: Any = None, headers: Any = None) -> Response:
        request = partial(client.request, method, url, headers=headers)
        if name == "urllib3":
            response = request(body=body)
            return Response(response.status, response.data.decode())
        response = (
            request(data=body, timeout=timeout, verify=ca or True)
            if name == "requests"
            else request(content=body)
        )
        return Response(response.status_code, response.text)

    async def awaited(method: str, url: str, body: Any = None, headers: Any = None) -> Response:
        body = _asynchronous(body) if isinstance(body, Iterator) else body
        if name == "aiohttp":
            async with client.request(method, url, data=body, headers=headers, ssl=tls) as response:
                return Response(response.status, await response.text())
        response = await client.request(method, url, content=body, headers=headers)
        return Response(response.status_code, response.text)

    if hasattr(client, "__aenter__"):
        async with client:
            yield awaited
    else:
        with client, ThreadPoolExecutor(64) as threads:
            run = partial(asyncio.get_running_loop().run_in_executor, threads)
            yield lambda *arguments: run(contextvars.copy_context().run, blocking, *arguments)


def _plain_client(
    name: str, library: Any, timeout: float, tls: ssl.SSLContext, trust_env: bool
) -> Any:
    if name == "aiohttp":
        return library.ClientSession(timeout=library.ClientTimeout(timeout), trust_env=trust_env)
    if name == "requests":
        return library.Session()
    if name == "urllib3":
        return library.PoolManager(timeout=timeout, ssl_context=tls)
    kind = library.AsyncClient if name.endswith("async") else library.Client
    return kind(timeout=timeout, verify=tls, follow_redirects=True)


async def _asynchronous(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk
