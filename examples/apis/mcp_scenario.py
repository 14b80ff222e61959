"""The last step of ``make demo-apis``, which discovers, calls and kills an MCP server."""

import asyncio
import importlib
import time
from typing import Any, Final

import httpx2

from waypost._cli.demo.processes import DemoFailure, DemoProcesses
from waypost._cli.demo.screen import DemoScreen, ms_since

REPLICAS: Final = ("tools-1", "tools-2")
TIMEOUT_S: Final = 15.0
"""How long to wait for the server list to change.

The timeout is long so that the demo also passes on slow machines.
"""


async def run_mcp_scenario(
    screen: DemoScreen, processes: DemoProcesses, native: str, http_address: str
) -> None:
    """Start two replicas of an MCP server, call both, and then kill them one by one.

    After each kill, check that the registry no longer lists the killed replica.

    Raises:
        DemoFailure: A replica did not start, or the server list did not change in time.
        httpx2.HTTPError: A request to the registry failed.
    """
    screen.act("8. Discover two replicas of an MCP server and call them with the official SDK")
    first, second = await asyncio.gather(
        *(
            processes.start_program(
                name, "examples.apis.provider", "mcp", "native", native, "tools", name, "5"
            )
            for name in REPLICAS
        )
    )
    async with httpx2.AsyncClient(base_url=f"http://{http_address}") as http:
        urls = await _wait_for_urls(http, 2)
        screen.narrate(f"GET /v0.1/servers lists {' and '.join(urls)}")
        screen.check(
            "Each URL reaches a different replica", await _call_each(urls) == set(REPLICAS)
        )
        processes.kill(first)
        screen.narrate(f"kill -9 {first.process.pid}")
        urls = await _wait_for_urls(http, 1)
        screen.check(
            "Only the surviving replica is listed", await _call_each(urls) == {second.name}
        )
        screen.narrate(f"kill -9 {second.process.pid}")
        began = time.monotonic()
        processes.kill(second)
        await _wait_for_urls(http, 0)
        screen.narrate(f"GET /v0.1/servers is empty after {ms_since(began)}")
        screen.measured("Time to unlist a killed MCP server", ms_since(began))


async def _call_each(urls: list[str]) -> set[str]:
    """Call each URL with the official SDK, and return the names of the replicas that respond."""
    sdk: Any = importlib.import_module("mcp")
    names: set[str] = set()
    for url in urls:
        async with sdk.Client(url) as client:
            names.add((await client.call_tool("who")).content[0].text)
    return names


async def _wait_for_urls(http: httpx2.AsyncClient, count: int) -> list[str]:
    end_s = time.monotonic() + TIMEOUT_S
    while True:
        servers = (await http.get("/v0.1/servers")).json()["servers"]
        urls = [remote["url"] for entry in servers for remote in entry["server"]["remotes"]]
        if len(urls) == count:
            return urls
        if time.monotonic() > end_s:
            raise DemoFailure(f"GET /v0.1/servers lists {len(urls)} URLs instead of {count}.")
        await asyncio.sleep(0.002)
