"""The long-lived provider and consumer of the soak, which share a directory.

The provider keeps starting services with new names and new ports, and stopping the oldest ones. The
consumer calls the newest service through every integration.
"""

import asyncio
import contextlib
import json
import logging
import sys
from collections import Counter, deque
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import httpx
import requests
from aiohttp import web

import waypost
from benchmarks.soak.rounds import TIMEOUT_S, counted

STEP_S = 2.0
"""The time between new services. The client's caches of 1,024 entries fill up within an hour."""
RUNNING = 5
"""The number of services that run at once, so that each outlives the consumer's calls to it."""


async def provide(directory: Path) -> None:
    results, running = Counter[str](), deque[contextlib.AsyncExitStack]()
    async with waypost.connect() as registry:
        for number in count():
            running.append(contextlib.AsyncExitStack())
            with counted(results, "start"):
                await _serve(registry, f"job-{number}", running[-1])
                _write(directory / "newest", f"job-{number}")
            if len(running) > RUNNING:
                with counted(results, "stop"):
                    await running.popleft().aclose()
            _write(directory / "provider.json", json.dumps(results))
            await asyncio.sleep(STEP_S)


async def _serve(registry: waypost.Registry, name: str, stack: contextlib.AsyncExitStack) -> None:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(text="ok")

    async def echo(request: bytes, _: object) -> bytes:
        return request

    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    methods: Any = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Soak", methods)])
    http_port, grpc_port = runner.addresses[0][1], server.add_insecure_port("127.0.0.1:0")
    await server.start()
    stack.push_async_callback(server.stop, 1)
    for service in (name, "web"):
        await stack.enter_async_context(registry.register(service, port=http_port))
    for service in (f"rpc-{name}", "rpc"):
        await stack.enter_async_context(registry.register(service, port=grpc_port))


async def consume(directory: Path) -> None:
    results = Counter[str]()
    session = requests.Session()
    session.mount("http://", waypost.requests.Adapter())
    blocking: dict[str, Any] = {
        "httpx": httpx.Client(transport=waypost.httpx.Transport()),
        "requests": session,
        "urllib3": waypost.urllib3.PoolManager(),
    }
    plain, channel = waypost.ServiceConsumer(), waypost.grpc.channel("rpc")
    async with (
        waypost.connect() as registry,
        httpx.AsyncClient(transport=waypost.httpx.AsyncTransport()) as async_httpx,
        aiohttp.ClientSession(middlewares=[waypost.aiohttp.balanced()]) as async_session,
    ):
        while True:
            await asyncio.sleep(STEP_S)
            if not (directory / "newest").exists():
                continue
            name = (directory / "newest").read_text()
            for url in (f"http://{name}/", "http://web/"):
                for library, client in blocking.items():
                    with counted(results, library):
                        client.request("GET", url, timeout=TIMEOUT_S)
                with counted(results, "async httpx"):
                    await async_httpx.get(url)
                with counted(results, "aiohttp"):
                    async with async_session.get(url) as response:
                        await response.read()
            with counted(results, "grpc"), waypost.grpc.channel(f"rpc-{name}") as new_channel:
                for each in (channel, new_channel):
                    each.unary_unary("/Soak/Echo")(b"", timeout=TIMEOUT_S)
            with counted(results, "plain classes"):
                plain.call_service(plain.get_service_url(name))
            with counted(results, "client"):
                await registry.resolve(name)
                await registry.service(name).ready()
                async with registry.watch(f"rpc-{name}") as watch:
                    await watch.ready()
            _write(directory / "consumer.json", json.dumps(results))


def _write(path: Path, text: str) -> None:
    temporary = path.with_suffix(".tmp")
    temporary.write_text(text)
    temporary.replace(path)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run({"provider": provide, "consumer": consume}[sys.argv[1]](Path(sys.argv[2])))
