"""Servers of the official MCP and A2A SDKs are ordinary services."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx2
import pytest

import waypost
from tests.interop.deploy.fleet import PROGRAMS, Fleet, empty_fleet, fleet
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

GUIDE = (ROOT / "docs/how-to/call-services.md").read_text().replace("chat", "orders")
"""The guide, with the service name that a fleet uses."""
TOOLS = """
import asyncio, os
from pathlib import Path

@server.tool()
def port() -> str:
    return os.environ["PORT"]

@server.tool()
async def wait() -> str:
    Path("running").touch()
    while not Path("finish").exists():
        await asyncio.sleep(0.05)
    await asyncio.sleep(2)  # The SDK would end an event stream in this time.
    return "finished"
"""
CLIENT = """
import asyncio, mcp

async def session():
    # Only the older versions of the protocol have sessions.
    async with mcp.Client("http://orders.waypost/mcp", mode="legacy") as client:
        for _ in range(20):
            print((await client.call_tool("port")).content[0].text)

asyncio.run(session())
"""


@asynccontextmanager
async def mcp_servers(count: int) -> AsyncIterator[Fleet]:
    """Start instances of the guide's MCP server."""
    (command,) = re.findall(
        r"(?m)^waypost run orders -- uvicorn orders:app \S+ \S+ --port 8000$", GUIDE
    )
    (code,) = re.findall(r'(?s)```python title="orders.py"\n(.*?)```', GUIDE)
    async with empty_fleet(command.replace("0.0.0.0", "127.0.0.1"), count) as replicas:
        (replicas.folder / "orders.py").write_text(code + TOOLS)
        await replicas.start(*replicas.ports)
        yield replicas


async def run_waypost(replicas: Fleet, *arguments: str) -> str:
    return await asyncio.to_thread(
        subprocess.check_output,
        [PROGRAMS / "waypost", *arguments],
        cwd=replicas.folder,
        env=os.environ | {"WAYPOST": replicas.address},
        text=True,
        timeout=60,
    )


async def test_mcp_session_stays_on_one_instance() -> None:
    (settings,) = re.findall(r'```toml\n([^`]*key = "caller"\n)```', GUIDE)
    async with mcp_servers(2) as replicas:
        (replicas.folder / "calls.toml").write_text(settings)
        await run_waypost(replicas, "apply", "calls.toml")

        output = await run_waypost(replicas, "run", "--", sys.executable, "-c", CLIENT)

    assert output in [f"{port}\n" * 20 for port in replicas.ports]


async def test_mcp_server_finishes_its_call_before_it_stops() -> None:
    from mcp import Client
    from mcp.client.streamable_http import streamable_http_client

    async with mcp_servers(1) as replicas:
        transport = waypost.httpx2.AsyncTransport(waypost.Balancer(replicas.client))
        async with httpx2.AsyncClient(transport=transport, timeout=60) as http:
            streams = streamable_http_client(
                "http://orders.waypost/mcp", http_client=http, terminate_on_close=False
            )
            # By default, the SDK responds to a legacy client with an event stream.
            async with Client(streams, mode="legacy") as client:
                await client.list_tools()  # The SDK would do this after the server has stopped.
                running = asyncio.create_task(client.call_tool("wait"))
                await wait_until((replicas.folder / "running").exists)
                replicas.processes[replicas.ports[0]].terminate()
                await wait_until(lambda: not replicas.serving)
                (replicas.folder / "finish").touch()

                assert (await running).content[0].text == "finished"


@pytest.mark.filterwarnings("ignore:Legacy A2A tracing")
async def test_a2a_agent_is_called_by_name() -> None:
    import httpx
    from a2a.client import ClientConfig, create_client
    from a2a.helpers import new_text_message
    from a2a.types import Role, SendMessageRequest

    async def send() -> int:
        request = SendMessageRequest(message=new_text_message("where?", role=Role.ROLE_USER))
        (response,) = [each async for each in agent.send_message(request)]
        return int(response.message.parts[0].text)

    async with fleet("uvicorn shop.agent:app --port 8000", 2) as replicas:
        transport = waypost.httpx.AsyncTransport(
            waypost.Balancer(replicas.client, policy="round_robin")
        )
        async with httpx.AsyncClient(transport=transport) as http:
            agent = await create_client("http://orders", ClientConfig(httpx_client=http))
            assert {await send(), await send()} == set(replicas.ports)
            replicas.kill(replicas.ports[0])
            assert {await send(), await send()} == {replicas.ports[1]}
