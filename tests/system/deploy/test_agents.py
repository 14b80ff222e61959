"""Tests for the official MCP and A2A SDKs while replicas are being killed."""

import pytest

import waypost
from tests.integrations.replicas import until
from tests.system.deploy.fleet import fleet
from tests.system.deploy.trials import MCP_SERVER, mcp_kills


@pytest.mark.parametrize(("mode", "kills"), [("auto", 3), ("legacy", 1)])
async def test_no_call_of_a_read_only_tool_fails_and_no_other_runs_twice(
    mode: str, kills: int
) -> None:
    await mcp_kills(kills, mode)


async def test_an_older_client_stays_with_its_replica_and_a_newer_one_outlives_all() -> None:
    from mcp import Client, MCPError

    async with fleet(MCP_SERVER, 2) as there:
        balancer = waypost.Balancer(there.client, policy="round_robin")
        async with Client(waypost.mcp.server("orders", balancer), mode="legacy") as older:
            (port,) = {int((await older.call_tool("look")).content[0].text) for _ in range(3)}
            there.kill(port)
            await until(lambda: len(there.records) == 1)
            with pytest.raises(MCPError, match="Its replica is no longer available"):
                await older.call_tool("look")
        async with Client(waypost.mcp.server("orders", balancer)) as newer:
            there.kill(there.serving[0])
            with pytest.raises(MCPError, match="request to orders failed"):
                await newer.call_tool("look")
            await there.start(port)
            assert not (await newer.call_tool("look")).is_error


@pytest.mark.filterwarnings("ignore:Legacy A2A tracing")
async def test_an_agent_is_called_by_name_and_has_its_card_in_the_registry() -> None:
    import httpx
    from a2a.client import ClientConfig, create_client
    from a2a.helpers import new_text_message
    from a2a.types import Role, SendMessageRequest

    async def send() -> int:
        request = SendMessageRequest(message=new_text_message("where?", role=Role.ROLE_USER))
        (response,) = [each async for each in agent.send_message(request)]
        return int(response.message.parts[0].text)

    async with fleet("uvicorn shop.agent:app --port 8000", 2) as there:
        assert waypost.description_of(there.records[0].instance, "a2a")["description"] == "é" * 300
        transport = waypost.httpx.AsyncTransport(
            waypost.Balancer(there.client, policy="round_robin")
        )
        async with httpx.AsyncClient(transport=transport) as http:
            agent = await create_client("http://orders", ClientConfig(httpx_client=http))
            assert {await send(), await send()} == set(there.ports)
            there.kill(there.ports[0])
            assert {await send(), await send()} == {there.ports[1]}
