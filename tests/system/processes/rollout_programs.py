"""The providers and the consumers that ``rollouts`` starts. Their arguments are a JSON list."""

import asyncio
import json
import os
import random
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack
from typing import Any, NamedTuple

import waypost

OLD, NEW = "2.14", "2.15"
MEDIAN_S, SIGMA = 0.02, 0.5
CROSS_ZONE_S = 0.09
IN_FLIGHT_MAX = 200
"""The calls that a consumer has open at most, so that an overloaded machine lowers the rate."""


class Version(NamedTuple):
    """The behavior of a version, with the fields of the simulation. Rates are shares of calls."""

    replicas: int = 4
    zones: str = "a"
    errors: float = 0.005
    slower: float = 1.0
    not_found: float = 0.0
    fails_for: str = ""
    crashes_after_s: float = 0


class Consumer(NamedTuple):
    identity: str
    calls_per_s: int
    zone: str = "a"
    reports: bool = True
    """If False, the consumer only follows the shares, and neither reports nor avoids failures."""


class _Replica:
    """An ASGI application that responds with its version."""

    def __init__(self, behavior: Version, version: str) -> None:
        self._behavior, self._version = behavior, version
        self._calls = 0

    async def __call__(self, scope: Any, _receive: Any, send: Any) -> None:
        status = await self._serve(dict(scope["headers"])[b"x-caller"].decode())
        await send({"type": "http.response.start", "status": status})
        await send({"type": "http.response.body", "body": self._version.encode()})

    async def _serve(self, caller: str) -> int:
        behavior = self._behavior
        self._calls += 1
        if self._calls == 1 and behavior.crashes_after_s:
            asyncio.get_running_loop().call_later(behavior.crashes_after_s, os._exit, 1)
        if caller == behavior.fails_for or random.random() < behavior.errors:
            return 500
        await asyncio.sleep(MEDIAN_S * random.lognormvariate(0, SIGMA) * behavior.slower)
        return 404 if random.random() < behavior.not_found else 200


def provide(behavior: list[Any], version: str, port: int, zone: str, has_hook: bool) -> None:
    """Serve one replica."""
    import uvicorn

    os.environ.update(WAYPOST_ZONE=zone, WAYPOST_REPORT_TRAFFIC=str(int(has_hook)))
    replica = _Replica(Version(*behavior), version)
    registered = waypost.asgi.registered(replica, "orders", version=version, port=port)

    async def across_zones(scope: Any, receive: Any, send: Any) -> None:
        """Add the network's delay, which the hook does not measure."""
        if scope["type"] == "http" and dict(scope["headers"])[b"x-zone"].decode() != zone:
            await asyncio.sleep(CROSS_ZONE_S)
        await registered(scope, receive, send)

    uvicorn.run(across_zones, host="0.0.0.0", port=port, log_level="error")


async def consume(consumer: Consumer) -> None:
    """Call at a steady rate, and print each second's responses by version."""
    import aiohttp

    os.environ.update(WAYPOST_ZONE=consumer.zone, WAYPOST_REPORT_TRAFFIC=str(int(consumer.reports)))
    responses, slots = Counter[str](), asyncio.Semaphore(IN_FLIGHT_MAX)

    async def call() -> None:
        try:
            url = "http://orders/"
            if service is not None:
                url = f"http://{(instance := service.pick()).host}:{instance.port}/"
            async with session.get(url) as response:
                responses[await response.text()] += 1
        except (aiohttp.ClientError, TimeoutError) as error:
            responses[type(error).__name__] += 1
        finally:
            slots.release()

    session = aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=IN_FLIGHT_MAX),
        headers={"x-caller": consumer.identity, "x-zone": consumer.zone},
        middlewares=[waypost.aiohttp.balanced()] if consumer.reports else [],
    )
    async with session, AsyncExitStack() as stack, asyncio.TaskGroup() as calls:
        service = None
        if not consumer.reports:
            service = (await stack.enter_async_context(waypost.connect())).service("orders")
            await service.ready()
        while True:
            began_s = time.monotonic()
            for count in range(1, consumer.calls_per_s + 1):
                await slots.acquire()
                calls.create_task(call())
                await asyncio.sleep(began_s + count / consumer.calls_per_s - time.monotonic())
            print(json.dumps(responses), flush=True)
            responses.clear()


if __name__ == "__main__":
    arguments = json.loads(sys.argv[2])
    if sys.argv[1] == "provide":
        provide(*arguments)
    else:
        asyncio.run(consume(Consumer(*arguments[0])))
