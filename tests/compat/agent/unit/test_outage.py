"""Tests for an agent whose registry is unreachable, or has lost its data."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.compat.agent.running import RunningAgent, running
from tests.compat.agent.unit.faults import cut
from tests.support.nodes import LocalServer, running_server
from tests.support.tcp import Relay
from tests.support.waiting import wait_until
from waypost._compat.agent import journal, reconciler
from waypost._compat.agent.journal import FILE
from waypost._compat.agent.tunnels import NotSent, Request
from waypost._server.listeners import HttpListener
from waypost.errors import CorruptData

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

TTL = {"TTL": "10m"}


@pytest.fixture
async def agent(relay: Relay) -> AsyncIterator[RunningAgent]:
    async with running(relay.address) as agent:
        yield agent


async def statuses(server: LocalServer) -> dict[str, str]:
    checks = (await server.request("/v1/agent/checks?node=m1")).json()
    return {check_id: check["Status"] for check_id, check in checks.items()}


def services(server: LocalServer) -> list[str]:
    return sorted(server.node.catalog.service_names())


async def wait_for_reconciliation(agent: RunningAgent) -> None:
    """Wait until the agent has compared its journal with the current catalog."""
    session = agent.agent.session
    # The response to an earlier report may still be on its way.
    mark = session._journal.next_position()
    session.reporter.report_soon()
    await wait_until(lambda: session.replay._listing_position > mark, "a new report has a response")


@pytest.mark.usefixtures("no_hold")
async def test_reads_come_from_the_cache(relay: Relay, agent: RunningAgent) -> None:
    await agent.register("web")
    fresh = await agent.get("health/service/web?passing&stale")
    await agent.lookup("web.service.consul")
    await cut(relay, agent)

    index = fresh.headers["x-consul-index"]
    for query in ("", f"&index={index}&wait=50ms"):
        stale = await agent.get(f"health/service/web?passing{query}")
        assert (stale.content, stale.headers["x-consul-index"]) == (fresh.content, index)
        assert stale.headers["x-consul-knownleader"] == "false"
    assert await agent.lookup("WEB.service.consul") == ["127.0.0.1"]


@pytest.mark.usefixtures("no_hold")
async def test_read_without_a_usable_response_fails(relay: Relay, agent: RunningAgent) -> None:
    await agent.put("kv/leader")
    for path in ("kv/leader", "status/leader", "catalog/services"):
        await agent.get(path)
    await cut(relay, agent)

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
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await agent.put("kv/key", 1)
    index = (await agent.get("kv/key")).headers["x-consul-index"]
    query = asyncio.create_task(agent.get(f"kv/key?raw&index={index}"))
    await cut(relay, agent)
    write = asyncio.create_task(agent.put("kv/key", 2))

    relay.switch(server.native_address)
    await write
    assert (await query).text == "2"


@pytest.mark.usefixtures("no_hold")
async def test_changes_are_sent_after_the_outage(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await agent.register("old")
    await cut(relay, agent)
    await agent.put("agent/service/deregister/old")
    await agent.register("new", Check=TTL)
    await agent.put("agent/check/pass/service:new")
    await agent.register("invalid", 400, Check={"HTTP": "http://localhost/"})

    relay.switch(server.native_address)
    await agent.wait_for_sync()
    assert (services(server), await statuses(server)) == (["new"], {"service:new": "passing"})


@pytest.mark.grants("operate")
async def test_everything_is_registered_again_after_data_loss(
    relay: Relay, agent: RunningAgent
) -> None:
    await agent.register("web", Checks=[TTL | {"CheckID": "kept"}, TTL | {"CheckID": "dropped"}])
    await agent.put("agent/check/register", TTL | {"Name": "added", "ServiceID": "web"})
    await agent.register(
        "web", Tags=["v2"], Checks=[TTL | {"CheckID": "kept"}, TTL | {"CheckID": "dropped"}]
    )
    await agent.put("agent/check/deregister/dropped")
    await agent.put("agent/check/pass/kept")
    await agent.put("agent/maintenance?enable=true")
    await wait_for_reconciliation(agent)

    async with running_server() as empty:
        await cut(relay, agent)
        relay.switch(empty.native_address)
        await agent.wait_for_sync()

        assert (await agent.get("catalog/services")).json() == {"consul": [], "web": ["v2"]}
        assert await statuses(empty) == {
            "kept": "passing",
            "added": "critical",
            "_node_maintenance": "critical",
        }


async def test_removal_by_an_operator_is_not_undone(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await agent.register("kept")
    await agent.register("removed")
    await server.registry.deregister("removed", "removed@m1")
    await wait_for_reconciliation(agent)

    async with running_server() as empty:
        await cut(relay, agent)
        relay.switch(empty.native_address)
        await agent.wait_for_sync()
        assert services(empty) == ["kept"]


async def test_maintenance_that_has_ended_is_not_repeated(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    for name in ("ended", "lasting"):
        await agent.register(name)
        await agent.put(f"agent/service/maintenance/{name}?enable=true")
    await server.request("/v1/agent/service/maintenance/ended?enable=false&node=m1", method="PUT")
    await wait_for_reconciliation(agent)

    async with running_server() as empty:
        await cut(relay, agent)
        relay.switch(empty.native_address)
        await agent.wait_for_sync()
        assert list(await statuses(empty)) == ["_service_maintenance:lasting"]


async def test_data_directory_keeps_registrations_across_a_restart(
    server: LocalServer, tmp_path: Path
) -> None:
    async with running(server.native_address, data_dir=tmp_path) as agent:
        await agent.register("web")
    assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600

    async with running_server() as empty, running(empty.native_address, data_dir=tmp_path) as agent:
        await agent.wait_for_sync()
        assert services(empty) == ["web"]


async def test_damaged_data_directory_stops_the_agent(server: LocalServer, tmp_path: Path) -> None:
    (tmp_path / FILE).write_text("damaged")

    with pytest.raises(CorruptData, match="Delete it"):
        async with running(server.native_address, data_dir=tmp_path):
            pass


@pytest.mark.usefixtures("no_hold")
@pytest.mark.open_registry("It sends tokens that do not exist.")
async def test_last_change_during_an_outage_wins(
    server: LocalServer, relay: Relay, agent: RunningAgent
) -> None:
    await agent.register("web", Check=TTL)
    await agent.register("db", token="first")
    await cut(relay, agent)
    await agent.put("agent/check/deregister/service:web")
    await agent.register("web", Check=TTL)
    await agent.put("agent/service/deregister/db", token="second")
    await agent.register("db", token="first")

    relay.switch(server.native_address)
    await agent.wait_for_sync()
    assert (services(server), list(await statuses(server))) == (["db", "web"], ["service:web"])


@pytest.mark.usefixtures("no_hold")
async def test_updates_of_unknown_checks_do_not_prolong_an_outage(
    server: LocalServer, relay: Relay, agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cut(relay, agent)
    await agent.register("pending")  # The agent accepts the updates, which may be for its checks.
    for number in range(20):
        await agent.put(f"agent/check/pass/unknown-{number}")
    report, reports = server.features.agents.report, []
    monkeypatch.setattr(
        server.features.agents, "report", lambda body: reports.append(body) or report(body)
    )

    relay.switch(server.native_address)
    await agent.wait_for_sync()
    assert len(reports) < 20


async def test_growing_registration_counts_toward_the_journal_limit(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 4_000)
    async with running(server.native_address) as agent:
        await agent.register("web")
        await agent.register("web")
        await agent.register("web", 429, Meta={"key": "x" * 500})


@pytest.mark.open_registry("It sends tokens that do not exist.")
async def test_rotated_tokens_do_not_fill_the_journal(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 12_000)  # The address has room for four entries.
    async with running(server.native_address) as agent:
        for number in range(5):
            await agent.register("web", token=f"token-{number}", Check=TTL)
            await agent.put("agent/check/pass/service:web", token=f"token-{number}")


@pytest.mark.grants("operate")
async def test_restored_backup_does_not_undo_removals(relay: Relay, agent: RunningAgent) -> None:
    async def fill(target: RunningAgent) -> None:
        await target.register("kept")
        await target.register("removed")
        await target.put("agent/check/register", TTL | {"Name": "removed", "ServiceID": "kept"})
        await target.put("agent/maintenance?enable=true")
        await target.put("agent/service/maintenance/kept?enable=true")

    await fill(agent)
    await agent.put("agent/service/deregister/removed")
    await agent.put("agent/check/deregister/removed")
    await agent.put("agent/maintenance?enable=false")
    await agent.put("agent/service/maintenance/kept?enable=false")
    await wait_for_reconciliation(agent)

    async with running_server() as restored:
        async with running(restored.native_address) as earlier:
            await fill(earlier)
        await cut(relay, agent)
        relay.switch(restored.native_address)
        await agent.wait_for_sync()
        assert (services(restored), await statuses(restored)) == (["kept"], {})


async def test_old_removals_do_not_fill_the_journal(
    agent: RunningAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconciler, "REMOVALS_BYTES_MAX", 1_000)
    for number in range(10):
        await agent.register("job", ID=f"job-{number}")
        await agent.put(f"agent/service/deregister/job-{number}")

    await wait_until(
        lambda: list(agent.agent._journal._entries) == [("service", "job-9", "")],
        "only the newest removal is left",
    )


async def test_write_during_a_node_shutdown_is_safe_to_repeat(
    server: LocalServer,
) -> None:
    listener = server.listener(HttpListener)
    assert listener is not None
    async with running(server.native_address) as agent:
        await agent.get("status/leader")
        for connection in list(listener.server.connections.open):
            connection.close()

        with pytest.raises(NotSent):
            await agent.agent.session.send(Request("PUT", b"/v1/kv/key"))
        await agent.get("kv/key", 404)


@pytest.mark.usefixtures("no_hold")
async def test_renewal_of_an_unknown_check_fails(relay: Relay, agent: RunningAgent) -> None:
    await agent.register("web", Check=TTL)
    await wait_for_reconciliation(agent)
    await cut(relay, agent)

    await agent.put("agent/check/pass/service:web")
    await agent.put("agent/check/pass/unknown", status=500)
