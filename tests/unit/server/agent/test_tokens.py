"""Tests for the tokens of an agent and of its clients."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.secured import administer, allow, bearer, connection_string_for
from tests.unit.server.agent.running import RunningAgent, running, until
from tests.unit.server.api.mounted import Mounted, mounted
from waypost._client.connection import ClientOrigin, open_connection
from waypost._protocol import wire
from waypost._protocol.commands import ReportCheck
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.identities import Grants
from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost.errors import Denied, Unauthenticated


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Mounted]:
    config = NodeConfig(data_dir=str(tmp_path / "node"), must_be_secured=True)
    async with mounted(config, dns_port=0) as server:
        yield server


async def agent_token(node: Server, name: str = "m1") -> str:
    return await allow(node, name, register=(), resolve=(), agent=(name,))


@pytest.fixture
async def agent(server: Mounted, tmp_path: Path) -> AsyncIterator[RunningAgent]:
    """Start an agent whose default token may register the service "web"."""
    node, file = server.server, tmp_path / "default"
    file.write_text(f"WAYPOST={connection_string_for(node, await allow(node, 'web'))}\n")
    own = connection_string_for(node, await agent_token(node))
    async with running(own, default_token_file=file) as agent:
        yield agent


async def test_request_uses_its_own_token_or_the_default(
    server: Mounted, agent: RunningAgent
) -> None:
    token = await allow(server.server, "db")

    await agent.register("web")
    await agent.register("db", 403)
    await agent.register("web", 403, token=token)
    await agent.register("db", token=token)
    await agent.put(f"agent/service/register?token={token}", {"Name": "db"})
    assert await agent.lookup("db.service.consul") == ["127.0.0.1"]


async def test_check_passes_although_the_agent_has_no_grant_for_the_service(
    server: Mounted, agent: RunningAgent
) -> None:
    await agent.register("web", Check={"TCP": server.server.http_address, "Interval": "1s"})

    await until(lambda: server.registry.unfiltered.record("web", "web@m1").health == "passing")


@pytest.mark.parametrize("header", ["x-forwarded-for", "origin", "waypost-probe"])
async def test_relayed_request_gets_no_default_token(
    server: Mounted, agent: RunningAgent, header: str
) -> None:
    await administer(server.server, "allow", "local", Grants(resolve=("*",)))

    response = await agent.client.get("health/service/web", headers={header: "127.0.0.9"})
    assert response.status_code == 403


async def test_acl_routes_get_no_default_token(agent: RunningAgent) -> None:
    response = await agent.client.post("acl/logout")

    assert (response.status_code, "Authentication required" in response.text) == (403, True)


async def test_page_with_a_foreign_host_is_refused(agent: RunningAgent) -> None:
    response = await agent.client.get("health/service/web", headers={"host": "example.com"})

    assert response.status_code == 403


async def test_new_default_token_is_used_without_a_restart(
    server: Mounted, agent: RunningAgent, tmp_path: Path
) -> None:
    (tmp_path / "default").write_text(await allow(server.server, "db"))

    async def registers() -> bool:
        response = await agent.client.put("agent/service/register", json={"Name": "db"})
        return response.status_code == 200

    await until(registers)


async def test_agent_token_covers_only_its_machine(server: Mounted) -> None:
    node = server.server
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
    server: Mounted, agent: RunningAgent
) -> None:
    await agent.register("web", Checks=[{"TTL": "1m"}, {"TCP": "localhost:1", "Interval": "1h"}])
    node = server.server
    registry = parse_connection_string(connection_string_for(node, await agent_token(node, "m2")))
    connection = await open_connection(registry.addresses[0], 10, ClientOrigin(registry))

    results = [ReportCheck("web", "web@m1", "", f"service:web:{n}", "passing") for n in (1, 2)]
    report = wire.AgentReport("m2", "127.0.0.2", results=results)
    await connection.request(wire.AGENT_REPORT, wire.encode(report))
    connection.abort("done")

    assert {each.status for each in node.node.catalog.checks.own(("web", "web@m1"))} == {"critical"}


async def test_revoked_agent_stops_serving(server: Mounted, agent: RunningAgent) -> None:
    await agent.get("health/service/web")
    await administer(server.server, "revoke", "m1")
    await until(lambda: isinstance(agent.agent.session.refusal, Unauthenticated))

    assert "token is unknown" in (await agent.get("health/service/web", 500)).text
    await agent.register("web", 500)


async def test_token_that_adds_a_check_to_the_machine_can_update_and_remove_it(
    server: Mounted, agent: RunningAgent
) -> None:
    token = await allow(server.server, "monitor", register=(), resolve=(), agent=("m1",))
    other = await agent_token(server.server, "m2")
    await agent.put("agent/check/register", {"Name": "disk", "TTL": "10m"}, token=token)

    for verb in ("pass", "deregister"):
        await agent.put(f"agent/check/{verb}/disk", status=404)
        await agent.put(f"agent/check/{verb}/disk", status=404, token=other)
        await agent.put(f"agent/check/{verb}/disk", token=token)
