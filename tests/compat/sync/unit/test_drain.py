"""A sync is a watcher, so it must confirm drains."""

import asyncio

from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._compat.sync.backends.waypost import WaypostBackend
from waypost._compat.sync.location import parse_location


async def test_waypost_backend_confirms_a_drain() -> None:
    async with running_server() as server:
        await server.register("web", "a")
        backend = WaypostBackend(parse_location(f"waypost://{server.native_address}"))
        task = asyncio.create_task(backend.follow())
        try:
            await wait_until(lambda: "web" in backend.services, "the backend has a snapshot")

            drained = await server.registry.drain("web", "a", 30_000)

            assert (drained.watchers, drained.unseen) == (1, 0)
            assert not any(each.is_pickable for each in backend.services["web"].values())
        finally:
            task.cancel()
            await asyncio.wait([task])
