"""A drain waits for the watchers of all nodes, although learners have no links to each other."""

from pathlib import Path

import waypost
from tests.support.clusters import Cluster
from tests.support.waiting import wait_until


async def test_drain_at_a_learner_waits_for_other_learners(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch()
        await cluster.register("a", "o-1")
        await cluster.launch("d", "e", seeds=(cluster.addresses["a"],), follows_only=True)
        nodes = {name: server.node for name, server in cluster.up.items()}
        await wait_until(
            lambda: all(
                len(node.peers.builds()) == (4 if name in "abc" else 3) and not node.unready_reason
                for name, node in nodes.items()
            ),
            "every node has its peers",
        )
        async with waypost.connect(cluster.addresses["e"], cache_dir=None) as consumer:
            await consumer.service("orders").ready()

            drained = await nodes["d"].peers.all_seen("orders", nodes["a"].revision, 30_000)

        assert (drained.watchers, drained.unseen, drained.unreached) == (1, 0, ())
