"""Test that members whose log is in etcd store their new addresses."""

from pathlib import Path

from tests.server.cluster.nodes import scenario
from tests.server.engine.etcd.servers import EtcdServer

from waypost._cli.demo.ports import free_ports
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
