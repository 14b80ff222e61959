"""Tests for the tokens of an agent and of its clients."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.compat.agent.running import RunningAgent, running
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import administer, allow, bearer, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.commands import ReportCheck
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.registry.auth.principals import using_principal
from waypost.errors import Denied, Overloaded, Unauthenticated

pytestmark = pytest.mark.slow


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    config = NodeConfig(data_dir=str(tmp_path / "node"), must_be_secured=True)
    async with running_server(config, dns_port=0) as server:
        yield server


async def agent_token(node: Server, name: str = "m1") -> str:
    return await allow(node, name, register=(), resolve=(), agent=(name,))


@pytest.fixture
async def agent(server: LocalServer, tmp_path: Path) -> AsyncIterator[RunningAgent]:
    """Start an agent whose default token may register the service "web"."""
    node, file = server, tmp_path / "default"
    file.write_text(f"WAYPOST={connection_string_for(node, await allow(node, 'web'))}\n")
    own = connection_string_for(node, await agent_token(node))
    async with running(own, default_token_file=file) as agent:
        yield agent


async def test_request_uses_its_own_token_or_the_default(
    server: LocalServer, agent: RunningAgent
) -> None:
    token = await allow(server, "db")

    await agent.register("web")
    await agent.register("db", 403)
    await agent.register("web", 403, token=token)
    await agent.register("db", token=token)
    await agent.put(f"agent/service/register?token={token}", {"Name": "db"})
    assert await agent.lookup("db.service.consul") == ["127.0.0.1"]


async def test_agent_needs_no_grant_to_report_a_check(
    server: LocalServer, agent: RunningAgent
) -> None:
    await agent.register("web", Check={"TCP": server.http_address, "Interval": "1s"})

    await wait_until(
        lambda: server.registry.unfiltered.record("web", "web@m1").health == "passing",
        "the check passes",
    )


@pytest.mark.parametrize(
    "header", ["x-forwarded-for", "origin", "waypost-probe", "waypost-service"]
)
async def test_relayed_request_gets_no_default_token(
    server: LocalServer, agent: RunningAgent, header: str
) -> None:
    await administer(server, "allow", "local", Grants(resolve=("*",)))

    response = await agent.client.get("health/service/web", headers={header: "127.0.0.9"})
    assert response.status_code == 403


async def test_acl_routes_get_no_default_token(agent: RunningAgent) -> None:
    response = await agent.client.post("acl/logout")

    assert (response.status_code, "Authentication required" in response.text) == (403, True)


async def test_page_with_a_foreign_host_is_refused(agent: RunningAgent) -> None:
    response = await agent.client.get("health/service/web", headers={"host": "example.com"})

    assert response.status_code == 403


async def test_new_default_token_is_used_without_a_restart(
    server: LocalServer, agent: RunningAgent, tmp_path: Path
) -> None:
    (tmp_path / "default").write_text(await allow(server, "db"))

    async def registers() -> bool:
        response = await agent.client.put("agent/service/register", json={"Name": "db"})
        return response.status_code == 200

    await wait_until(registers, "the new token is used")


async def test_agent_token_covers_only_its_machine(server: LocalServer) -> None:
    node = server
    token = await agent_token(node)

    with pytest.raises(Denied, match="run the agent of 'm2'"):
        async with running(connection_string_for(node, token), "m2"):
            pass
    for path, body in (
        ("agent/service/register", {"Name": "web"}),
        ("catalog/register", {"Node": "m2", "Address": "127.0.0.2"}),
        ("kv/key", 1),
    ):
        await server.request(f"/v1/{path}", 403, method="PUT", json=body, headers=bearer(token))


async def test_agent_cannot_report_the_checks_of_others(
    server: LocalServer, agent: RunningAgent
) -> None:
    await agent.register("web", Checks=[{"TTL": "1m"}, {"TCP": "localhost:1", "Interval": "1h"}])
    node = server
    registry = parse_connection_string(connection_string_for(node, await agent_token(node, "m2")))
    connection = await open_connection(registry.addresses[0], 10, ClientOrigin(registry))

    results = [ReportCheck("web", "web@m1", "", f"service:web:{n}", "passing") for n in (1, 2)]
    report = agent_wire.AgentResults(agent_wire.AgentReport("m2", "127.0.0.2"), results)
    await connection.request(wire.AGENT_RESULTS, wire.encode(report))
    connection.abort("done")

    assert {each.status for each in node.node.catalog.checks.own(("web", "web@m1"))} == {"critical"}


async def test_results_of_an_agent_count_until_their_commit(
    server: LocalServer, agent: RunningAgent
) -> None:
    await agent.register("web", Check={"TCP": "localhost:1", "Interval": "1h"})
    await agent.wait_for_sync()
    results = [ReportCheck("web", "web@m1", "", "service:web", "passing")] * 256
    token, agents = await allow(server, "evil", agent=("m1",)), server.features.agents
    client = server.registry.connection_tracker.enter("native", "127.0.0.1")
    principal = client.authenticate(token)
    batch = agent_wire.AgentResults(agent_wire.AgentReport("m1", "127.0.0.1"), results)

    with using_principal(principal), patch.object(agents.machines, "require_free_name"):
        stores = (agents.machine_checks.store(batch) for _ in range(20))
        errors = await asyncio.gather(*stores, return_exceptions=True)
        await agents.machine_checks.store(batch)

    assert {type(each) for each in errors} == {type(None), Overloaded}


async def test_revoked_agent_stops_serving(server: LocalServer, agent: RunningAgent) -> None:
    await agent.get("health/service/web")
    await administer(server, "revoke", "m1")
    await wait_until(
        lambda: isinstance(agent.agent.session.reporter.refusal, Unauthenticated),
        "the agent is refused",
    )

    assert "token is unknown" in (await agent.get("health/service/web", 500)).text
    await agent.register("web", 500)


async def test_only_the_registering_token_can_change_a_node_check(
    server: LocalServer, agent: RunningAgent
) -> None:
    token = await allow(server, "monitor", register=(), resolve=(), agent=("m1",))
    other = await agent_token(server, "m2")
    entry = server.node.catalog.nodes.entries["m1"]
    await agent.put("agent/check/register", {"Name": "disk", "TTL": "10m"}, token=token)
    assert server.node.catalog.nodes.entries["m1"] == entry, "The machine keeps its id."

    for operation in ("pass", "deregister"):
        await agent.put(f"agent/check/{operation}/disk", status=404)
        await agent.put(f"agent/check/{operation}/disk", status=404, token=other)
        await agent.put(f"agent/check/{operation}/disk", token=token)
