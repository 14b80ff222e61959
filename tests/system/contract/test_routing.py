"""A routing rule is replicated, and reaches the consumers at every node."""

from tests.system.contract.clusters import Cluster, until


async def test_consumers_at_every_node_follow_the_rule(cluster: Cluster, service: str) -> None:
    routing = cluster.up[cluster.names[0]].registry.routing
    await routing.set_split(service, {"1": 95, "2": 5})
    for name in cluster.names:
        await cluster.up[name].node.barrier()
        async with cluster.client(name) as consumer, consumer.watch(service) as watch:
            await watch.ready()
            view = watch._queue.live_view
            assert view.rule is not None
            assert view.rule.shares == {"1": 95, "2": 5}

            await routing.clear(service)
            await until(lambda: view.rule is None)  # noqa: B023
            await routing.set_split(service, {"1": 95, "2": 5})
            await until(lambda: view.rule is not None)  # noqa: B023
