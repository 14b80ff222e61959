"""Call a URL on command: ``consumer.py LIBRARY name|address URL CA_FILE``.

Each line of input has a number of calls and the pause before each call. The start-up of this
script is measured, so it imports only the modules that an application would need.
"""

import json
import ssl
import sys
import time
from collections.abc import Awaitable, Callable

LIBRARY, MODE, URL, CA_FILE = sys.argv[1:]
if BY_NAME := MODE == "name":
    import waypost
CONTEXT = ssl.create_default_context(cafile=CA_FILE)


def blocking_client() -> Callable[[], str]:
    if LIBRARY == "httpx":
        import httpx

        transport = waypost.httpx.Transport if BY_NAME else httpx.HTTPTransport
        client = httpx.Client(transport=transport(verify=CONTEXT))
        return lambda: client.get(URL).text
    import requests

    session = requests.Session()
    session.verify = CA_FILE
    if BY_NAME:
        session.mount(URL, waypost.requests.Adapter())
    return lambda: session.get(URL).text


def async_client() -> Callable[[], Awaitable[str]]:
    if LIBRARY == "httpx-async":
        import httpx

        transport = waypost.httpx.AsyncTransport if BY_NAME else httpx.AsyncHTTPTransport
        client = httpx.AsyncClient(transport=transport(verify=CONTEXT))

        async def with_httpx() -> str:
            return (await client.get(URL)).text

        return with_httpx
    import aiohttp

    middlewares = [waypost.aiohttp.balanced()] if BY_NAME else []
    connector = aiohttp.TCPConnector(ssl=CONTEXT)
    session = aiohttp.ClientSession(connector=connector, middlewares=middlewares)

    async def with_aiohttp() -> str:
        async with session.get(URL) as response:
            return await response.text()

    return with_aiohttp


def report(began_cpu_s: float, calls: list[tuple[str, float]]) -> None:
    """Print the fields of ``deployment.Batch``, from the body and the duration of each call."""
    cpu_s = time.process_time()
    new = sum(int(body) == 1 for body, _ in calls)  # An error page raises ValueError.
    times_s = [seconds for _, seconds in calls]
    print(json.dumps([cpu_s - began_cpu_s, cpu_s, new, times_s]), flush=True)


def run_blocking() -> None:
    get = blocking_client()
    for count, pause_s in map(json.loads, sys.stdin):
        began_cpu_s, calls = time.process_time(), []
        for _ in range(count):
            if pause_s:
                time.sleep(pause_s)
            sent = time.perf_counter()
            calls.append((get(), time.perf_counter() - sent))
        report(began_cpu_s, calls)


async def run_async() -> None:
    get = async_client()
    for count, pause_s in map(json.loads, sys.stdin):
        began_cpu_s, calls = time.process_time(), []
        for _ in range(count):
            if pause_s:
                await asyncio.sleep(pause_s)
            sent = time.perf_counter()
            calls.append((await get(), time.perf_counter() - sent))
        report(began_cpu_s, calls)


if LIBRARY in ("httpx", "requests"):
    run_blocking()
else:
    import asyncio

    asyncio.run(run_async())
