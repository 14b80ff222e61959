"""The removal of a trust rule also applies behind an agent."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from tests.support.workload_logins import change_rule, log_in, signed
from tests.support.workload_logins import rule as rule  # noqa: PLC0414
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.admin_wire import Ended
from waypost._server.catalog.access import trust_rules

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "node"), dns_port=0) as server:
        yield server


@pytest.mark.virtual_time
async def test_removal_ends_instances_and_locks_also_behind_an_agent(
    node: LocalServer, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trust_rules, "PURGE_MAX", 1)
    await change_rule(node, rule, grants=replace(rule.grants, keys=("locks/",)))
    token, own = (await log_in(node, signed())).token, await allow(node, "m1", agent=("m1",))
    async with running(connection_string_for(node, own)) as agent:
        await agent.wait_for_sync()
        await agent.register("orders", token=token)
        await agent.register("m1", token=own)
        session = (await agent.put("session/create", {}, token=token)).json()["ID"]
        assert (await agent.put(f"kv/locks/a?acquire={session}", token=token)).json()

        assert (await administer(node, "distrust", "prod")).ended == Ended(1, 1, 1, 1)

        catalog = node.node.catalog
        assert (len(catalog.lock_sessions), catalog.service("orders")) == (0, None)
        # The agent repeats its whole journal when the registry has lost its machine.
        await change_rule(node, rule)
        operator = await allow(node, "ann", admin=True)
        await agent.put("catalog/deregister", {"Node": "m1"}, token=operator)
        await wait_until(lambda: catalog.service("m1"), "the agent has repeated its journal")
        assert not catalog.service("orders")
