"""Drain an instance, and count the clients that have not confirmed it."""

import asyncio

from tests.support.nodes import LocalServer
from tests.support.waiting import TIMEOUT_S

LONG_MS = int(TIMEOUT_S * 1000)


async def drain(
    server: LocalServer, deadline_ms: int = 50, service: str = "web"
) -> tuple[int, int]:
    drained = await server.registry.drain(service, "a", deadline_ms)
    return drained.watchers, drained.unseen


async def begin_drain(server: LocalServer, deadline_ms: int) -> asyncio.Task[tuple[int, int]]:
    """Start a drain, and return once it is waiting for a client that does not confirm."""
    task = asyncio.create_task(drain(server, deadline_ms))
    await asyncio.sleep(0)
    assert await drain(server) == (1, 1)
    return task
