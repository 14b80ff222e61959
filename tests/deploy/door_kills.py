"""Replicas of an MCP server are killed while the official SDK calls them through the agents door.

python -m tests.deploy.door_kills [KILLS]
"""

import asyncio
import itertools
import json
import math
import random
import subprocess
import sys
from typing import Any

import httpx2

from tests.adapters.replicas import until
from tests.deploy.fleet import Fleet, fleet

KILL_AND_TIME = """
import os, signal, sys, time, urllib.request
pid, url, name = sys.argv[1:]
assert name.encode() in urllib.request.urlopen(url).read()
began = time.monotonic()
os.killpg(int(pid), signal.SIGKILL)
while name.encode() in urllib.request.urlopen(url).read():
    time.sleep(0.002)
print((time.monotonic() - began) * 1000)
"""


class DoorKills:
    """Ten calls of a read-only tool at a time, and ten of one that must not run twice."""

    def __init__(self, there: Fleet, http: httpx2.AsyncClient) -> None:
        self._there, self._http = there, http
        self._orders, self._is_over = map(str, itertools.count()), False
        self.answers: list[str] = []
        self.failed: set[str] = set()
        self.left_ms: list[float] = []

    async def run(self, kills: int, mode: str) -> None:
        from mcp import Client
        from mcp.client.streamable_http import streamable_http_client

        url = (await self._listed())["com.example/orders"]
        transport = streamable_http_client(url, http_client=self._http)
        async with Client(transport, mode=mode) as client, asyncio.TaskGroup() as tasks:
            assert {each.name for each in (await client.list_tools()).tools} == {"look", "buy"}
            for work in [self._look, self._buy] * 10:
                tasks.create_task(work(client))
            for number in range(kills):
                await self._kill(self._there.ports[number % 3])
                print(f"{number + 1} of {kills}", end="\r", file=sys.stderr)
            self._is_over = True

    async def _listed(self) -> dict[str, str]:
        servers = (await self._http.get(f"{self._there.url}/v0.1/servers")).json()["servers"]
        return {each["server"]["name"]: each["server"]["remotes"][0]["url"] for each in servers}

    async def _kill(self, port: int) -> None:
        name = f"com.example/only-{port}"
        async with asyncio.timeout(60):
            while name not in await self._listed():
                await asyncio.sleep(0.05)
            await until(lambda: str(port) in self.answers[-5:])
            await asyncio.sleep(random.uniform(0, 0.2))  # at any moment of a call
        # A process of its own takes the time, or it would include the wait for this event loop.
        pid, url = self._there.processes[port].pid, f"{self._there.url}/v0.1/servers"
        command = [sys.executable, "-c", KILL_AND_TIME, str(pid), url, name]
        took = await asyncio.to_thread(subprocess.check_output, command, timeout=60)
        self.left_ms.append(float(took))
        self._there.kill(port)
        await self._there.start(port)

    async def _look(self, client: Any) -> None:
        while not self._is_over:
            self.answers.append((await client.call_tool("look")).content[0].text)

    async def _buy(self, client: Any) -> None:
        from mcp import MCPError

        while not self._is_over:
            order = next(self._orders)
            try:
                self.answers.append(
                    (await client.call_tool("buy", {"what": order})).content[0].text
                )
            except MCPError:
                self.failed.add(order)


async def _name_order(request: httpx2.Request) -> None:
    if b'"buy"' in request.content:
        request.headers["x-order"] = json.loads(request.content)["params"]["arguments"]["what"]


async def door_kills(kills: int, mode: str = "auto") -> str:
    async with (
        fleet("env STATELESS=1 uvicorn shop.listed_tools:app --port 8000") as there,
        httpx2.AsyncClient(timeout=60, event_hooks={"request": [_name_order]}) as http,
    ):
        trial = DoorKills(there, http)
        await trial.run(kills, mode)
        heads, bodies = (
            {*(there.folder / name).read_text().split()} for name in ("heads", "bodies")
        )
        assert not there.posted_twice()
    assert trial.failed <= heads
    assert all(map(str.isdigit, trial.answers))
    left = sorted(trial.left_ms)
    return (
        f"{len(trial.answers):,} calls through {kills} kills. The dead left the list after "
        f"{left[kills // 2]:.0f} ms (p99 {left[math.ceil(kills * 0.99) - 1]:.0f}, at most "
        f"{left[-1]:.0f}). No read failed, and nothing else ran twice. {len(trial.failed)} others "
        f"failed in flight; of {len(trial.failed - bodies)}, the replica had only read the head."
    )


if __name__ == "__main__":
    print(asyncio.run(door_kills(int(sys.argv[1]) if sys.argv[1:] else 100)))
