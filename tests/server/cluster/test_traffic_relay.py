"""Every node learns the traffic that the clients of every other node report."""

import asyncio
from pathlib import Path

from tests.server.cluster.nodes import scenario

import waypost
from waypost._protocol.traffic import Counts


async def test_every_node_receives_each_report_once(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c")
        await world.register("a", "o-1")
        seen = {name: Counts() for name in world.up}
        for name, server in world.up.items():
            await server.node.barrier()
            server.node.traffic.on_counts.append(lambda *args, n=name: seen[n].add(args[2][""]))

        for name in world.up:
            async with waypost.connect(world.line[name], cache_dir=None) as registry:
                service = registry.service("orders")
                async with service.call():
                    pass

        async with asyncio.timeout(20):
            while any(counts.requests < len(seen) for counts in seen.values()):
                await asyncio.sleep(0.02)
        assert {counts.requests for counts in seen.values()} == {len(seen)}
