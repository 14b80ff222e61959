"""The official SDKs find replicas in the listings and call them directly."""

import asyncio

import httpx2
import pytest

from tests.interop.deploy.fleet import MCP_SERVER, Fleet, fleet
from tests.support.waiting import wait_until


async def listed_urls(replicas: Fleet) -> list[str]:
    async with httpx2.AsyncClient() as http:
        (entry,) = (await http.get(f"{replicas.url}/v0.1/servers")).json()["servers"]
    return [remote["url"] for remote in entry["server"]["remotes"]]


@pytest.mark.parametrize("mode", ["auto", "legacy"])
async def test_mcp_listing_leads_to_the_live_replicas(mode: str) -> None:
    from mcp import Client
    from mcp.types import TextContent

    async def call(url: str) -> int:
        async with Client(url, mode=mode) as client:
            (content,) = (await client.call_tool("look")).content
        assert isinstance(content, TextContent)
        return int(content.text)

    async with fleet(MCP_SERVER, 2) as replicas:
        ports = await asyncio.gather(*map(call, await listed_urls(replicas)))
        assert sorted(ports) == sorted(replicas.ports)

        replicas.kill(ports[0])
        await wait_until(lambda: len(replicas.serving) == 1)
        assert [await call(url) for url in await listed_urls(replicas)] == ports[1:]


async def test_mcp_client_shows_that_the_registry_does_not_forward_calls() -> None:
    from mcp import Client, MCPError

    error = pytest.RaisesExc(MCPError, match="does not forward calls")
    async with fleet(MCP_SERVER, 1) as replicas:
        with pytest.RaisesGroup(error, flatten_subgroups=True, allow_unwrapped=True):
            async with Client(f"{replicas.url}/mcp/com.example/orders") as client:
                await client.list_tools()


@pytest.mark.filterwarnings("ignore:Legacy A2A tracing")
@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
async def test_a2a_agent_is_found_by_search_and_called(binding: str) -> None:
    import httpx
    from a2a.client import ClientConfig, create_client
    from a2a.helpers import new_text_message
    from a2a.types import Role, SendMessageRequest

    request = SendMessageRequest(message=new_text_message("where?", role=Role.ROLE_USER))
    command = f"env BINDING={binding} uvicorn shop.agent:app --port 8000"
    async with fleet(command, 2) as replicas, httpx.AsyncClient(timeout=30) as http:
        base = f"{replicas.url}/a2a/orders"
        config = ClientConfig(httpx_client=http, supported_protocol_bindings=[binding])

        async def call() -> int:
            agent = await create_client(base, config)
            (response,) = [each async for each in agent.send_message(request)]
            return int(response.message.parts[0].text)

        first = await call()
        replicas.kill(first)
        await wait_until(lambda: len(replicas.serving) == 1)
        assert {first, await call()} == set(replicas.ports)
