"""Tests of calls by name under tracers, test tools and libraries that wrap a client."""

import asyncio
import time
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import grpc
import pytest
import requests

import waypost
from tests.support.grpc_replicas import grpc_replicas
from tests.support.replicas import replicas
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.slow


class Tracer(grpc.UnaryUnaryClientInterceptor, grpc.UnaryStreamClientInterceptor):
    def __init__(self) -> None:
        self.methods: list[str] = []

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        self.methods.append(details.method)
        return continuation(details, request)

    def intercept_unary_stream(
        self, continuation: Any, details: Any, request: Any
    ) -> Iterator[bytes]:
        self.methods.append(details.method)
        yield from continuation(details, request)  # OpenTelemetry also returns a generator.


async def test_tracer_that_patches_grpc_sees_each_call_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tracer, create = Tracer(), grpc.insecure_channel

    def traced(*arguments: Any, **options: Any) -> grpc.Channel:
        return grpc.intercept_channel(create(*arguments, **options), tracer)

    monkeypatch.setattr(grpc, "insecure_channel", traced)
    async with grpc_replicas("hangs", dead=1) as servers:
        balancer = servers.balancer(idempotent=["*/Get"], attempt_timeout=1)
        with waypost.grpc.channel("orders", balancer) as channel:
            assert await asyncio.to_thread(channel.unary_unary("/t.T/Get"), b"x", TIMEOUT_S) == b"x"
            stream = channel.unary_stream("/t.T/Twice")(b"x")
            assert await asyncio.to_thread(list, stream) == [b"x", b"x"]

    assert tracer.methods == ["/t.T/Get", "/t.T/Twice"]


async def test_grpc_method_keeps_signature_and_errors() -> None:
    async with grpc_replicas() as servers:
        with waypost.grpc.channel("orders", servers.balancer()) as channel:
            post: Any = channel.unary_unary("/t.T/Post")
            options = TIMEOUT_S, None, None, True, grpc.Compression.Gzip
            assert await asyncio.to_thread(post, b"x", *options) == b"x"
            # Older versions of grpcio raise ValueError.
            with waypost.explain() as calls, pytest.raises((grpc.RpcError, ValueError)):
                post(b"x", metadata=[("Not Valid", "")])
            # The call is not retried, and no instance is blamed.
            assert [each.error for each in calls[0].attempts] in ([""], ["ValueError"])
        with pytest.raises(ValueError, match="closed"):
            post(b"x")


@pytest.mark.parametrize("api", [grpc, grpc.aio])
def test_grpc_method_has_the_class_of_its_kind(api: Any) -> None:
    adapter = waypost.grpc if api is grpc else waypost.grpc.aio
    channel = adapter.channel("orders", waypost.Balancer("static:orders=127.0.0.1:1"))

    assert isinstance(channel.unary_stream("/t.T/Many"), api.UnaryStreamMultiCallable)
    assert not isinstance(channel.unary_unary("/t.T/Get"), api.UnaryStreamMultiCallable)


async def test_generated_google_client_can_add_its_interceptor() -> None:
    class Logger(grpc.aio.UnaryUnaryClientInterceptor):
        async def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
            return await continuation(details, request + b" logged")

    async with (
        grpc_replicas() as servers,
        waypost.grpc.aio.channel("orders", servers.balancer()) as channel,
    ):
        channel._unary_unary_interceptors.append(Logger())

        assert await channel.unary_unary("/t.T/Post")(b"x") == b"x logged"


async def test_calls_survive_a_clock_that_goes_backward(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns = [10**18]

    def clock_ns() -> int:
        now_ns[0] -= 10**14
        return now_ns[0]

    monkeypatch.setattr(time, "monotonic_ns", clock_ns)
    async with replicas(count=1) as servers:
        with waypost.urllib3.PoolManager(servers.balancer()) as manager:
            for _ in range(4):
                assert (await asyncio.to_thread(manager.request, "GET", "http://orders/")).data


async def test_hooks_of_an_adapter_subclass_apply_to_services() -> None:
    class Custom(waypost.requests.Adapter):
        def add_headers(self, request: Any, **_: Any) -> None:
            request.headers["Signed"] = "yes"

        def build_response(self, req: Any, resp: Any) -> requests.Response:
            response = super().build_response(req, resp)
            response.reason = "Cached"
            return response

    async with replicas() as servers:
        with requests.Session() as session:
            session.mount("http://", Custom(servers.balancer()))
            response = await asyncio.to_thread(session.get, "http://orders/")

    assert (response.reason, "signed: yes" in response.text) == ("Cached", True)


@pytest.mark.parametrize("name", ["httpx", "httpx2"])
async def test_httpx_calls_by_name_on_trio(name: str) -> None:
    trio, library = import_module("trio"), import_module(name)

    async def get(balancer: waypost.Balancer) -> int:
        transport = getattr(waypost, name).AsyncTransport(balancer)
        async with library.AsyncClient(transport=transport) as client:
            return (await client.get("http://orders/")).status_code

    async with replicas("500", "events", dead=1) as servers:
        assert await asyncio.to_thread(trio.run, get, servers.balancer()) == 200
