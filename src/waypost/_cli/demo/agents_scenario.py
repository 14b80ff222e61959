"""The last act of the demo of all doors: an MCP server is found, called, and killed."""

import asyncio
import importlib
import time
from typing import Any, Final

import httpx2

from waypost._cli.demo.processes import DemoFailure, DemoProcesses
from waypost._cli.demo.screen import DemoScreen, ms_since

REPLICAS: Final = ("tools-1", "tools-2")
PATIENCE_S: Final = 15.0


async def run_agents_scenario(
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
    async with httpx2.AsyncClient(base_url=f"http://{http_address}") as http:
        urls = await _wait_for_urls(http, 2)
        screen.narrate(f"GET /v0.1/servers lists {' and '.join(urls)}")
        found = await http.post("/search", json={"query": {"text": "who is it?"}})
        screen.claim("ARD's search finds it, too", len(found.json()["results"]) == 1)
        screen.claim("each URL leads to one replica", await _call_each(urls) == set(REPLICAS))
        processes.kill(first)
        screen.narrate(f"kill -9 {first.process.pid}")
        urls = await _wait_for_urls(http, 1)
        screen.claim("only the live replica is listed", await _call_each(urls) == {second.name})
        screen.narrate(f"kill -9 {second.process.pid}")
        began = time.monotonic()
        processes.kill(second)
        await _wait_for_urls(http, 0)
        screen.narrate(f"GET /v0.1/servers is empty after {ms_since(began)}")
        screen.measured("an MCP server that is killed: unlisted", ms_since(began))


async def _call_each(urls: list[str]) -> set[str]:
    """Call each URL with the official SDK, and return the names of the replicas that respond."""
    sdk: Any = importlib.import_module("mcp")
    names: set[str] = set()
    for url in urls:
        async with sdk.Client(url) as client:
            names.add((await client.call_tool("who")).content[0].text)
    return names


async def _wait_for_urls(http: httpx2.AsyncClient, count: int) -> list[str]:
    end_s = time.monotonic() + PATIENCE_S
    while True:
        servers = (await http.get("/v0.1/servers")).json()["servers"]
        urls = [remote["url"] for entry in servers for remote in entry["server"]["remotes"]]
        if len(urls) == count:
            return urls
        if time.monotonic() > end_s:
            raise DemoFailure(f"/v0.1/servers lists {len(urls)} URLs instead of {count}")
        await asyncio.sleep(0.002)
