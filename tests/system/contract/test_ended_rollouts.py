"""On every engine, the rule of a rollout that has ended follows the instances."""

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from waypost._protocol.commands import Deregister
from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.rollouts import RolloutRequest


async def test_calls_return_gradually_and_then_go_to_a_later_version(
    cluster: Cluster, service: str
) -> None:
    server = min(cluster.up.values(), key=lambda each: each.node.is_coordinator)

    async def add(*ids: str) -> None:
        for each in ids:
            await server.register(service, each, host="127.1.0.1", version=each[0])

    async def remove(*ids: str) -> None:
        await server.registry.write([Deregister(service, each) for each in ids])

    def all_have(shares: dict[str, float]) -> bool:
        rules = (each.node.catalog.routing(service) for each in cluster.up.values())
        return all(rule is not None and rule.shares == shares for rule in rules)

    await add("1a", "1b", "1c", "2a")
    plan = RolloutPlan(steps=(90, 100), instances=1)
    await server.features.rollouts.handle(RolloutRequest(service, "start", "2", plan))
    await remove("1b", "1c")

    aborted = await server.features.rollouts.handle(RolloutRequest(service, "abort"))
    assert aborted.shares == {"1": 50, "2": 50}
    await add("1b")
    await wait_until(lambda: all_have({"1": 100, "2": 0}), "all calls have returned")

    await add("3a")
    await remove("1a", "1b")
    await wait_until(lambda: all_have({"2": 0}), "the share of version 1 is dropped")
