"""Servers of the service ``orders`` that report the lane at each stage of a request.

``$SERVER`` selects the framework, and ``$PORT`` is the port. A response has the lane of its handler
and of its streamed body.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import waypost
from waypost import current_lane

SERVER, PORT = os.environ["SERVER"], int(os.environ["PORT"])
cleaned_up: list[str] = []


def clean_up() -> None:
    cleaned_up.append(current_lane())


def chunks(first: str) -> Iterator[bytes]:
    yield f"{first},".encode()
    yield current_lane().encode()


async def async_chunks(first: str) -> AsyncIterator[bytes]:
    for chunk in chunks(first):
        await asyncio.sleep(0)
        yield chunk


def create_fastapi() -> Any:
    from fastapi import FastAPI, WebSocket
    from fastapi.responses import StreamingResponse
    from starlette.background import BackgroundTask

    app = FastAPI()

    @app.post("/")
    def stream() -> Any:
        return StreamingResponse(chunks(current_lane()), background=BackgroundTask(clean_up))

    @app.websocket("/")
    async def talk(socket: WebSocket) -> None:
        await socket.accept()
        await socket.send_text(current_lane())

    app.get("/cleaned-up")(lambda: cleaned_up)
    return waypost.asgi.registered(app, "orders")


def create_flask() -> Any:
    from flask import Flask, Response

    app = Flask(__name__)

    @app.post("/")
    def stream() -> Any:
        response = Response(chunks(current_lane()))
        response.call_on_close(clean_up)
        return response

    app.get("/cleaned-up")(lambda: cleaned_up)
    return waypost.wsgi.registered(app, "orders")


def run_aiohttp() -> None:
    from aiohttp import web

    async def stream(_: Any) -> Any:
        return web.Response(body=async_chunks(current_lane()))

    app = web.Application()
    app.router.add_post("/", stream)
    web.run_app(waypost.aiohttp.registered(app, "orders"), host="127.0.0.1", port=PORT)


def run_sanic() -> None:
    from sanic import Sanic

    app = Sanic("orders")

    @app.post("/")
    async def stream(request: Any) -> None:
        response = await request.respond()
        async for chunk in async_chunks(current_lane()):
            await response.send(chunk)
        await response.eof()

    waypost.asgi.registered(app, "orders").run("127.0.0.1", PORT, single_process=True)


def listening(server: Any, method: Any) -> Any:
    import grpc

    methods = {"Stream": grpc.unary_stream_rpc_method_handler(method)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t.T", methods)])
    server.add_insecure_port(f"127.0.0.1:{PORT}")
    return server


def run_grpc() -> None:
    import grpc

    server = listening(grpc.server(ThreadPoolExecutor(1)), lambda *_: chunks(current_lane()))
    waypost.grpc.serve(server, "orders", port=PORT)


async def run_grpc_aio() -> None:
    import grpc

    async def stream(*_: Any) -> AsyncIterator[bytes]:
        async for chunk in async_chunks(current_lane()):
            yield chunk

    await waypost.grpc.aio.serve(listening(grpc.aio.server(), stream), "orders", port=PORT)


if SERVER in ("uvicorn", "gunicorn", "uwsgi"):
    app = create_fastapi() if SERVER == "uvicorn" else create_flask()
elif SERVER == "grpc aio":
    asyncio.run(run_grpc_aio())
else:
    {"aiohttp": run_aiohttp, "sanic": run_sanic, "grpc": run_grpc}[SERVER]()
