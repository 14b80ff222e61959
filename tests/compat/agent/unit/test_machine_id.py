"""An agent's id tells a replaced machine from a renamed one, and an agent can leave."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.compat.agent.running import RunningAgent, running
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import allow, bearer, connection_string_for
from tests.support.tcp import Relay
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import ALIVE, Check, NodeEntry
from waypost._base.protocol.native.agent_wire import AgentReport
from waypost._base.protocol.native.commands import (
    Command,
    PutCheck,
    PutNode,
    Refused,
    RemoveMachine,
    ReportCheck,
)
from waypost._compat.agent.tunnels import Request, Tunnels
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.instances import nodes
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.features.agents import machines
from waypost.errors import Rejected
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

OLD, NEW = "127.0.0.7", "127.0.0.8"


@pytest.fixture
async def secured(tmp_path: Path) -> AsyncIterator[LocalServer]:
    config = NodeConfig(data_dir=str(tmp_path / "node"), must_be_secured=True)
    async with running_server(config, dns_port=0) as server:
        yield server


async def agent_line(server: LocalServer, identity: str, *names: str) -> str:
    token = await allow(server, identity, register=(), resolve=(), agent=names)
    return connection_string_for(server, token)


def instances(server: LocalServer) -> list[tuple[str, str, str]]:
    catalog = server.node.catalog
    records = (each for name in catalog.service_names() for each in catalog.records(name))
    return sorted((each.instance.id, each.instance.host, each.health) for each in records)


async def expire(server: LocalServer, name: str = "m1") -> None:
    await server.registry.write([ReportCheck("", "", name, ALIVE, "critical")])


async def node_id(agent: RunningAgent) -> str:
    return str((await agent.get("agent/self")).json()["Config"]["NodeID"])


async def stays_refused(server: LocalServer, agent: RunningAgent, words: str) -> None:
    """Check that an agent gets an error, and that its further reports write nothing."""
    session = agent.agent.session
    await wait_until(lambda: session.reporter.refusal is not None, "the agent is refused")
    revision, first = server.node.revision, session.reporter.refusal
    await wait_until(lambda: session.reporter.refusal is not first, "the agent has reported again")
    assert words in session.problem
    assert server.node.revision == revision


async def test_id_survives_a_restart(server: LocalServer, tmp_path: Path) -> None:
    ids = []
    for data_dir in tmp_path, tmp_path, None:
        async with running(server.native_address, data_dir=data_dir) as agent:
            ids.append(await node_id(agent))

    assert ids[0] == ids[1] != ids[2]


@pytest.mark.grants("operate")
async def test_new_machine_does_not_revive_its_predecessor(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "REMOVED_AT_ONCE", 1)
    async with running(server.native_address, advertise=OLD) as agent:
        await agent.register("web")
        await agent.register("db", Address="127.0.0.20")
        await agent.put("agent/maintenance?enable=true")
    await server.registry.register(Instance("own", "leased", OLD, 80, node="m1"), ttl_ms=60_000)
    await expire(server)
    revision = server.node.revision

    async with running(server.native_address, advertise=NEW):
        assert instances(server) == [("leased", OLD, "passing")]
    changes = [c for e in server.node.catalog.history.entries(revision) for c in e.unpacked()]
    assert {each.record.health for each in changes if each.record.instance.id != "leased"} == {
        "critical"
    }


@pytest.mark.parametrize("has_expired", [False, True])
async def test_new_id_at_the_same_address_inherits(server: LocalServer, has_expired: bool) -> None:
    async with running(server.native_address, advertise=OLD) as agent:
        await agent.register("web")
    if has_expired:
        await expire(server)

    async with running(server.native_address, advertise=OLD) as agent:
        assert agent.agent.session.is_in_sync
        assert instances(server) == [("web@m1", OLD, "passing")]


@pytest.mark.parametrize(("name", "host"), [("m2", OLD), ("m1", NEW), ("m2", NEW)])
async def test_renamed_or_moved_machine_keeps_one_copy(
    server: LocalServer, tmp_path: Path, name: str, host: str
) -> None:
    async with running(server.native_address, advertise=OLD, data_dir=tmp_path) as agent:
        await agent.register("web")

    async with running(server.native_address, name, advertise=host, data_dir=tmp_path) as agent:
        assert instances(server) == [("web@m1", OLD, "passing")]
        await expire(server)
        await agent.wait_for_sync()

        assert instances(server) == [(f"web@{name}", host, "passing")]
        assert list(server.node.catalog.nodes.entries) == [name]


async def test_moved_machine_revives_nothing_at_its_old_address(
    server: LocalServer, tmp_path: Path
) -> None:
    async with running(server.native_address, advertise=OLD) as agent:
        await agent.register("web")
        await agent.register("db", Address="127.0.0.20")
    async with running(server.native_address, advertise=OLD, data_dir=tmp_path):
        pass
    await expire(server)

    async with running(server.native_address, advertise=NEW, data_dir=tmp_path):
        assert instances(server) == [("db@m1", "127.0.0.20", "passing")]


@pytest.mark.parametrize(("name", "words"), [("m1", "has the name 'm1'"), ("m2", "the same id")])
async def test_copied_data_directory_is_refused(
    server: LocalServer, tmp_path: Path, name: str, words: str
) -> None:
    node = server.native_address
    async with running(node, advertise=OLD, data_dir=tmp_path / "a") as original:
        await original.register("web")
        shutil.copytree(tmp_path / "a", tmp_path / "b", ignore=shutil.ignore_patterns("*.*"))

        async with running(node, name, advertise=NEW, data_dir=tmp_path / "b") as copy:
            await stays_refused(server, copy, words)
            await copy.put("agent/leave", status=500)
        assert instances(server) == [("web@m1", OLD, "passing")]


async def test_agents_with_one_name_and_address_do_not_alternate(server: LocalServer) -> None:
    async with running(server.native_address) as first, running(server.native_address) as second:
        await stays_refused(server, first, "has the name 'm1'")
        assert second.agent.session.is_in_sync


async def test_only_one_of_two_simultaneous_agents_gets_a_name(server: LocalServer) -> None:
    reports = (AgentReport("m1", host, key=host.encode(), run=host) for host in (OLD, NEW))

    results = await asyncio.gather(
        *map(server.features.agents.report, reports), return_exceptions=True
    )

    assert [isinstance(each, Rejected) for each in results] == [False, True]
    assert server.node.catalog.nodes.entries["m1"].address == OLD


async def test_id_does_not_remove_a_machine_outside_the_grant(
    secured: LocalServer, tmp_path: Path
) -> None:
    options = {"advertise": OLD, "data_dir": tmp_path / "agent"}
    async with running(await agent_line(secured, "m1", "m1"), **options) as agent:
        await agent.register("web", token=await allow(secured, "web"))
    await expire(secured)

    async with running(await agent_line(secured, "m2", "m2"), "m2", **options):
        assert instances(secured) == [("web@m1", OLD, "critical"), ("web@m2", OLD, "passing")]


async def test_published_id_cannot_lock_a_machine_out(server: LocalServer, tmp_path: Path) -> None:
    async with running(server.native_address, data_dir=tmp_path) as agent:
        stolen = await node_id(agent)
    (session,) = server.node.catalog.checks.of_node("m1")
    check = Check(ALIVE, ttl_ms=60_000, external=session.check.external)
    await server.registry.write(
        [PutNode(NodeEntry("thief", NEW, stolen)), PutCheck("", "", "thief", check, "passing")]
    )

    async with running(server.native_address, data_dir=tmp_path) as agent:
        assert agent.agent.session.is_in_sync


@pytest.mark.parametrize("name", ["m1", "m2"])
@pytest.mark.open_registry("It depends on the exact entries of the log.")
async def test_restore_brings_back_no_second_copy(
    server: LocalServer, relay: Relay, tmp_path: Path, name: str
) -> None:
    data_dir = tmp_path / "agent"
    async with running(relay.address, data_dir=data_dir) as agent:
        await agent.register("web")
    (tmp_path / "backup").write_bytes((await server.request("/api/v1/snapshot")).content)
    restore(tmp_path / "backup", tmp_path / "data", name="local")
    await expire(server)

    async with (
        running(relay.address, name, data_dir=data_dir) as agent,
        running_server(NodeConfig(data_dir=str(tmp_path / "data")), dns_port=0) as after,
    ):
        session = agent.agent.session
        relay.switch(after.native_address)
        if name != "m1":
            await stays_refused(after, agent, "the same id")
            await expire(after)

        def is_back() -> bool:
            assert name != "m1" or session.reporter.refusal is None
            return session.is_in_sync and session.cluster == after.node.cluster

        await wait_until(is_back, "the agent has joined the restored registry")
        assert instances(after) == [(f"web@{name}", "127.0.0.1", "passing")]


@pytest.mark.grants("admin")
async def test_agent_leaves_for_good(server: LocalServer, tmp_path: Path) -> None:
    async with running(server.native_address, data_dir=tmp_path) as agent:
        await agent.register("web")
        lock = (await agent.put("session/create")).json()["ID"]
        await agent.put(f"kv/leader?acquire={lock}")

        await agent.put("agent/leave")

        await agent.agent.run_until(asyncio.Event())
        await agent.register("late", 500)
    assert (instances(server), server.node.catalog.nodes.entries) == ([], {})
    assert "Session" not in (await server.request("/v1/kv/leader")).json()[0]
    async with running(server.native_address, data_dir=tmp_path):
        assert instances(server) == []


@pytest.mark.grants("admin")
async def test_leave_waits_for_a_registration_in_progress(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, is_held, may_continue = Tunnels.send, asyncio.Event(), asyncio.Event()

    async def slowly(tunnels: Tunnels, request: Request, *more: str) -> BufferedResponse:
        if b"register" in request.target:
            is_held.set()
            await may_continue.wait()
        return await send(tunnels, request, *more)

    monkeypatch.setattr(Tunnels, "send", slowly)
    async with running(server.native_address) as agent:
        session = agent.agent.session
        registering = asyncio.create_task(agent.register("web"))
        await is_held.wait()
        leaving = asyncio.create_task(agent.put("agent/leave"))
        await wait_until(lambda: session.departure.is_leaving, "the agent has begun to leave")
        state = session.reporter.response
        await wait_until(
            lambda: session.reporter.response is not state or leaving.done(), "the next report"
        )

        may_continue.set()
        await asyncio.gather(registering, leaving)

    assert instances(server) == []


@pytest.mark.grants("admin")
async def test_blocked_transaction_does_not_prevent_leaving(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(server.native_address) as agent:
        monkeypatch.setattr(agent.agent.session.departure, "writes_in_progress", 1)

        await agent.put("agent/leave")


async def test_leaving_needs_the_agent_grant(secured: LocalServer, tmp_path: Path) -> None:
    line, file = await agent_line(secured, "m1", "m1"), tmp_path / "default"
    file.write_text(line)  # Even this default token is not lent for leaving.
    tenant = await allow(secured, "web", operate=("*",))
    other = await allow(secured, "m2", agent=("m2",))
    async with running(line, default_token_file=file) as agent:
        await agent.register("web", token=tenant)

        for path in "agent/leave", "agent/force-leave/m1":
            for token in "", tenant, other:
                await agent.put(path, status=403, token=token)
        assert (len(instances(secured)), agent.agent.session.is_in_sync) == (1, True)

        await agent.put("agent/leave", token=line.partition("@")[0])
        assert instances(secured) == []


async def test_force_leave_removes_a_dead_machine(secured: LocalServer) -> None:
    line = await agent_line(secured, "m1", "m1")
    async with running(line) as agent:
        await agent.register("web", token=await allow(secured, "web"))

    for status in 200, 404:
        await secured.request(
            "/v1/agent/force-leave/m1", status, method="PUT", headers=bearer(line.partition("@")[0])
        )
        assert (instances(secured), secured.node.catalog.nodes.entries) == ([], {})


async def test_secured_registry_forgets_a_dead_machine(
    secured: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machines, "REMOVE_AFTER_MS", 1_000)
    async with running(await agent_line(secured, "m1", "m1")) as agent:
        await agent.register("web", token=await allow(secured, "web"))

    await wait_until(lambda: not secured.node.catalog.nodes.entries, "the machine is removed")
    assert instances(secured) == []


async def test_machine_that_returns_during_its_removal_loses_nothing(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "REMOVED_AT_ONCE", 1)
    async with running(server.native_address) as agent:
        await agent.register("web")
        await agent.register("db")
        (session,) = server.node.catalog.checks.of_node("m1")

        commands: list[Command] = [RemoveMachine("m1", session.revision + n) for n in (1, 0)]
        outdated, remaining = (await server.registry.write(commands)).outcomes

        assert (type(outdated), remaining) == (Refused, 1)
        await wait_until(lambda: len(instances(server)) == 2, "the service is registered again")


@pytest.mark.grants("admin")
async def test_running_agent_returns_after_force_leave(server: LocalServer) -> None:
    async with running(server.native_address) as agent:
        await agent.register("web")

        await server.request("/v1/agent/force-leave/m1", method="PUT")

        await wait_until(lambda: instances(server), "the agent has registered the service again")


@pytest.mark.grants("admin")
async def test_listing_after_a_force_leave_does_not_erase_the_journal(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def leave_and_list(name: str) -> object:
        patch.undo()
        await server.request("/v1/agent/force-leave/m1", method="PUT")
        has_left.set()
        return await server.features.agents.machine_checks.entries(name)

    has_left = asyncio.Event()
    async with running(server.native_address) as agent:
        await agent.register("web")
        mark, own = agent.agent._journal.next_position(), agent.agent.session
        await wait_until(lambda: own.replay._listing_position > mark, "the service is listed")
        with monkeypatch.context() as patch:
            patch.setattr(server.features.agents.machine_checks, "entries", leave_and_list)
            await agent.register("db")
            await has_left.wait()

        await wait_until(lambda: server.node.catalog.service("web"), "the service returns")
