"""Ordinary HTTP clients whose libraries are patched, and the service that they call."""

import asyncio
import ssl
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

import aiohttp
import httpx
import httpx2
import pytest
import requests
import urllib3

import waypost
from tests.support.callers import Call, Response, caller
from tests.support.replicas import Replicas, replicas
from tests.support.waiting import TIMEOUT_S
from waypost.integrations._client_patches import balancer_for
from waypost.integrations._patches import CLIENT_PATCHES

URL = "http://orders.waypost/"


@pytest.fixture(autouse=True)
def restore_libraries() -> Iterator[None]:
    owners = [
        *(aiohttp.client, aiohttp.ClientSession, requests.adapters.HTTPAdapter),
        *(httpx.HTTPTransport, httpx.AsyncHTTPTransport),
        *(httpx2.HTTPTransport, httpx2.AsyncHTTPTransport),
        *(httpx, httpx._api, httpx2, httpx2._api),
        *(urllib3.HTTPConnectionPool, urllib3.PoolManager, urllib3.ProxyManager),
        *(urllib.request, urllib.request.AbstractHTTPHandler, urllib.request.HTTPRedirectHandler),
    ]
    saved = [(owner, *member) for owner in owners for member in vars(owner).items()]
    yield
    for owner, name, value in saved:
        if vars(owner)[name] is not value:
            setattr(owner, name, value)
    balancer_for.cache_clear()


def patch() -> None:
    for library, name in CLIENT_PATCHES.items():
        if "grpc" not in name:  # CPython cannot restore an inherited ``__new__``.
            import_module(f"waypost.integrations.{name}").install(import_module(library), None)


@asynccontextmanager
async def orders(
    *faults: str, count: int = 2, tls: Any = None, host: str = "127.0.0.1"
) -> AsyncIterator[Replicas]:
    async with replicas(*faults, count=count, tls=tls) as group, waypost.connect() as registry:
        for port in group.ports:
            meta = {"scheme": "https"} if tls else {}
            await registry.register("orders", host=host, port=port, meta=meta)
        yield group


@asynccontextmanager
async def client(name: str, ca: str = "", timeout: float = TIMEOUT_S) -> AsyncIterator[Call]:
    """Create an ordinary client, and only then patch its library."""
    if name != "urllib":
        async with caller(name, ca=ca, timeout=timeout, is_plain=True) as call:
            patch()
            yield call
        return
    tls = ssl.create_default_context(cafile=ca) if ca else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    opener = urllib.request.build_opener(urllib.request.HTTPSHandler(context=tls))

    def send(method: str, url: str, body: Any = None) -> Response:
        with opener.open(urllib.request.Request(url, body, method=method), None, timeout) as reply:
            return Response(reply.status, reply.read().decode())

    patch()
    yield lambda *arguments: asyncio.to_thread(send, *arguments)
