"""Every node learns the traffic that the clients of every other node report."""

import asyncio
from pathlib import Path

from tests.unit.server.cluster.nodes import scenario
from waypost._protocol.traffic import Counts, InstanceCounts, TrafficReport


async def test_members_and_learners_receive_each_report_once(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c")
        await world.register("a", "o-1")
        await world.start("d", "e", seeds=(world.line["a"],), follows_only=True)
        nodes = {name: server.node for name, server in world.up.items()}
        async with asyncio.timeout(20):
            while not all(
                len(node.peers.builds()) == (4 if name in "abc" else 3)
                for name, node in nodes.items()
            ) or not all(node.catalog.service("orders") for node in nodes.values()):
                await asyncio.sleep(0.02)
        traffics = {name: server.features.traffic for name, server in world.up.items()}
        seen = {name: list[str]() for name in nodes}
        for name, traffic in traffics.items():
            traffic.on_counts.append(lambda identity, *_, n=name: seen[n].append(identity))

        for name, traffic in traffics.items():
            rows = [InstanceCounts("o-1", "", Counts(3, 1, {9: 2}))]
            traffic.report(name, TrafficReport("shop", 5_000, {"orders": rows}))

        async with asyncio.timeout(20):
            while any(set(identities) != set(nodes) for identities in seen.values()):
                await asyncio.sleep(0.02)
        assert {len(identities) for identities in seen.values()} == {len(nodes)}
        for traffic in traffics.values():  # Prometheus adds up the nodes' own counts.
            assert [counts.requests for *_, counts in traffic.store.own_counts()] == [3]
