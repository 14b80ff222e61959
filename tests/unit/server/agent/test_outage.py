"""Tests for an agent whose registry is unreachable, or has lost its data."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.server.agent.running import RunningAgent, Wire, running, until, wire_to
from tests.unit.server.api.mounted import Mounted, mounted
from waypost._server.agent import journal
from waypost._server.agent.journal import FILE
from waypost._server.agent.tunnels import NotSent, Request
from waypost._server.listeners import HttpListener
from waypost.errors import CorruptData

TTL = {"TTL": "10m"}


@pytest.fixture
async def wire(server: Mounted) -> AsyncIterator[Wire]:
    async with wire_to(server.server.native_address) as wire:
        yield wire


@pytest.fixture
async def agent(wire: Wire) -> AsyncIterator[RunningAgent]:
    async with running(wire.address) as agent:
        yield agent


async def cut(wire: Wire, agent: RunningAgent) -> None:
    wire.switch("")
    await agent.until_in_sync(is_in_sync=False)


async def statuses(server: Mounted) -> dict[str, str]:
    checks = (await server.request("/v1/agent/checks?node=m1")).json()
    return {check_id: check["Status"] for check_id, check in checks.items()}


def services(server: Mounted) -> list[str]:
    return sorted(server.server.node.catalog.service_names())


async def until_reconciled(agent: RunningAgent) -> None:
    """Wait until the agent has compared its journal with the current catalog."""
    session = agent.agent.session
    mark = session._journal.mark()  # The response to an earlier report may still be on its way.
    session.report_soon()
    await until(lambda: session._listed_mark > mark)


@pytest.mark.usefixtures("no_hold")
async def test_reads_come_from_the_cache(wire: Wire, agent: RunningAgent) -> None:
    await agent.register("web")
    fresh = await agent.get("health/service/web?passing&stale")
    await agent.lookup("web.service.consul")
    await cut(wire, agent)

    index = fresh.headers["x-consul-index"]
    for query in ("", f"&index={index}&wait=50ms"):
        stale = await agent.get(f"health/service/web?passing{query}")
        assert (stale.content, stale.headers["x-consul-index"]) == (fresh.content, index)
        assert stale.headers["x-consul-knownleader"] == "false"
    assert await agent.lookup("WEB.service.consul") == ["127.0.0.1"]


@pytest.mark.usefixtures("no_hold")
async def test_read_without_a_usable_response_fails(wire: Wire, agent: RunningAgent) -> None:
    await agent.put("kv/leader")
    for path in ("kv/leader", "status/leader", "catalog/services"):
        await agent.get(path)
    await cut(wire, agent)

    for path in (
        "kv/leader",
        "status/leader",
        "health/service/web",
        "catalog/services?consistent",
        "catalog/services?max_stale=1ns",
    ):
        assert (await agent.get(path, 500)).text.startswith("No cluster leader")
    await agent.get("catalog/services", 500, token="another")
    await agent.get("kv/leader?stale")
    await agent.put("kv/leader", status=500)
    assert await agent.lookup("web.service.consul") == "SERVFAIL"


async def test_requests_outlast_a_failover(
    server: Mounted, wire: Wire, agent: RunningAgent
) -> None:
    await agent.put("kv/key", 1)
    index = (await agent.get("kv/key")).headers["x-consul-index"]
    query = asyncio.create_task(agent.get(f"kv/key?raw&index={index}"))
    await cut(wire, agent)
    write = asyncio.create_task(agent.put("kv/key", 2))

    wire.switch(server.server.native_address)
    await write
    assert (await query).text == "2"


@pytest.mark.usefixtures("no_hold")
async def test_changes_are_sent_after_the_outage(
    server: Mounted, wire: Wire, agent: RunningAgent
) -> None:
    await agent.register("old")
    await cut(wire, agent)
    await agent.put("agent/service/deregister/old")
    await agent.register("new", Check=TTL)
    await agent.put("agent/check/pass/service:new")
    await agent.register("invalid", 400, Check={"HTTP": "http://localhost/"})

    wire.switch(server.server.native_address)
    await agent.until_in_sync()
    assert (services(server), await statuses(server)) == (["new"], {"service:new": "passing"})


async def test_everything_is_registered_again_after_data_loss(
    wire: Wire, agent: RunningAgent
) -> None:
    await agent.register("web", Checks=[TTL | {"CheckID": "kept"}, TTL | {"CheckID": "dropped"}])
    await agent.put("agent/check/register", TTL | {"Name": "added", "ServiceID": "web"})
    await agent.register(
        "web", Tags=["v2"], Checks=[TTL | {"CheckID": "kept"}, TTL | {"CheckID": "dropped"}]
    )
    await agent.put("agent/check/deregister/dropped")
    await agent.put("agent/check/pass/kept")
    await agent.put("agent/maintenance?enable=true")
    await until_reconciled(agent)

    async with mounted() as empty:
        await cut(wire, agent)
        wire.switch(empty.server.native_address)
        await agent.until_in_sync()

        assert (await agent.get("catalog/services")).json() == {"consul": [], "web": ["v2"]}
        assert await statuses(empty) == {
            "kept": "passing",
            "added": "critical",
            "_node_maintenance": "critical",
        }


async def test_removal_by_an_operator_is_not_undone(
    server: Mounted, wire: Wire, agent: RunningAgent
) -> None:
    await agent.register("kept")
    await agent.register("removed")
    await server.registry.deregister("removed", "removed@m1")
    await until_reconciled(agent)

    async with mounted() as empty:
        await cut(wire, agent)
        wire.switch(empty.server.native_address)
        await agent.until_in_sync()
        assert services(empty) == ["kept"]


async def test_maintenance_that_has_ended_is_not_repeated(
    server: Mounted, wire: Wire, agent: RunningAgent
) -> None:
    for name in ("ended", "lasting"):
        await agent.register(name)
        await agent.put(f"agent/service/maintenance/{name}?enable=true")
    await server.request("/v1/agent/service/maintenance/ended?enable=false&node=m1", method="PUT")
    await until_reconciled(agent)

    async with mounted() as empty:
        await cut(wire, agent)
        wire.switch(empty.server.native_address)
        await agent.until_in_sync()
        assert list(await statuses(empty)) == ["_service_maintenance:lasting"]


async def test_data_directory_keeps_registrations_across_a_restart(
    server: Mounted, tmp_path: Path
) -> None:
    async with running(server.server.native_address, data_dir=tmp_path) as agent:
        await agent.register("web")
    assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600

    async with mounted() as empty, running(empty.server.native_address, data_dir=tmp_path) as agent:
        await agent.until_in_sync()
        assert services(empty) == ["web"]


async def test_damaged_data_directory_stops_the_agent(server: Mounted, tmp_path: Path) -> None:
    (tmp_path / FILE).write_text("damaged")

    with pytest.raises(CorruptData, match="Delete it"):
        async with running(server.server.native_address, data_dir=tmp_path):
            pass


@pytest.mark.usefixtures("no_hold")
async def test_last_change_during_an_outage_wins(
    server: Mounted, wire: Wire, agent: RunningAgent
) -> None:
    await agent.register("web", Check=TTL)
    await agent.register("db", token="first")
    await cut(wire, agent)
    await agent.put("agent/check/deregister/service:web")
    await agent.register("web", Check=TTL)
    await agent.put("agent/service/deregister/db", token="second")
    await agent.register("db", token="first")

    wire.switch(server.server.native_address)
    await agent.until_in_sync()
    assert (services(server), list(await statuses(server))) == (["db", "web"], ["service:web"])


@pytest.mark.usefixtures("no_hold")
async def test_updates_of_unknown_checks_do_not_prolong_an_outage(
    server: Mounted, wire: Wire, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cut(wire, agent)
    for number in range(20):
        await agent.put(f"agent/check/pass/unknown-{number}")
    report, reports = server.features.agents.report, []
    monkeypatch.setattr(
        server.features.agents, "report", lambda body: reports.append(body) or report(body)
    )

    wire.switch(server.server.native_address)
    await agent.until_in_sync()
    assert len(reports) < 20


async def test_growing_registration_counts_toward_the_journal_limit(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 2_000)
    await agent.register("web")
    await agent.register("web")
    await agent.register("web", 429, Meta={"key": "x" * 500})


async def test_rotated_tokens_do_not_fill_the_journal(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 4_000)
    for number in range(5):
        await agent.register("web", token=f"token-{number}", Check=TTL)
        await agent.put("agent/check/pass/service:web", token=f"token-{number}")


async def test_one_token_cannot_fill_the_journal(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 5_000)
    for number in range(10):
        body = {"Name": "greedy", "ID": f"greedy-{number}"}
        response = await agent.client.put("agent/service/register?token=greedy", json=body)

    assert response.status_code == 429
    await agent.register("web", token="modest")


async def test_restored_backup_does_not_bring_back_what_was_removed(
    wire: Wire, agent: RunningAgent
) -> None:
    async def fill(there: RunningAgent) -> None:
        await there.register("kept")
        await there.register("removed")
        await there.put("agent/check/register", TTL | {"Name": "removed", "ServiceID": "kept"})
        await there.put("agent/maintenance?enable=true")
        await there.put("agent/service/maintenance/kept?enable=true")

    await fill(agent)
    await agent.put("agent/service/deregister/removed")
    await agent.put("agent/check/deregister/removed")
    await agent.put("agent/maintenance?enable=false")
    await agent.put("agent/service/maintenance/kept?enable=false")
    await until_reconciled(agent)

    async with mounted() as restored:
        async with running(restored.server.native_address) as earlier:
            await fill(earlier)
        await cut(wire, agent)
        wire.switch(restored.server.native_address)
        await agent.until_in_sync()
        assert (services(restored), await statuses(restored)) == (["kept"], {})


async def test_old_removals_do_not_fill_the_journal(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "REMOVALS_BYTES_MAX", 1_000)
    for number in range(10):
        await agent.register("job", ID=f"job-{number}")
        await agent.put(f"agent/service/deregister/job-{number}")

    await until(lambda: list(agent.agent._journal._entries) == [("service", "job-9", "")])


async def test_write_that_crosses_the_shutdown_of_its_node_is_safe_to_repeat(
    server: Mounted,
) -> None:
    listener = server.server.listener(HttpListener)
    assert listener is not None
    async with running(server.server.native_address) as agent:
        await agent.get("status/leader")
        for connection in list(listener.server.connections.open):
            connection.close()

        with pytest.raises(NotSent):
            await agent.agent.session.send(Request("PUT", b"/v1/kv/key"))
        await agent.get("kv/key", 404)
