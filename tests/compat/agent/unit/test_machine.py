"""Tests for the name, the checks and the session that an agent gives its machine."""

import asyncio

import dns.message
import pytest

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer, running_server
from tests.support.tcp import relay_to
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._base.protocol.native.commands import DropNode
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._compat.agent import checks
from waypost._server.api.dns.message import Question, read_query
from waypost._server.features.agents import machines
from waypost._server.listeners import ListenerContext

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

HOST = "127.0.0.7"


def health_of(server: LocalServer, service: str) -> list[str]:
    return [each.health for each in server.node.catalog.records(service)]


async def test_service_gets_the_name_and_address_of_the_machine(server: LocalServer) -> None:
    async with running(server.native_address, advertise=HOST) as agent:
        await agent.put("agent/service/register?node=other", {"Name": "web"})

        (entry,) = (await server.request("/v1/catalog/service/web")).json()
        assert (entry["Node"], entry["Address"], entry["ServiceAddress"]) == ("m1", HOST, "")
        assert (await agent.get("agent/self")).json()["Config"]["NodeName"] == "m1"
        assert (await agent.get("agent/checks")).json() == {}
        members = (await agent.get("agent/members")).json()
        assert [(each["Name"], each["Status"]) for each in members] == [("local", 1), ("m1", 1)]
        assert await agent.lookup("web.service.consul") == [HOST]
        assert await agent.lookup("m1.node.consul", over_tcp=True) == [HOST]
        assert await agent.lookup("db.service.consul") == "NXDOMAIN"


@pytest.mark.parametrize("host", ["localhost", "0.0.0.0"])
async def test_agent_runs_the_checks_that_the_node_may_not(host: str) -> None:
    target = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    check = {"TCP": f"{host}:{target.sockets[0].getsockname()[1]}", "Interval": "1s"}
    async with running_server(check_allow=[]) as server:
        async with running(server.native_address) as agent:
            await agent.register("web", Check=check)
            await wait_until(lambda: health_of(server, "web") == ["passing"], "the check passes")
        target.close()

        # The registry lists the checks, so a restarted agent needs no state of its own.
        async with running(server.native_address):
            await wait_until(lambda: health_of(server, "web") == ["critical"], "the check fails")


async def test_agent_ignores_checks_registered_from_elsewhere(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    probed: list[str] = []

    class RecordingProbes(Probes):
        async def probe(self, check: Check) -> ProbeResult:
            probed.append(check.name)
            return await super().probe(check)

    monkeypatch.setattr(checks, "Probes", RecordingProbes)
    async with running(server.native_address) as agent:
        check = {"TCP": server.http_address, "Interval": "1s"}
        body = {"Name": "foreign", "Check": check | {"Name": "foreign"}}
        await server.request("/v1/agent/service/register?node=m1", method="PUT", json=body)
        await agent.register("own", Check=check | {"Name": "own"})

        await wait_until(lambda: probed.count("own") == 2, "the own check was probed twice")
        assert "foreign" not in probed


async def test_check_fails_when_its_agent_is_removed(server: LocalServer) -> None:
    async with running(server.native_address) as agent:
        await agent.register("web", Check={"TCP": server.http_address, "Interval": "1s"})
        await wait_until(lambda: health_of(server, "web") == ["passing"], "the check passes")

    await server.registry.write([DropNode("m1")])
    await wait_until(lambda: health_of(server, "web") == ["critical"], "the check fails")


@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
async def test_script_check_is_refused(server: LocalServer) -> None:
    async with running(server.native_address) as agent:
        error = await agent.register("web", 400, Check={"Args": ["true"], "Interval": "1s"})

    assert "never runs a script" in error


@pytest.mark.grants("operate")
async def test_silent_machine_loses_its_services_and_locks(server: LocalServer) -> None:
    node = server.native_address
    async with relay_to(node) as relay, running(relay.address) as agent:
        await agent.register("web")
        session = (await agent.put("session/create")).json()["ID"]
        assert (await agent.put(f"kv/leader?acquire={session}")).json() is True
        (info,) = (await agent.get(f"session/info/{session}")).json()
        assert (info["Node"], info["NodeChecks"]) == ("m1", ["serfHealth"])

        relay.cut()
        await wait_until(
            lambda: health_of(server, "web") == ["critical"], "the machine's session has expired"
        )
        assert "Session" not in (await server.request("/v1/kv/leader")).json()[0]
        (failed,) = (await server.request("/v1/health/state/critical")).json()
        assert failed["Output"] == "Agent not live or unreachable"
        assert (await server.request("/v1/agent/members")).json()[1]["Status"] == 4

        relay.switch(node)
        await wait_until(
            lambda: health_of(server, "web") == ["passing"], "the machine has returned"
        )


async def test_dead_machine_is_removed_eventually(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "REMOVE_AFTER_MS", 1_000)
    async with running(server.native_address) as agent:
        await agent.register("web")

    await wait_until(lambda: not server.node.catalog.nodes.entries, "the machine is removed")
    assert health_of(server, "web") == []


async def test_reports_write_nothing_to_the_log(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(server.native_address):
        revision, report, reports = server.node.revision, server.features.agents.report, []
        monkeypatch.setattr(
            server.features.agents, "report", lambda body: reports.append(body) or report(body)
        )

        await wait_until(lambda: len(reports) > 3, "four reports have arrived")
        assert server.node.revision == revision


async def test_name_of_a_live_agent_is_refused(server: LocalServer) -> None:
    node = server.native_address
    async with running(node, advertise=HOST), running(node, advertise="127.0.0.8") as second:
        assert "already has the name 'm1'" in await second.register("web", 500)
        await second.get("agent/services", 500)
        assert (await second.client.get(second.client.base_url.join("/readyz"))).status_code == 503

    assert server.node.catalog.nodes.entries["m1"].address == HOST


async def test_blocking_query_ends_when_its_client_leaves(server: LocalServer) -> None:
    async with running(server.native_address) as agent:
        index = (await agent.get("health/service/web")).headers["x-consul-index"]
        query = asyncio.create_task(agent.get(f"health/service/web?index={index}"))
        tunnels = agent.agent.session.connections.tunnels
        assert tunnels is not None
        await wait_until(lambda: tunnels._busy, "the query is forwarded")

        query.cancel()
        await wait_until(lambda: not tunnels._busy, "the tunnel is released")


@pytest.mark.parametrize(("client", "may_recurse"), [("10.0.0.1", True), ("8.8.8.8", False)])
async def test_agent_is_no_open_resolver(
    server: LocalServer, client: str, may_recurse: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def echo(_: ListenerContext, request: AgentQuery, *rest: object) -> AgentReply:
        return AgentReply(request.query)

    monkeypatch.setattr(ListenerContext, "answer_dns", echo)
    query, replies = dns.message.make_query("example.com", "A").to_wire(), asyncio.Queue[bytes]()
    question = read_query(query)
    assert isinstance(question, Question)
    async with running(server.native_address) as agent:
        agent.agent._dns._forward(query, question, (client, 53), replies.put_nowait)
        forwarded = read_query(await replies.get())

    assert isinstance(forwarded, Question)
    assert forwarded.wants_recursion == may_recurse
