"""The server and the consumer of ``benchmarks.soak.hosted``. Neither imports Waypost.

The consumer's arguments are its log of calls and the URLs to call.
"""

import asyncio
import sys
from itertools import cycle, product
from typing import TextIO

import aiohttp
import fastapi
import httpx
import requests

PAUSE_S = 0.04
"""The pause between calls, which keeps the whole run below half of a core."""
TIMEOUT_S = 10

app, client = fastapi.FastAPI(), httpx.AsyncClient(timeout=TIMEOUT_S)


@app.get("/items/{number}")
async def item(number: int) -> str:
    return (await client.get(f"http://web.waypost/items/{number}")).raise_for_status().text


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

    calls = product((with_aiohttp, with_httpx, with_new_connection), urls)
    for number, (get, url) in enumerate(cycle(calls)):
        try:
            result = str(await get(f"{url}/items/{number}"))
        except (OSError, aiohttp.ClientError, httpx.HTTPError) as error:
            result = type(error).__name__
        print(url, result, file=log, flush=True)
        await asyncio.sleep(PAUSE_S)


if __name__ == "__main__":
    with open(sys.argv[1], "a") as file:
        asyncio.run(consume(file, sys.argv[2:]))
