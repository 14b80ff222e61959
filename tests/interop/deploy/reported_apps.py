"""One application for each kind of server hook, with paths that succeed and fail in every way."""

import asyncio
import os
import random
import sys
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import waypost

VERSION = os.environ.get("VERSION", "1")

SECONDS = {"/slow": 1, "/hang": 3600}
STREAMS = ("/broken", "/endless")


def status_of(path: str) -> int:
    if path == "/raise":
        raise ValueError
    if path in SECONDS:
        print("waiting", file=sys.stderr, flush=True)
    return int(path[1:]) if path[1:].isdigit() else 200


async def chunks(path: str) -> AsyncIterator[bytes]:
    yield b"a"
    while path == "/endless":
        await asyncio.sleep(0.01)
        yield b"a"
    raise ValueError


def asgi() -> Any:
    from starlette.applications import Starlette
    from starlette.responses import Response, StreamingResponse
    from starlette.routing import Route, WebSocketRoute

    async def respond(request: Any) -> Response:
        status = status_of(path := request.url.path)
        await asyncio.sleep(SECONDS.get(path, 0))
        return StreamingResponse(chunks(path)) if path in STREAMS else Response(b"a", status)

    async def work(_: Any) -> Response:
        await asyncio.sleep(random.lognormvariate(0, 0.3) * (0.1 if VERSION == "slow" else 0.02))
        return Response(b"a", 500 if VERSION == "failing" and random.random() < 0.2 else 200)

    async def converse(socket: Any) -> None:
        await socket.accept()
        await socket.close(int(await socket.receive_text()))

    routes = [Route("/work", work), WebSocketRoute("/ws/", converse), Route("/{path}", respond)]
    app = Starlette(routes=routes)
    return waypost.asgi.registered(app, "orders", version=VERSION)


def plain_wsgi(environ: dict[str, Any], start_response: Any) -> Iterator[bytes]:
    start_response(f"{status_of(path := environ['PATH_INFO'])} Reason", [])
    time.sleep(SECONDS.get(path, 0))
    yield b"a"
    while path == "/endless":
        time.sleep(0.01)
        yield b"a"
    if path == "/broken":
        raise ValueError


def wsgi() -> Any:
    return waypost.wsgi.registered(plain_wsgi, "orders", version=VERSION)


def run_aiohttp(port: int) -> None:
    from aiohttp import web

    async def respond(request: web.Request) -> web.StreamResponse:
        status = status_of(request.path)
        await asyncio.sleep(SECONDS.get(request.path, 0))
        if request.path not in STREAMS:
            return web.Response(body=b"a", status=status)
        response = web.StreamResponse()
        await response.prepare(request)
        async for chunk in chunks(request.path):
            await response.write(chunk)
        return response

    app = web.Application()
    app.router.add_get("/{path}", respond)
    app = waypost.aiohttp.registered(app, "orders", version=VERSION)
    web.run_app(app, host="127.0.0.1", port=port)


def run_sanic(port: int) -> None:
    # Sanic 25.12 cannot serve a request if its own imports are lazy, even without Waypost.
    sys.set_lazy_imports_filter(lambda importer, *_: not importer.startswith("sanic"))
    import sanic

    async def respond(request: Any, path: str) -> Any:
        status = status_of(request.path)
        await asyncio.sleep(SECONDS.get(request.path, 0))
        if request.path not in STREAMS:
            return sanic.raw(b"a", status)
        response = await request.respond()
        async for chunk in chunks(f"/{path}"):
            await response.send(chunk)
        return None

    async def converse(_: Any, socket: Any) -> None:
        await socket.close(int(await socket.recv()))

    app: Any = sanic.Sanic("orders")
    app.add_websocket_route(converse, "/ws/")
    app.add_route(respond, "/<path>")
    waypost.asgi.registered(app, "orders", version=VERSION)
    app.run("127.0.0.1", port, single_process=True)


def run_waitress(port: int) -> None:
    import waitress

    waitress.serve(wsgi(), listen=f"127.0.0.1:{port}", channel_request_lookahead=1)


if __name__ == "__main__":
    globals()[f"run_{sys.argv[1]}"](int(sys.argv[2]))
