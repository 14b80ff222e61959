"""An agent bridges a restore of the registry, and confirms its own instances."""

from pathlib import Path

import pytest

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer, running_server
from tests.support.tcp import relay_to
from tests.support.waiting import wait_until
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.grants("admin")
async def test_agent_keeps_its_answers_and_confirms_its_instances(
    server: LocalServer, tmp_path: Path
) -> None:
    async with relay_to(server.native_address) as relay, running(relay.address) as agent:
        await agent.register("own")
        await server.registry.register(Instance("orders", "old", "127.0.0.1", 80), ttl_ms=60_000)
        (tmp_path / "backup").write_bytes((await server.request("/api/v1/snapshot")).content)
        await server.registry.deregister("orders", "old")
        await server.register("orders", "new", host="127.0.0.2")

        async def lookups() -> tuple[object, object]:
            entries = (await agent.get("health/service/orders?passing")).json()
            return [each["Service"]["ID"] for each in entries], await agent.lookup(
                "orders.service.consul"
            )

        assert await lookups() == (["new"], ["127.0.0.2"])
        restore(tmp_path / "backup", tmp_path / "data", name="local")
        async with running_server(NodeConfig(data_dir=str(tmp_path / "data")), dns_port=0) as after:
            catalog = after.node.catalog
            assert is_unconfirmed(next(catalog.records("own")))

            relay.switch(after.native_address)

            await wait_until(lambda: not next(catalog.records("own")).suspect, "the confirmation")
            assert await lookups() == (["new"], ["127.0.0.2"])
