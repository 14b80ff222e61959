"""Tests for the official MCP and A2A SDKs, as docs/how-to/mcp-and-a2a.md uses them."""

import asyncio
import os
import re
import subprocess

import httpx2
import pytest

import waypost
from tests.interop.deploy.fleet import MCP_SERVER, PROGRAMS, empty_fleet, fleet
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

GUIDE = (ROOT / "docs/how-to/mcp-and-a2a.md").read_text().replace("tools", "orders")
"""The guide, with the service name that a fleet uses."""
SLOW_TOOL = """
import asyncio
from pathlib import Path

@server.tool()
async def wait() -> str:
    Path(f"running-{os.environ['PORT']}").touch()
    while not Path("finish").exists():
        await asyncio.sleep(0.05)
    await asyncio.sleep(2)  # The SDK would end an event stream in this time.
    return os.environ["PORT"]
"""


async def test_mcp_server_of_the_guide_is_called_by_name_and_stops_gracefully() -> None:
    from mcp import Client

    async def call_by_name() -> bytes:
        return await asyncio.to_thread(
            subprocess.check_output,
            [PROGRAMS / "waypost", "run", "--", PROGRAMS / "python", "client.py"],
            cwd=replicas.folder,
            env=os.environ | {"WAYPOST": replicas.address},
            timeout=60,
        )

    (command,) = re.findall(r"\$ (waypost run .* 8000) &", GUIDE)
    # The SDK rejects this address by default, for the registry's health check too.
    async with empty_fleet(f"{command} --host 127.0.0.2", 2) as replicas:
        replicas.environment["WAYPOST_INSTANCE_HOST"] = "127.0.0.2"
        for name, code in re.findall(r'(?s)```\w+ title="(\S+)"\n(.*?)```', GUIDE):
            (replicas.folder / name).write_text(code + (SLOW_TOOL if name == "orders.py" else ""))
        await replicas.start(*replicas.ports)
        assert await call_by_name() == b"3\n"

        # By default, the SDK responds to a legacy client with an event stream.
        port = replicas.ports[0]
        async with Client(f"http://127.0.0.2:{port}/mcp", mode="legacy") as client:
            await client.list_tools()  # The SDK would do this after the replica has stopped.
            running = asyncio.create_task(client.call_tool("wait"))
            await wait_until((replicas.folder / f"running-{port}").exists)
            replicas.processes[port].terminate()
            await wait_until(lambda: "Shutting down" in replicas.log)
            (replicas.folder / "finish").touch()
            assert (await running).content[0].text == str(port)
        assert await call_by_name() == b"3\n"


async def test_affinity_keeps_an_mcp_session_on_its_replica() -> None:
    from mcp import Client
    from mcp.client.streamable_http import streamable_http_client

    async def port_for(key: int) -> int:
        transport, headers = waypost.httpx2.AsyncTransport(balancer), {"x-client": str(key)}
        async with httpx2.AsyncClient(transport=transport, headers=headers, timeout=60) as http:
            streams = streamable_http_client("http://orders.waypost/mcp", http_client=http)
            async with Client(streams, mode="legacy") as client:
                (port,) = {(await client.call_tool("look")).content[0].text for _ in range(3)}
        return int(port)

    async with fleet(MCP_SERVER, 2) as replicas:
        balancer = waypost.Balancer(replicas.client, policy="affinity", key="x-client")
        assert {await port_for(key) for key in range(24)} == set(replicas.ports)


@pytest.mark.filterwarnings("ignore:Legacy A2A tracing")
async def test_a2a_agent_is_called_by_name_and_publishes_its_card() -> None:
    import httpx
    from a2a.client import ClientConfig, create_client
    from a2a.helpers import new_text_message
    from a2a.types import Role, SendMessageRequest

    async def send() -> int:
        request = SendMessageRequest(message=new_text_message("where?", role=Role.ROLE_USER))
        (response,) = [each async for each in agent.send_message(request)]
        return int(response.message.parts[0].text)

    async with fleet("uvicorn shop.agent:app --port 8000", 2) as replicas:
        assert (
            waypost.description_of(replicas.records[0].instance, "a2a")["description"] == "é" * 300
        )
        transport = waypost.httpx.AsyncTransport(
            waypost.Balancer(replicas.client, policy="round_robin")
        )
        async with httpx.AsyncClient(transport=transport) as http:
            agent = await create_client("http://orders", ClientConfig(httpx_client=http))
            assert {await send(), await send()} == set(replicas.ports)
            replicas.kill(replicas.ports[0])
            assert {await send(), await send()} == {replicas.ports[1]}
