"""The readiness URL of an agent."""

import pytest

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer
from tests.support.tcp import relay_to
from waypost._base.protocol.routing.readiness import REASONS
from waypost._compat.agent import forwarding

pytestmark = pytest.mark.slow

PATH = "/api/v1/ready/orders"


async def test_agent_applies_its_namespace_and_caches_nothing(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "HOLD_S", 0)
    async with (
        relay_to(server.native_address) as relay,
        running(relay.address, namespace="shop") as agent,
    ):
        await agent.wait_for_sync()
        url = f"http://{agent.agent.addresses['http']}{PATH}?version=1"
        assert REASONS["unregistered"] in (await agent.get(url, 503)).text
        await agent.register("orders", Meta={"version": "1"})
        await agent.get(url)

        relay.cut()
        await agent.wait_for_sync(is_in_sync=False)
        await agent.get(url, 500)
