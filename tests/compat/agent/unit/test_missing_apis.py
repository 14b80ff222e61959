"""An agent reports a node that lacks one of its APIs, and recovers when the node has it."""

import asyncio
import time
from pathlib import Path

import httpx2
import pytest

from tests.compat.agent.running import RunningAgent, running
from tests.compat.agent.unit.xds_client import refusal, resolve
from tests.support.nodes import running_server
from tests.support.tcp import Relay, relay_to
from tests.support.waiting import wait_until
from waypost._compat.agent import forwarding
from waypost._server.cluster.node_config import NodeConfig

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def endless_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a request time out if the agent holds it as it does during a failover."""
    monkeypatch.setattr(forwarding, "HOLD_S", 3_600)


async def readiness(agent: RunningAgent, status: int) -> httpx2.Response:
    return await agent.get(f"http://{agent.agent.addresses['http']}/readyz", status)


async def wait_for_problem(agent: RunningAgent, switch: str) -> None:
    await wait_until(lambda: switch in agent.agent.session.problem, f"the agent asks for {switch}")
    assert switch in (await readiness(agent, 503)).text


async def wait_until_ready(agent: RunningAgent) -> None:
    await wait_until(lambda: not agent.agent.session.problem, "the agent has no problem")
    await readiness(agent, 200)


@pytest.mark.virtual_time
async def test_clients_learn_at_once_that_the_node_lacks_consul(
    caplog: pytest.LogCaptureFixture,
) -> None:
    switch = "'--with consul'"
    async with (
        running_server(apis=(), dns_port=0) as node,
        running(node.native_address) as agent,
    ):
        await node.register("db", "1", host="127.0.0.2")
        await wait_for_problem(agent, switch)
        began_s = time.monotonic()

        for path in "health/service/db", "health/service/db?index=1", "agent/self", "kv/a":
            assert switch in (await agent.get(path, 500)).text
        assert switch in (await agent.put("kv/a", status=500)).text

        assert time.monotonic() - began_s < 1
        assert await agent.lookup("db.service.consul") == ["127.0.0.2"]
    assert sum(switch in message for message in caplog.messages) == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("keeps_data", [True, False])
async def test_registrations_outlast_a_node_without_consul(
    tmp_path: Path, keeps_data: bool
) -> None:
    config = NodeConfig(data_dir=str(tmp_path / "node")) if keeps_data else None
    async with relay_to("") as relay:
        async with running_server(config) as node:
            relay.switch(node.native_address)
            async with running(relay.address, data_dir=tmp_path / "agent") as agent:
                await agent.register("old")

        async with running(relay.address, data_dir=tmp_path / "agent") as agent:
            async with running_server(config, apis=()) as node:
                relay.switch(node.native_address)
                await wait_for_problem(agent, "'--with consul'")
                assert "'--with consul'" in await agent.register("new", 500)
                for _ in range(60):  # The agent gives up a rejected request much sooner.
                    assert "'--with consul'" in (await readiness(agent, 503)).text
                    await asyncio.sleep(1)

            async with running_server(config) as node:
                relay.switch(node.native_address)
                await wait_until_ready(agent)
                assert (await agent.get("agent/services")).json().keys() == {"old"}


async def test_agent_serves_consul_until_its_node_also_has_xds(relay: Relay) -> None:
    switch = "'--with consul,xds'"
    async with running(relay.address, xds_port=0) as agent:
        await wait_for_problem(agent, switch)
        status = await refusal(agent)
        assert status.startswith("UNAVAILABLE")
        assert switch in status
        await agent.register("web")
        assert len((await agent.get("health/service/web")).json()) == 1

        async with running_server(apis=("consul", "xds")) as node:
            relay.switch(node.native_address)
            await wait_until_ready(agent)
            assert await resolve(agent, "web") == {80}


@pytest.mark.virtual_time
async def test_agent_moves_to_a_node_that_has_consul() -> None:
    async with (
        running_server(apis=()) as lacking,
        running_server() as serving,
        relay_to("") as relay,
        running(f"{lacking.native_address},{relay.address}") as agent,
    ):
        await wait_for_problem(agent, "'--with consul'")

        relay.switch(serving.native_address)

        await wait_until_ready(agent)
        await agent.register("web")
