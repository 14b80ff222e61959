"""A rollout uses the reports that any node receives, and survives the loss of a node."""

import asyncio

import pytest

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster, ignoring_errors
from tests.system.contract.engines import DURABLE, on
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficReport
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rollouts import RolloutRequest, RolloutStatus
from waypost.model import Instance

pytestmark = pytest.mark.grants("operate")

CALLERS = "shop", "mail"
PLAN = RolloutPlan(steps=(10, 50), hold_ms=0, deadline_ms=600_000)
"""A plan that ends as soon as the reports allow a verdict, and not before."""


async def start(cluster: Cluster, service: str) -> None:
    server = cluster.up[cluster.names[0]]
    for version in "12":
        instance = Instance(service, f"i{version}", "127.1.0.1", 9, version=version)
        await server.registry.register(instance, ttl_ms=0)
    for identity in CALLERS:  # A rollout trusts only those who have called the service before.
        calls = InstanceCounts("i1", "1", Counts(1, 0, {9: 1}))
        server.features.traffic.report(identity, TrafficReport("c", 200, {service: [calls]}))
    await server.features.rollouts.handle(RolloutRequest(service, "start", "2", PLAN))


async def report_until_ended(cluster: Cluster, service: str, errors: int) -> RolloutStatus:
    """Report calls at a node that does not write the decisions, if there is such a node."""
    server = min(cluster.up.values(), key=lambda each: each.node.is_coordinator)
    request = RolloutRequest(service, "status")

    async def has_ended() -> bool:
        for identity in CALLERS:
            new = InstanceCounts("i2", "2", Counts(50, errors, {9: 50 - errors}))
            old = InstanceCounts("i1", "1", Counts(450, 0, {9: 450}))
            server.features.traffic.report(identity, TrafficReport("c", 200, {service: [new, old]}))
        await asyncio.sleep(0.2)  # This is the period of the reports.
        return not (await server.features.rollouts.handle(request)).is_active

    await wait_until(ignoring_errors(has_ended))
    return await server.features.rollouts.handle(request)


async def test_errors_at_another_node_cause_a_rollback(cluster: Cluster, service: str) -> None:
    await start(cluster, service)

    ended = await report_until_ended(cluster, service, errors=20)

    assert (ended.state, ended.shares) == ("rolled_back", {"1": 100, "2": 0})


async def test_every_node_lists_a_rollout_at_once(cluster: Cluster, service: str) -> None:
    await start(cluster, service)

    for server in cluster.up.values():
        assert service in [
            each.service for each in (await server.features.rollouts.listed()).rollouts
        ]


@on(DURABLE)
async def test_rollout_completes_after_a_crash(faulty: Cluster, service: str) -> None:
    await start(faulty, service)
    victim = max(faulty.up, key=lambda name: faulty.up[name].node.is_coordinator)

    await faulty.kill(victim)
    await (faulty.wait_ready() if faulty.up else faulty.start(victim))

    assert (await report_until_ended(faulty, service, errors=0)).label == "passed"
