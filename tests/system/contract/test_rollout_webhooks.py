"""One node calls a rollout's webhooks, all nodes know the results, and another node takes over."""

import asyncio

import pytest

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from tests.support.webhooks import deploy, receiving
from tests.system.contract.clusters import Cluster, ignoring_errors
from tests.system.contract.engines import DURABLE, on
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rollouts import RolloutAction, RolloutRequest
from waypost._server.features.rollouts import external_checks


def least_involved(cluster: Cluster) -> LocalServer:
    """Return a node that does not call the webhooks, if there is such a node."""
    return min(cluster.up.values(), key=lambda each: each.node.is_coordinator)


async def act(cluster: Cluster, service: str, action: RolloutAction, plan: RolloutPlan) -> None:
    request = RolloutRequest(service, action, "2", plan)
    await wait_until(
        ignoring_errors(lambda: least_involved(cluster).features.rollouts.handle(request))
    )


async def test_every_node_shows_the_result_of_the_check(
    cluster: Cluster, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(external_checks, "INTERVAL_NS", 10**15)
    await deploy(server := least_involved(cluster), service)

    async def shows_the_failure() -> bool:
        status = await server.features.rollouts.handle(RolloutRequest(service, "status"))
        assert status.is_active
        return status.waiting.endswith("The webhook responded with 500.")

    async with receiving() as hook:
        hook.status = 500
        plan = RolloutPlan(hold_ms=0, check_url=hook.url)
        await act(cluster, service, "start", plan)
        await wait_until(ignoring_errors(shows_the_failure))
        await act(cluster, service, "abort", plan)


@on(DURABLE)
async def test_notification_survives_a_crash_of_its_sender(faulty: Cluster, service: str) -> None:
    await deploy(least_involved(faulty), service)
    async with receiving() as hook:
        plan, has_crashed = RolloutPlan(hold_ms=600_000, notify_url=hook.url), asyncio.Event()
        hook.before_response = lambda body: (
            has_crashed.wait() if body["event"] == "paused" else asyncio.sleep(0)
        )
        for action in "start", "pause":
            await act(faulty, service, action, plan)
        await wait_until(lambda: "paused" in hook.events)
        victim = max(faulty.up, key=lambda name: faulty.up[name].node.is_coordinator)
        await faulty.kill(victim)
        count = len(hook.bodies)
        has_crashed.set()
        await (faulty.wait_ready() if faulty.up else faulty.start(victim))
        await act(faulty, service, "abort", plan)
        await wait_until(lambda: "aborted" in hook.events)

    # An election on a busy machine may repeat any notification that is in flight.
    assert list(dict.fromkeys(hook.events[:count])) == ["started", "paused"]
    assert list(dict.fromkeys(hook.events[count:])) == ["paused", "aborted"]
