"""Test that members whose log is in etcd store their new addresses."""

from pathlib import Path

from tests.support.ports import free_ports
from tests.system.etcd.servers import EtcdServer
from tests.unit.server.cluster.nodes import scenario
from waypost._protocol.wire import ClusterRequest


async def test_members_store_their_new_addresses(etcd: EtcdServer, tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start(*"abc")
        await world.register("a", "before")
        switch = ClusterRequest("switch", engine="etcd", settings={"endpoints": etcd.endpoint})
        await world.up["a"].registry.cluster(switch)
        await world.stop()

        moved = [f"127.0.0.1:{port}" for port in free_ports(3)]
        world.line |= zip("abc", moved, strict=True)
        await world.start(*"abc")

        await world.until(lambda state: [each.address for each in state.members] == moved)
        await world.holds_all("c")
