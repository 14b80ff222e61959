"""Start Consul blocking queries, and check whether they are still blocked."""

import asyncio

import httpx2

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from tests.unit.server.api.direct import mounted_api
from waypost._compat.consul.blocking_queries import Waits

WEB = "/v1/health/service/web"
FOREVER = "wait=10m"
"""A wait that is longer than the timeout of a test, so that only a change ends the query."""


def waits_of(server: LocalServer) -> Waits:
    waits: Waits = mounted_api(server, "v1").state.waits
    return waits


async def index_of(server: LocalServer, path: str) -> int:
    return int((await server.client.get(path)).headers["x-consul-index"])


async def begin(
    server: LocalServer, path: str, index: int | None = None
) -> asyncio.Task[httpx2.Response]:
    """Start a query for the changes after ``index`` or after now, and wait until it is blocked."""
    if index is None:
        index = await index_of(server, path)
    before = len(waits_of(server))
    mark = "&" if "?" in path else "?"
    task = asyncio.create_task(server.client.get(f"{path}{mark}index={index}&{FOREVER}"))
    await wait_until(lambda: len(waits_of(server)) > before or task.done(), f"{path} is blocked")
    assert not task.done(), f"{path} did not block: {task.result().text}"
    return task


async def is_still_blocked(server: LocalServer, task: asyncio.Task[httpx2.Response]) -> bool:
    """Return True if the changes so far have not ended the only query.

    The round trip is handled after any query that an earlier change has woken.
    """
    await server.request("/v1/status/leader")
    return len(waits_of(server)) == 1 and not task.done()
