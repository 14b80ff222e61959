"""gRPC servers with configurable faults, and calls to them through both kinds of channel."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from time import monotonic
from typing import Any

import grpc
import pytest
from grpc import StatusCode

import waypost
from tests.support.replicas import Replicas, replicas
from tests.support.waiting import TIMEOUT_S

EVERY_CHANNEL = pytest.mark.parametrize("kind", ["blocking", "aio"])
_DETAILS = "failed to connect to all addresses, further on"
"""A server's error can have the text of a failed connection, which must not cause a retry."""


@asynccontextmanager
async def grpc_replicas(
    *faults: str, count: int = 2, dead: int = 0, tls: Any = None
) -> AsyncIterator[Replicas]:
    """Serve the service ``t.T``, whose methods return their requests.

    A fault is "hangs", "waits", or a status code that may be followed by a pushback. ``requests``
    holds the arrival times in milliseconds.
    """

    async def unary(request: bytes, context: Any) -> bytes:
        servers.bodies.append(request)
        servers.requests.append(int(monotonic() * 1_000))
        fault, *pushback = (servers.faults.pop(0) if servers.faults else "OK").split()
        if fault == "hangs":
            await asyncio.Future()
        elif fault == "waits":
            await servers.resume.wait()
        elif fault != "OK":
            trailers = tuple(("grpc-retry-pushback-ms", each) for each in pushback)
            await context.abort(StatusCode[fault], _DETAILS, trailers)
        context.set_trailing_metadata([("own", "kept")])
        return request

    async def twice(request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield request
        yield await unary(request, context)

    async def echo(requests: Any, _: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    methods = dict.fromkeys(("Get", "Post"), grpc.unary_unary_rpc_method_handler(unary))
    methods["Twice"] = grpc.unary_stream_rpc_method_handler(twice)
    methods["Many"] = grpc.stream_stream_rpc_method_handler(echo)
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("t.T", methods)],
        interceptors=[waypost.grpc.aio.LoadInterceptor()],
    )
    async with replicas(*faults, count=0, dead=dead) as servers:
        for host in ["127.0.0.1:0"] * count:
            servers.ports.append(
                server.add_secure_port(host, tls) if tls else server.add_insecure_port(host)
            )
        await server.start()
        try:
            yield servers
        finally:
            await server.stop(0)


async def call_grpc(
    kind: str, balancer: waypost.Balancer, path: str, name: str = "orders", **options: Any
) -> bytes | StatusCode:
    """Make a unary call on a new channel, and return the response or the status code."""
    try:
        if kind == "aio":
            async with waypost.grpc.aio.channel(name, balancer, **options) as channel:
                return await channel.unary_unary(f"/t.T/{path}")(b"x", timeout=TIMEOUT_S)
        with waypost.grpc.channel(name, balancer, **options) as channel:
            intercepted = grpc.intercept_channel(channel, _NoOpInterceptor())
            return await asyncio.to_thread(intercepted.unary_unary(f"/t.T/{path}"), b"x", TIMEOUT_S)
    except grpc.RpcError as error:
        return error.code()


class _NoOpInterceptor(grpc.UnaryUnaryClientInterceptor):
    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        return continuation(details, request)


@asynccontextmanager
async def grpc_streams(kind: str, balancer: waypost.Balancer) -> AsyncIterator[Any]:
    """Yield a function that opens a stream, and one that reads its next message or None."""
    if kind == "aio":
        async with waypost.grpc.aio.channel("orders", balancer) as channel:

            async def start() -> Any:
                return channel.unary_stream("/t.T/Twice")(b"x")

            async def read(stream: Any) -> Any:
                return await stream.read() or None

            yield start, read
    else:
        with waypost.grpc.channel("orders", balancer) as blocking:
            yield (
                lambda: asyncio.to_thread(blocking.unary_stream("/t.T/Twice"), b"x"),
                lambda stream: asyncio.to_thread(next, stream, None),
            )
