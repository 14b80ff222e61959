"""The servers and the consumer of ``benchmarks.soak.hosted``. None of them imports Waypost.

The consumer's arguments are its log of calls and the URLs to call.
Without arguments, this module serves gRPC.
"""

import asyncio
import sys
from itertools import cycle, product
from typing import TextIO

import aiohttp
import fastapi
import grpc
import httpx
import requests

PAUSE_S = 0.04
"""The pause between calls, which keeps the whole run below one core."""
TIMEOUT_S = 10
GRPC_DEADLINE_S = 2
"""The deadline of every gRPC call, which also limits the harm of a fault in grpcio 1.83 and 1.86.

When its server stops, a call can in rare cases retry in a tight loop until its deadline, also
without Waypost. The consumer then logs DEADLINE_EXCEEDED, and grows by hundreds of MiB.
"""
ECHO_S = 0.02
"""The duration of a gRPC call, without which hardly any server would stop during one."""

app, client = fastapi.FastAPI(), httpx.AsyncClient(timeout=TIMEOUT_S)


@app.get("/items/{number}")
async def item(number: int) -> str:
    return (await client.get(f"http://web.waypost/items/{number}")).raise_for_status().text


async def serve_grpc(open_calls: set[object]) -> tuple[grpc.aio.Server, int]:
    """Start a server that echoes each message, and return it with its port."""

    async def echo(message: bytes, call: object) -> bytes:
        open_calls.add(call)
        try:
            return await asyncio.sleep(ECHO_S, message)
        finally:
            open_calls.remove(call)

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("soak", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    return server, port


async def serve_grpc_forever() -> None:
    server, _ = await serve_grpc(set())
    await server.wait_for_termination()


async def consume(log: TextIO, urls: list[str]) -> None:
    session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT_S))
    blocking = httpx.Client(timeout=TIMEOUT_S)

    async def with_aiohttp(url: str) -> int:
        async with session.get(url) as response:
            await response.read()
            return response.status

    async def with_httpx(url: str) -> int:
        return blocking.get(url).status_code

    async def with_new_connection(url: str) -> int:
        return requests.get(url, timeout=TIMEOUT_S).status_code

    targets = (each.removeprefix("grpc://") for each in urls if each.startswith("grpc://"))
    channels = {target: grpc.aio.insecure_channel(target) for target in targets}

    async def with_grpc(url: str) -> int:
        echo = channels[url.split("/")[2]].unary_unary("/soak/Echo")
        return int(await echo(b"200", timeout=GRPC_DEADLINE_S))

    calls = product((with_aiohttp, with_httpx, with_new_connection), urls)
    for number, (get, url) in enumerate(cycle(calls)):
        try:
            call = with_grpc if url.startswith("grpc://") else get
            result = str(await call(f"{url}/items/{number}"))
        except grpc.aio.AioRpcError as error:
            result = error.code().name
        except (OSError, aiohttp.ClientError, httpx.HTTPError, grpc.RpcError) as error:
            result = type(error).__name__
        print(url, result, file=log, flush=True)
        await asyncio.sleep(PAUSE_S)


if __name__ == "__main__":
    if len(sys.argv) == 1:
        asyncio.run(serve_grpc_forever())
    else:
        with open(sys.argv[1], "a") as file:
            asyncio.run(consume(file, sys.argv[2:]))
