"""Forged JWTs cannot keep an agent's other clients from logging in."""

import asyncio
from functools import partial

import pytest

from tests.compat.agent.running import running
from tests.support.secured import (
    administer,
    allow,
    connection_string_for,
)
from tests.support.waiting import wait_until
from tests.support.workload_logins import OTHER_KEY, signed
from tests.support.workload_logins import node as node  # noqa: PLC0414
from tests.support.workload_logins import rule as rule  # noqa: PLC0414
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._compat.agent import consul
from waypost._server.app import Server
from waypost._server.tenants import account_at

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("capacity", [4, 64], ids=["full", "crowded"])
async def test_forged_logins_on_an_agent_do_not_hold_up_valid_ones(
    node: Server, rule: TrustRule, monkeypatch: pytest.MonkeyPatch, capacity: int
) -> None:
    await administer(node, "trust", rule=rule)
    monkeypatch.setattr(consul, "REQUESTS_MAX", capacity)
    monkeypatch.setattr(consul, "CROWDED", 1)
    async with running(
        connection_string_for(node, await allow(node, "m1", agent=("m1",)))
    ) as agent:
        await agent.wait_for_sync()
        checks = node.features.workload_logins.issuers._checks
        tunnels = agent.agent.session.connections.tunnels
        assert tunnels is not None
        checks._paid_until_s = asyncio.get_running_loop().time() + 3_600
        post, forged = partial(agent.client.post, "acl/login"), {"BearerToken": signed(OTHER_KEY)}
        waiting = asyncio.create_task(post(json=forged))
        await wait_until(lambda: checks._queue, "the forged JWT waits")
        tunnels._opening._limit.add(account_at("127.0.0.1"), 4)  # The address's handshakes.

        response = await post(json={"BearerToken": signed(padding="x" * 2_000)})

        assert response.status_code == 200, response.text
        if capacity == 4:
            assert "the address 127.0.0.1" in (await post(json=forged)).text
        checks._paid_until_s = 0
        checks._run()
        assert "not signed" in (await waiting).text
