"""Blocking queries under a stream of writes."""

import asyncio
import base64

from tests.support.nodes import running_server

LAST_VALUE = 200
KEYS = ("w/a", "w/b", "v/c")


async def test_no_change_is_lost_between_blocking_queries() -> None:
    async def put_all(value: int) -> None:
        for key in KEYS:
            response = await server.request(f"/v1/kv/{key}", method="PUT", content=b"%d" % value)
            assert response.json() is True

    async def follow(path: str) -> None:
        """Query with each returned index until the last value arrives."""
        index, values = 0, list[int]()
        while LAST_VALUE not in values:
            response = await server.request(f"/v1/kv/{path}index={index}&wait=10m")
            assert int(response.headers["x-consul-index"]) >= index
            index = int(response.headers["x-consul-index"])
            values = [int(base64.b64decode(entry["Value"])) for entry in response.json()]

    async with running_server() as server, asyncio.TaskGroup() as followers:
        await put_all(0)
        for path in [f"{key}?" for key in KEYS] + ["w/?recurse&"] * 3:
            followers.create_task(follow(path))
        for value in range(1, LAST_VALUE + 1):
            await put_all(value)
