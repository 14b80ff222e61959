"""Tests for the official MCP and A2A SDKs while replicas are being killed."""

from typing import Any

import pytest

import waypost
from tests.interop.deploy.fleet import fleet
from tests.interop.deploy.trials import MCP_SERVER, mcp_kills
from tests.support.waiting import wait_until


@pytest.mark.parametrize(("mode", "kills"), [("auto", 3), ("legacy", 1)])
async def test_replica_kills_fail_no_read_and_repeat_no_write(mode: str, kills: int) -> None:
    await mcp_kills(kills, mode)


async def test_only_a_legacy_session_is_bound_to_its_replica() -> None:
    from mcp import Client, MCPError

    async with fleet(MCP_SERVER, 2) as replicas:
        balancer = waypost.Balancer(replicas.client, policy="round_robin")
        async with Client(waypost.mcp.server("orders", balancer), mode="legacy") as older:
            (port,) = {int((await older.call_tool("look")).content[0].text) for _ in range(3)}
            replicas.kill(port)
            await wait_until(lambda: len(replicas.records) == 1)
            with pytest.raises(MCPError, match="Its replica is no longer available"):
                await older.call_tool("look")
        async with Client(waypost.mcp.server("orders", balancer)) as newer:
            replicas.kill(replicas.serving[0])
            with pytest.raises(MCPError, match="request to orders failed"):
                await newer.call_tool("look")
            await replicas.start(port)
            assert not (await newer.call_tool("look")).is_error


async def test_elicitation_stays_on_its_replica_until_the_replica_dies() -> None:
    from mcp import Client, MCPError
    from mcp.types import ElicitResult

    async def agree(*_: object) -> ElicitResult:
        if interrupt is not None:
            port = reports[-1].attempts[-1].choice.chosen.address.rpartition(":")[2]
            interrupt(int(port))
            await wait_until(
                lambda: all(each.instance.port != int(port) for each in replicas.records)
            )
        return ElicitResult(action="accept", content={"yes": True})

    async def cancel() -> int:
        return int((await client.call_tool("cancel")).content[0].text)

    # The SDK rejects this address by default, for the registry's health check too.
    async with fleet(f"{MCP_SERVER} --host 127.0.0.2", 3) as replicas:
        async with Client(f"http://127.0.0.2:{replicas.ports[0]}/mcp") as by_address:
            assert (await by_address.list_tools()).tools
        transport = waypost.mcp.server(
            "orders", waypost.Balancer(replicas.client, policy="round_robin")
        )
        with waypost.explain() as reports:
            async with Client(transport, elicitation_callback=agree) as client:
                interrupt: Any = None
                assert {await cancel() for _ in range(6)} == set(replicas.ports)

                interrupt = lambda port: replicas.processes[port].terminate()  # noqa: E731
                drained = await cancel()
                assert drained not in replicas.serving
                await wait_until(lambda: replicas.processes[drained].poll() is not None)

                interrupt = replicas.kill
                with pytest.raises(MCPError, match="began this work is no longer available"):
                    await cancel()


async def test_fastmcp_tasks_stay_on_their_replica_while_it_drains() -> None:
    import httpx2
    from fastmcp import Client
    from fastmcp.client.transports import StreamableHttpTransport
    from fastmcp_tasks import call_tool_task

    async with fleet("uvicorn shop.jobs:app --port 8000", 2) as replicas:
        balancer = waypost.Balancer(replicas.client, policy="round_robin")

        def http(**options: Any) -> httpx2.AsyncClient:
            transport = waypost.mcp.AsyncTransport(balancer)
            return httpx2.AsyncClient(transport=transport, **{"timeout": 300, **options})

        transport = StreamableHttpTransport("http://orders/mcp", httpx_client_factory=http)
        async with Client(transport) as client:
            await client.list_tools()  # The SDK would do this later, when no replica is left.
            tasks = [await call_tool_task(client, "pack", {}) for _ in range(4)]
            await tasks.pop().cancel()
            for port in replicas.ports:
                replicas.processes[port].terminate()
            await wait_until(lambda: not replicas.records)
            (replicas.folder / "packed").touch()

            assert {(await task.result()).data for task in tasks} == set(replicas.ports)
        await wait_until(
            lambda: all(replicas.processes[port].poll() is not None for port in replicas.ports)
        )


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
