"""The removal of a trust rule also applies behind an agent."""

import pytest
from msgspec.structs import replace

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from tests.unit.server.features.access.test_rule_changes import change
from tests.unit.server.features.access.test_rule_changes import node as node  # noqa: PLC0414
from tests.unit.server.features.access.test_rule_changes import rule as rule  # noqa: PLC0414
from tests.unit.server.features.access.test_workload_logins import (
    log_in,
    signed,
)
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.admin_wire import Ended
from waypost._server.catalog.access import trust_rules

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
async def test_removal_ends_instances_and_locks_also_behind_an_agent(
    node: LocalServer, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trust_rules, "PURGE_MAX", 1)
    await change(node, rule, grants=replace(rule.grants, keys=("locks/",)))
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
        await change(node, rule)
        operator = await allow(node, "ann", admin=True)
        await agent.put("catalog/deregister", {"Node": "m1"}, token=operator)
        await wait_until(lambda: catalog.service("m1"), "the agent has repeated its journal")
        assert not catalog.service("orders")
