"""Tests of transports that are given to a client of the other httpx library or kind."""

import asyncio
from importlib import import_module
from typing import Any

import pytest

import waypost
from tests.support.replicas import replicas
from tests.support.waiting import wait_until


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
@pytest.mark.parametrize("adapter", ["httpx", "httpx2"])
@pytest.mark.parametrize("kind", ["Transport", "AsyncTransport"])
async def test_any_transport_serves_any_client(library: str, adapter: str, kind: str) -> None:
    module, make = import_module(library), getattr(getattr(waypost, adapter), kind)

    def blocking(transport: Any) -> list[Any]:
        with module.Client(transport=transport) as client:
            return [client.post(url) for url in urls]

    async with replicas("events") as servers:
        urls = "http://orders/", f"http://127.0.0.1:{servers.ports[0]}/"
        responses = await asyncio.to_thread(blocking, make(servers.balancer(), verify=False))
        async with module.AsyncClient(transport=make(servers.balancer(), verify=False)) as client:
            responses += [await client.get(url) for url in urls]

        assert [(type(each), each.status_code) for each in responses] == [
            (module.Response, 200)
        ] * 4
        await wait_until(lambda: not servers.connections, "all connections are closed")


def test_request_of_an_unknown_library_is_refused() -> None:
    with waypost.httpx.Transport() as transport, pytest.raises(TypeError, match="httpx or httpx2"):
        transport.handle_request(object())
