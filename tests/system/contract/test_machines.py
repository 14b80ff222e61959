"""On every engine, a machine that is renamed, replaced or retired leaves no services behind."""

from pathlib import Path

import pytest

from tests.system.contract.clusters import Cluster
from waypost._base.protocol.health_checks import ALIVE
from waypost._base.protocol.native.commands import ReportCheck

pytestmark = pytest.mark.needs("agent")


@pytest.mark.grants("admin")
async def test_machine_has_one_copy_of_its_services(
    cluster: Cluster, service: str, tmp_path: Path
) -> None:
    from tests.compat.agent.running import running  # The folder may have been deleted.

    first, last = cluster.up[cluster.names[0]], cluster.up[cluster.names[-1]]
    for server in first, last:
        if not server.http_address:
            await server.open_http(0)

    async def ids() -> list[str]:
        await first.node.barrier()
        return list(first.node.catalog.service(service) or ())

    async def expire(name: str) -> None:
        await first.registry.write([ReportCheck("", "", name, ALIVE, "critical")])

    async with running(first.native_address, "old", data_dir=tmp_path) as agent:
        await agent.register(service)
    await expire("old")

    async with running(last.native_address, "new", data_dir=tmp_path) as agent:
        await agent.wait_for_sync()
        assert await ids() == [f"{service}@new"]
    await expire("new")

    async with running(last.native_address, "new", advertise="127.0.0.8") as agent:
        await agent.wait_for_sync()
        assert await ids() == []
        await agent.register(service)

        await agent.put("agent/leave")

    assert await ids() == []
    assert {"old", "new"}.isdisjoint(first.node.catalog.nodes.entries)
