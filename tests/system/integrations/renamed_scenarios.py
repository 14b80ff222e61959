"""The calls that must stay safe after ``renamed.py`` has edited a library."""

import asyncio
import os
import ssl
import tempfile
from pathlib import Path

import pytest

import waypost
from tests.support.callers import caller
from tests.support.grpc_replicas import call_grpc, grpc_replicas
from tests.support.replicas import certified, replicas

URL = "http://orders/items"


async def retried_reads(name: str) -> None:
    async with replicas("503") as servers, caller(name, servers.balancer()) as call:
        for _ in range(10):
            assert (await call("GET", URL)).status == 200


async def named_instance(name: str) -> None:
    async with replicas(count=2) as servers:
        addresses = ",".join(f"localhost:{port}" for port in servers.ports)
        async with caller(name, waypost.Balancer(f"static:orders={addresses}")) as call:
            for _ in range(10):
                assert (await call("GET", URL)).status == 200


async def other_host_uses_proxy(name: str) -> None:
    async with replicas(count=1) as proxy:
        os.environ.update(http_proxy=f"http://127.0.0.1:{proxy.ports[0]}", no_proxy="")
        async with caller(name, proxy.balancer()) as call:
            for _ in range(2):
                response = await call("GET", "http://other.invalid/")
                assert response.text.startswith("get http://other.invalid/")


async def spent_body_is_not_repeated() -> None:
    import aiohttp

    async with replicas("closes", "closes") as servers:
        async with caller("aiohttp", servers.balancer()) as call:
            for _ in range(2):
                with pytest.raises(aiohttp.ClientConnectionError):
                    await call("PUT", URL, iter([b"data"]))
        assert len(servers.bodies) == 2


async def truncated_response_fails() -> None:
    import aiohttp

    async with replicas("breaks off") as servers, caller("aiohttp", servers.balancer()) as call:
        with pytest.raises(aiohttp.ClientPayloadError):
            await call("GET", URL)
        assert (await call("GET", URL)).status == 200


async def redirect_keeps_tls() -> None:
    with tempfile.TemporaryDirectory() as folder:
        ca, certificate = certified("orders", Path(folder))
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate)
        async with (
            replicas("http://orders/next", tls=tls) as servers,
            caller("aiohttp", servers.balancer(), ca=str(ca)) as call,
        ):
            assert (await call("GET", "https://orders/")).text.startswith("get /next")


async def grpc_write_is_not_repeated() -> None:
    import grpc

    # The server's error has the text of a failed connection.
    async with grpc_replicas("UNAVAILABLE") as servers:
        balancer = servers.balancer(idempotent=["/t.T/Get"])
        assert await call_grpc("blocking", balancer, "Post") is grpc.StatusCode.UNAVAILABLE
        assert len(servers.bodies) == 1
        for _ in range(2):
            assert await call_grpc("blocking", balancer, "Get") == b"x"
        with waypost.grpc.channel("orders", balancer) as channel:
            stream = channel.stream_stream("/t.T/Many")
            assert await asyncio.to_thread(lambda: list(stream(iter([b"x"])))) == [b"x"]
