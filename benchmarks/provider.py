"""Compare the CPU time of a minimal Starlette request with and without provider reports.

One Uvicorn process switches its reports on and off, because two processes differ by more than the
reports cost. Short runs alternate, and the result is the median of their ratios. The CPU time
covers the whole server process. The server writes no access log, and its connection stays open.
"""

import multiprocessing
import socket
import statistics
import time
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

import waypost
from benchmarks.servers import ours
from waypost._client.lifecycle.load_meter import BATCH_SIZE

TARGET_RATIO, PAIRS = 1.02, 301
REQUESTS = BATCH_SIZE
"""The length of a run. The median would ignore work that only some runs include."""
REQUEST = b"GET %s HTTP/1.1\r\nHost: orders\r\nUser-Agent: curl/8.5.0\r\nAccept: */*\r\n\r\n"


def serve(listener: socket.socket, address: str) -> None:
    async def respond(_: Any) -> PlainTextResponse:
        return PlainTextResponse("ok.")

    async def switch(request: Any) -> PlainTextResponse:
        """Switch the reports, and respond with the CPU time so far."""
        meter.tally = tally if request.path_params["state"] == "on" else None
        return PlainTextResponse(f"{time.process_time_ns()}.")

    app: Any = Starlette(routes=[Route("/", respond), Route("/{state}", switch)])
    waypost.asgi.registered(app, "orders", registry=address, version="1")
    meter = app._waypost_hooks[0].meter
    tally = meter.tally
    uvicorn.Server(uvicorn.Config(app, log_level="error")).run([listener])


def compare(connection: socket.socket) -> tuple[float, float]:
    """Return the ratio of the CPU times, and the microseconds of a request without reports."""

    def get(path: bytes) -> bytes:
        connection.sendall(REQUEST % path)
        response = b""
        while not response.endswith(b"."):
            part = connection.recv(4096)
            assert part, "The server has closed the connection."
            response += part
        return response.rpartition(b"\n")[2][:-1]

    def run(state: bytes) -> int:
        began_ns = int(get(state))
        for _ in range(REQUESTS):
            get(b"/")
        return int(get(state)) - began_ns

    pairs = [
        {state: run(state) for state in (b"/on", b"/off")[:: 1 if number % 2 else -1]}
        for number in range(PAIRS)
    ]
    ratio = statistics.median(pair[b"/on"] / pair[b"/off"] for pair in pairs)
    return ratio, statistics.median(pair[b"/off"] for pair in pairs) / (REQUESTS + 1) / 1000


def main() -> int:
    with ours() as node, socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        spawn = multiprocessing.get_context("spawn")
        server = spawn.Process(target=serve, args=(listener, node.native))
        server.start()
        try:
            with socket.create_connection(listener.getsockname()) as connection:
                ratio, plain_us = compare(connection)
        finally:
            server.kill()
    print(f"A request takes {plain_us:.0f} µs, and {ratio:.3f} times as long with reports.")
    print(f"The goal is at most {TARGET_RATIO}.")
    return int(ratio > TARGET_RATIO)
