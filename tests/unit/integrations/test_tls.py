"""Tests of calls to instances that use TLS."""

import asyncio
import importlib
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import Replicas, certified, replicas
from waypost._base.protocol.schemes import declares_tls
from waypost.model import Instance
from waypost.simple import ServiceConsumer, ServiceRegistry

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("waypost_registry")]
EVERY_CALLER = pytest.mark.parametrize("name", CALLERS)


@asynccontextmanager
async def mixed(folder: Path, **meta: str) -> AsyncIterator[tuple[Replicas, Replicas, Any, str]]:
    """Run one instance without TLS, and one with TLS and the given metadata."""
    ca, server = certified("orders", folder)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server)
    async with (
        replicas(count=1) as plain,
        replicas(count=1, tls=tls) as secure,
        waypost.connect() as registry,
    ):
        await registry.register("orders", port=plain.ports[0], id="plain")
        await registry.register("orders", port=secure.ports[0], id="secure", meta=meta)
        yield plain, secure, waypost.Balancer(registry, policy="round_robin"), str(ca)


@EVERY_CALLER
async def test_http_call_uses_tls_where_it_is_declared(name: str, tmp_path: Path) -> None:
    async with (
        mixed(tmp_path, scheme="https") as (plain, secure, balancer, ca),
        caller(name, balancer, ca=ca) as call,
    ):
        for _ in range(4):
            assert (await call("POST", "http://orders/", b"body")).status == 200

        assert len(plain.requests) == len(secure.requests) == 2


@EVERY_CALLER
async def test_http_call_verifies_the_certificate(name: str, tmp_path: Path) -> None:
    async with (
        mixed(tmp_path, scheme="https") as (plain, secure, balancer, _),
        caller(name, balancer) as call,
    ):
        for _ in range(2):
            await call("POST", "http://orders/", b"body")

        assert (len(plain.requests), len(secure.requests)) == (2, 0)


@EVERY_CALLER
async def test_https_call_keeps_tls_after_redirects(name: str, tmp_path: Path) -> None:
    async with (
        mixed(tmp_path, scheme="https") as (plain, secure, balancer, ca),
        caller(name, balancer, ca=ca) as call,
    ):
        secure.faults = ["http://orders/next", "http://orders:80/next", "http://orders/last"]
        with waypost.explain() as reports:
            assert (await call("GET", "https://orders/")).text.startswith("get /last")

        assert not plain.requests
        assert [len(report.attempts) for report in reports] == [1] * 4


@EVERY_CALLER
async def test_post_is_retried_after_a_failed_handshake(name: str, tmp_path: Path) -> None:
    async with (
        mixed(tmp_path) as (plain, secure, balancer, ca),
        caller(name, balancer, ca=ca) as call,
    ):
        plain.rejects_connections = True
        for _ in range(2):
            assert (await call("POST", "https://orders/", b"body")).status == 200

        assert secure.bodies == [b"body"] * 2


async def test_requests_http_mount_follows_redirect_to_tls(tmp_path: Path) -> None:
    import requests

    async with mixed(tmp_path, scheme="https") as (plain, secure, balancer, ca):
        plain.faults, secure.faults = ["/again"], ["https://orders/next"]
        with requests.Session() as session:
            session.mount("http://", waypost.requests.Adapter(balancer))
            response = await asyncio.to_thread(session.get, "http://orders/", verify=ca)

        assert response.status_code == 200
        assert not secure.faults


async def test_consumer_does_not_fail_over_from_tls_to_plaintext() -> None:
    import httpx2

    def call(ports: list[int]) -> None:
        with ServiceRegistry() as registry, ServiceConsumer("orders", registry) as consumer:
            registry.register("orders", f"https://127.0.0.1:{ports[1]}")
            url = consumer.get_service_url()
            registry.register("orders", f"http://127.0.0.1:{ports[0]}")
            with pytest.raises(httpx2.ConnectError):
                consumer.call_service(url)

    async with replicas(count=1, dead=1) as servers:
        await asyncio.to_thread(call, servers.ports)


@pytest.mark.parametrize(
    ("fields", "is_declared"),
    [
        ({}, False),
        ({"meta": {"scheme": "HTTPS"}}, True),
        ({"meta": {"secure": "true"}}, True),
        ({"ports": {"secure": 443}}, True),
        ({"ports": {"https": 443}}, True),
        ({"ports": {"secure": 8443}}, False),
        ({"ports": {"https": 443}, "meta": {"scheme": "http"}}, False),
    ],
)
def test_tls_declarations_of_other_registries(fields: dict[str, Any], is_declared: bool) -> None:
    assert declares_tls(Instance("orders", "a", "127.0.0.1", 443, **fields)) == is_declared


async def test_grpc_uses_tls_where_it_is_declared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, pem = certified("orders", tmp_path)
    # gRPC reads its default roots only once in a process.
    credentials = grpc.ssl_channel_credentials(ca.read_bytes())
    monkeypatch.setattr(grpc, "ssl_channel_credentials", lambda: credentials)
    server = grpc.aio.server()
    keys = grpc.ssl_server_credentials([(pem.read_bytes(), pem.read_bytes())])
    port = server.add_secure_port("127.0.0.1:0", keys)
    await server.start()
    try:
        async with waypost.connect() as registry:
            await registry.register("orders", port=port, meta={"scheme": "https"})
            async with waypost.grpc.aio.channel("orders", waypost.Balancer(registry)) as channel:
                with pytest.raises(grpc.RpcError) as raised:
                    await channel.unary_unary("/shop.Orders/Missing")(b"")
    finally:
        await server.stop(None)

    assert raised.value.code() == grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize("is_trusted", [True, False])
@pytest.mark.parametrize("name", ["httpx", "httpx2"])
async def test_httpx_verifies_with_the_default_certificates(
    name: str, is_trusted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library, adapter = importlib.import_module(name), getattr(waypost, name)
    async with mixed(tmp_path, scheme="https") as (_, secure, balancer, ca):
        if is_trusted:
            monkeypatch.setenv("SSL_CERT_FILE", ca)
        with library.Client(transport=adapter.Transport(balancer)) as client:
            for _ in range(2):
                await asyncio.to_thread(client.post, "http://orders/")
        async with library.AsyncClient(transport=adapter.AsyncTransport(balancer)) as client:
            for _ in range(2):
                await client.post("http://orders/")

        assert len(secure.requests) == (2 if is_trusted else 0)
