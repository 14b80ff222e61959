"""Compare the CPU time of a call by service name with a plain call to a fixed address.

Three instances return 1 KB responses over keep-alive connections. Short runs of the two kinds of
call alternate, and the result is the median of their ratios. The CPU time covers the whole process,
including the background thread of the Waypost client.
"""

import asyncio
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import aiohttp
import grpc
import httpx
import httpx2
import requests
import urllib3

import waypost
from benchmarks.servers import ours

TARGET_RATIO, PAIRS, CALLS = 1.15, 101, 25
BODY = b"x" * 1_024
Pair = tuple[Callable[[], Any], Callable[[], Any]]


class Responder(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self._write = transport.write

    def data_received(self, data: bytes) -> None:
        self._write(
            b"HTTP/1.1 200 OK\r\ndate: Thu, 01 Jan 2026 00:00:00 GMT\r\nserver: uvicorn\r\n"
            b"content-length: 1024\r\ncontent-type: text/plain\r\n\r\n" + BODY
        )


def serve(address: str) -> None:
    async def respond(*_: object) -> bytes:
        return BODY

    async def run() -> None:
        methods = {"Get": grpc.unary_unary_rpc_method_handler(respond)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("b", methods)])
        ports = [server.add_insecure_port("127.0.0.1:0") for _ in range(3)]
        await server.start()
        async with waypost.connect(address, cache_dir=None) as registry:
            for port in ports:
                web = await asyncio.get_running_loop().create_server(Responder, "127.0.0.1", 0)
                await registry.register("web", port=web.sockets[0].getsockname()[1])
                await registry.register("rpc", port=port)
            await asyncio.Future()

    asyncio.run(run())


async def pairs(registry: waypost.Registry, stack: AsyncExitStack) -> dict[str, Pair]:
    balancer = waypost.Balancer(registry, idempotent=["/b/Get"])
    web, rpc = (f"127.0.0.1:{registry.service(name).pick().port}" for name in ("web", "rpc"))
    enter, found = stack.enter_async_context, dict[str, Pair]()

    def add(name: str, plain: Any, by_name: Any) -> None:
        found[name] = (
            partial(plain, "GET", f"http://{web}/1"),
            partial(by_name, "GET", "http://web/1"),
        )

    async def read(session: aiohttp.ClientSession, method: str, url: str) -> None:
        async with session.request(method, url) as response:
            await response.read()

    for library, adapter in ((httpx, waypost.httpx), (httpx2, waypost.httpx2)):
        add(
            library.__name__,
            library.Client().request,
            library.Client(transport=adapter.Transport(balancer)).request,
        )
        by_name = library.AsyncClient(transport=adapter.AsyncTransport(balancer))
        add(f"{library.__name__} async", library.AsyncClient().request, by_name.request)
    session = requests.Session()
    session.mount("http://", waypost.requests.Adapter(balancer))
    add("requests", requests.Session().request, session.request)
    add("urllib3", urllib3.PoolManager().request, waypost.urllib3.PoolManager(balancer).request)
    balanced = await enter(aiohttp.ClientSession(middlewares=[waypost.aiohttp.balanced(balancer)]))
    add("aiohttp", partial(read, await enter(aiohttp.ClientSession())), partial(read, balanced))
    for api, ours_api in ((grpc, waypost.grpc), (grpc.aio, waypost.grpc.aio)):
        channels = api.insecure_channel(rpc), ours_api.channel("rpc", balancer)
        stack.callback(len, channels)  # Keep a reference, or the channels would close.
        found[api.__name__] = tuple(partial(each.unary_unary("/b/Get"), b"") for each in channels)
    return found


async def microseconds(call: Callable[[], Any]) -> float:
    began = time.process_time()
    for _ in range(CALLS):
        if hasattr(response := call(), "__await__"):
            await response
    return (time.process_time() - began) / CALLS * 1e6


async def measure(address: str, only: list[str]) -> int:
    slower = 0
    async with waypost.connect(address, cache_dir=None) as registry, AsyncExitStack() as stack:
        while min(len(registry.service(name).instances) for name in ("web", "rpc")) < 3:
            await asyncio.sleep(0.1)
        for name, pair in (await pairs(registry, stack)).items():
            if not only or name in only:
                runs = [[await microseconds(call) for call in pair] for _ in range(PAIRS)]
                ratio = statistics.median(by_name / plain for plain, by_name in runs)
                slower += ratio > TARGET_RATIO
                plain_us = statistics.median(plain for plain, _ in runs)
                print(f"{name:14}{plain_us:6.0f} µs plain, {ratio:.2f} x by name", flush=True)
    return int(slower > 0)


def main(*only: str) -> int:
    with ours() as registry:
        server = multiprocessing.get_context("spawn").Process(target=serve, args=(registry.native,))
        server.start()
        try:
            return asyncio.run(measure(registry.native, list(only)))
        finally:
            server.kill()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
