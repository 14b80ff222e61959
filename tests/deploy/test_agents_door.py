"""The official SDKs, with nothing of Waypost in the client, through the agents door."""

import httpx2
import pytest

from tests.adapters.replicas import asynchronous
from tests.deploy.door_kills import door_kills
from tests.deploy.fleet import fleet
from tests.deploy.trials import MCP_SERVER


@pytest.mark.parametrize("mode", ["auto", "legacy"])
@asynchronous
async def test_a_call_fails_only_if_a_replica_had_it_and_it_may_not_run_twice(mode: str) -> None:
    await door_kills(2, mode)


@asynchronous
async def test_a_session_outlives_the_registrys_restart_and_not_its_replica() -> None:
    from mcp import Client, MCPError

    async with (
        fleet(MCP_SERVER, 2) as there,
        Client(f"{there.url}/mcp/com.example/orders", mode="legacy") as client,
    ):
        (port,) = {(await client.call_tool("look")).content[0].text for _ in range(4)}
        await there.stop(there.registry_port)
        there.spawn(there.registry_port)
        await there.client.register("back", port=1, ttl=0, wait=60)
        async with httpx2.AsyncClient(transport=httpx2.AsyncHTTPTransport(retries=6)) as http:
            await http.get(f"{there.url}/readyz")
        assert (await client.call_tool("look")).content[0].text == port
        there.kill(int(port))
        with pytest.raises(MCPError, match="Session"):
            await client.call_tool("look")


@pytest.mark.filterwarnings("ignore:Legacy A2A tracing")
@pytest.mark.parametrize("binding", ["JSONRPC", "HTTP+JSON"])
@asynchronous
async def test_an_agent_is_found_by_a_search_and_called_by_its_card(binding: str) -> None:
    import httpx
    from a2a.client import ClientConfig, create_client
    from a2a.helpers import new_text_message
    from a2a.types import Role, SendMessageRequest

    request = SendMessageRequest(message=new_text_message("where?", role=Role.ROLE_USER))
    command = f"env BINDING={binding} uvicorn shop.agent:app --port 8000"
    async with fleet(command, 2) as there, httpx.AsyncClient(timeout=30) as http:
        found = await http.post(f"{there.url}/search", json={"query": {"text": "order"}})
        base = found.json()["results"][0]["url"].removesuffix("/.well-known/agent-card.json")
        config = ClientConfig(httpx_client=http, supported_protocol_bindings=[binding])
        agent = await create_client(base, config)
        for alive in (there.ports, there.ports[1:], there.ports[1:]):
            (answer,) = [each async for each in agent.send_message(request)]
            assert int(answer.message.parts[0].text) in alive
            there.kill(there.ports[0])
