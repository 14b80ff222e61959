"""Tests of connect timeouts and of the reuse of connections."""

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import grpc
import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import replicas
from waypost._client.calls import reuse

pytestmark = pytest.mark.slow

EVERY_CALLER = pytest.mark.parametrize("name", CALLERS)
URL = "http://orders/"


@pytest.fixture
def unreachable_port() -> Iterator[int]:
    """Return a port that drops connection attempts, because its accept queue is full."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(listener.getsockname()))
        yield listener.getsockname()[1]


@EVERY_CALLER
async def test_no_post_is_lost_if_server_closes_after_streams(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reuse, "WATCH_S", 30)
    async with (
        replicas(*["events, then closes"] * 5, count=1) as servers,
        caller(name, servers.balancer()) as call,
    ):
        for _ in range(5):
            assert (await call("POST", URL, b"body")).text == "a"

        if name in ("httpx", "httpx2"):  # Their pools could pass a closed socket to another thread.
            assert "connection: close" in (await call("POST", URL, b"body")).text


@EVERY_CALLER
async def test_one_lost_post_stops_reuse_after_chunked_responses(name: str) -> None:
    async with (
        replicas("chunks", "closes", "chunks", "chunks", count=1) as servers,
        caller(name, servers.balancer()) as call,
    ):
        for _ in range(5):
            await asyncio.gather(call("POST", URL, b"body"), return_exceptions=True)

        assert servers.accepted == 4


@EVERY_CALLER
async def test_chunked_error_response_is_retried(name: str) -> None:
    """httpx 0.28 only closes a response whose stream has one of its own stream types."""
    async with replicas("chunks 503") as servers, caller(name, servers.balancer()) as call:
        assert "get /" in (await call("GET", URL)).text


@EVERY_CALLER
async def test_connection_is_reused_after_streams_if_kept_open(name: str) -> None:
    async with (
        replicas(*["events"] * 5, count=1) as servers,
        caller(name, servers.balancer()) as call,
    ):
        for _ in range(5):
            assert (await call("POST", URL, b"body")).text == "a"

        assert servers.accepted == 1


@EVERY_CALLER
async def test_upload_is_retried_after_connect_timeout(
    name: str, unreachable_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._client.calls.call.CONNECT_S", 0.1)
    async with replicas(count=1) as servers:
        addresses = f"localhost:{unreachable_port},localhost:{servers.ports[0]}"
        balancer = waypost.Balancer(f"static:orders={addresses}", policy="round_robin")
        async with caller(name, balancer, timeout=3_600) as call:
            for _ in range(2):
                assert (await call("POST", URL, bytes(100_000))).status == 200


@pytest.fixture
def slow_name_server(monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = socket.getaddrinfo

    def look_up_slowly(host: Any, *arguments: Any, **options: Any) -> Any:
        # The lookup takes longer than CONNECT_S.
        time.sleep(0.6 if host in ("localhost", b"localhost") else 0)
        return look_up(host, *arguments, **options)

    monkeypatch.setattr("waypost._client.calls.call.CONNECT_S", 0.5)
    monkeypatch.setattr(socket, "getaddrinfo", look_up_slowly)


@EVERY_CALLER
@pytest.mark.usefixtures("slow_name_server")
async def test_slow_name_lookup_is_not_a_connect_timeout(name: str) -> None:
    async with replicas() as servers:
        addresses = ",".join(f"localhost:{port}" for port in servers.ports)
        async with caller(name, waypost.Balancer(f"static:orders={addresses}")) as call:
            with waypost.explain() as reports:
                await call("POST", URL, b"body")

    assert len(reports[0].attempts) == 1


@pytest.mark.usefixtures("slow_name_server")
async def test_slow_name_lookup_is_not_a_connect_timeout_of_call_service() -> None:
    def count_attempts(addresses: str) -> int:
        with (
            waypost.ServiceRegistry(f"static:orders={addresses}") as registry,
            waypost.ServiceConsumer("orders", registry) as consumer,
            waypost.explain() as reports,
        ):
            consumer.call_service(consumer.get_service_url(), "POST", content=b"body")
        return len(reports[0].attempts)

    async with replicas() as servers:
        addresses = ",".join(f"localhost:{port}" for port in servers.ports)
        assert await asyncio.to_thread(count_attempts, addresses) == 1


async def test_grpc_leaves_an_unreachable_instance(unreachable_port: int) -> None:
    server = grpc.aio.server()
    addresses = f"127.0.0.1:{unreachable_port},127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    balancer = waypost.Balancer(f"static:orders={addresses}", policy="round_robin")
    await server.start()
    try:
        async with waypost.grpc.aio.channel("orders", balancer) as channel:
            for _ in range(2):
                # The deadline is shorter than gRPC's own connect timeout of 20 s.
                with pytest.raises(grpc.RpcError) as raised:
                    await channel.unary_unary("/shop.Orders/Missing")(b"", timeout=15)
                assert raised.value.code() == grpc.StatusCode.UNIMPLEMENTED
    finally:
        await server.stop(None)
