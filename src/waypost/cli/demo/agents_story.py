"""The last act of the demo of all doors: an MCP server is found, called, and killed."""

import asyncio
import importlib
import time
from typing import Any, Final

import httpx2

from waypost.cli.demo.processes import DemoFailure, DemoProcesses
from waypost.cli.demo.screen import DemoScreen, ms_since

REPLICAS: Final = ("tools-1", "tools-2")
PATIENCE_S: Final = 15.0


async def tell_of_agents(
    screen: DemoScreen, processes: DemoProcesses, native: str, http_address: str
) -> None:
    """Raises ``DemoFailure`` or an error of httpx2 if it cannot go on."""
    screen.act("8. Two replicas of an MCP server, found and called by the official SDK")
    first, second = await asyncio.gather(
        *(
            processes.start_program(name, "provider", "mcp", "native", native, "tools", name, "5")
            for name in REPLICAS
        )
    )
    sdk: Any = importlib.import_module("mcp")
    async with httpx2.AsyncClient(base_url=f"http://{http_address}") as http:
        await _until_listed(http, "/api/v1/services/tools", "instances", 2)
        (entry,) = await _until_listed(http, "/v0.1/servers", "servers", 1)
        url = entry["server"]["remotes"][0]["url"]
        screen.say(f"GET /v0.1/servers has one entry, at {url}")
        found = await http.post("/search", json={"query": {"text": "who is it?"}})
        screen.claim("ARD's search finds it, too", len(found.json()["results"]) == 1)
        async with sdk.Client(url) as client:
            screen.claim("both replicas answer there", await _who(client) == set(REPLICAS))
            processes.kill(first)
            screen.say(f"kill -9 {first.process.pid}")
            screen.claim("the other one answers every call", await _who(client) == {second.name})
        screen.say(f"kill -9 {second.process.pid}")
        began = time.monotonic()
        processes.kill(second)
        await _until_listed(http, "/v0.1/servers", "servers", 0)
        screen.say(f"GET /v0.1/servers is empty after {ms_since(began)}")
        screen.measured("an MCP server that is killed: unlisted", ms_since(began))


async def _who(client: Any) -> set[str]:
    return {(await client.call_tool("who")).content[0].text for _ in range(30)}


async def _until_listed(http: httpx2.AsyncClient, path: str, field: str, count: int) -> list[Any]:
    end_s = time.monotonic() + PATIENCE_S
    while len(listed := list((await http.get(path)).json()[field])) != count:
        if time.monotonic() > end_s:
            raise DemoFailure(f"{path} has {len(listed)} {field}, where there should be {count}")
        await asyncio.sleep(0.002)
    return listed
