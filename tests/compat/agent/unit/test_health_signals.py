"""The nodes report agents that are down, and an agent's readiness tells the truth."""

import asyncio
from pathlib import Path

import pytest

from tests.compat.agent.running import RunningAgent, running
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import administer, allow, connection_string_for
from tests.support.tcp import relay_to
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import ALIVE, Check, CheckStatus
from waypost._base.protocol.native.commands import PutCheck
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.features.agents import survey
from waypost._server.features.diagnostics.agent_list import agents_of

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def agent_problems(server: LocalServer) -> dict[str, str]:
    problems = server.node.problems.current()
    return {each.severity: each.message for each in problems if each.kind == "AgentDown"}


async def readiness_of(agent: RunningAgent) -> tuple[int, str]:
    response = await agent.client.get(agent.client.base_url.join("/readyz"))
    return response.status_code, response.text


@pytest.mark.grants("operate")
async def test_dead_agents_are_an_error_and_later_a_warning(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    check = Check(ALIVE, "", ttl_ms=3_600_000)
    sessions: dict[str, tuple[CheckStatus, str]] = {f"m{n}": ("critical", "") for n in range(7)}
    sessions |= {"alive": ("passing", "")}
    await server.registry.write([PutCheck("", "", n, check, *s) for n, s in sessions.items()])

    await wait_until(lambda: agent_problems(server), "the agents are reported")
    assert "of m0, m1, m2, m3, m4 and 2 more." in agent_problems(server)["error"]
    assert not server.node.problems.current(with_private=False)
    await server.request("/readyz")

    monkeypatch.setattr(survey, "SILENT_MS", 0)
    await wait_until(lambda: "warning" in agent_problems(server), "the machines count as retired")
    assert "error" not in agent_problems(server)
    metrics = (await server.request("/metrics")).text
    for state, count in {"up": 1, "silent": 0, "gone": 7}.items():
        assert f'waypost_agents{{state="{state}"}} {count}' in metrics

    for name in sessions:
        await server.request("/v1/catalog/deregister", method="PUT", json={"Node": name})
    await wait_until(lambda: not agent_problems(server), "the machines are forgotten")


async def test_clean_stop_is_a_warning_and_a_later_crash_an_error(server: LocalServer) -> None:
    stopping = asyncio.Event()
    stopping.set()
    async with running(server.native_address) as agent:
        await agent.agent.run_until(stopping)
    assert [each.is_alive for each in await agents_of(server.node)] == [True]
    await wait_until(lambda: agent_problems(server), "the session has expired")
    assert set(agent_problems(server)) == {"warning"}

    async with running(server.native_address):
        await wait_until(lambda: not agent_problems(server), "the agent is back")
    await wait_until(lambda: agent_problems(server), "the session has expired")
    assert set(agent_problems(server)) == {"error"}


async def test_agent_is_unready_while_it_has_no_registry(server: LocalServer) -> None:
    async with relay_to(server.native_address) as relay, running(relay.address) as agent:
        relay.cut()
        await agent.wait_for_sync(is_in_sync=False)
        assert (await readiness_of(agent))[0] == 503

        relay.switch(server.native_address)
        await agent.wait_for_sync()
        assert await readiness_of(agent) == (200, "ok\n")


async def test_agent_with_an_expired_token_says_so(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path), must_be_secured=True)
    async with running_server(config, dns_port=0) as server:
        token = await allow(server, "m1", agent=("m1",))
        async with running(connection_string_for(server, token)) as agent:
            await administer(server, "rotate", "m1", sha256=bytes(32), ms=1)
            await wait_until(lambda: "expired" in agent.agent.session.problem, "the agent knows")

            status, text = await readiness_of(agent)
            assert (status, "has expired" in text) == (503, True)
