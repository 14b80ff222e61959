"""Deploys with automatic rollouts, the default plan and one call per second."""

import asyncio

import pytest

from tests.virtual.deployment import Deployment, advance
from tests.virtual.deploys import FIRST_VERSION, SERVICE, Platform

pytestmark = [pytest.mark.virtual_time, pytest.mark.needs("agent")]


async def test_deploy_without_traffic_ends_early(deployment: Deployment) -> None:
    platform = await Platform.start(deployment, replicas=1)
    platform.consumer.is_idle = True
    await advance(90)

    assert await platform.deploy("good", timeout_s=45)

    rule = deployment.leader.server.node.catalog.routing_rules[SERVICE]
    assert rule.rollout.label == "not measured"
    platform.consumer.is_idle = False
    assert not await platform.deploy("faulty")
    assert not await platform.findings()


@pytest.mark.parametrize("replicas", [1, 4])
async def test_failing_version_stops_at_its_first_pod(
    deployment: Deployment, replicas: int
) -> None:
    platform = await Platform.start(deployment, replicas)

    assert not await platform.deploy("faulty")
    platform.consumer.calls.clear()
    await advance(60)

    assert (len(platform.old), len(platform.new)) == (replicas, 1)
    assert not any(call.error for call in platform.consumer.calls)
    assert not await platform.findings()


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("victims", ["old", "rejected", "all"])
async def test_eviction_does_not_continue_a_rejected_deploy(
    deployment: Deployment, victims: str, replicas: int
) -> None:
    platform = await Platform.start(deployment, replicas)
    assert not await platform.deploy("faulty")

    # With "all", the rejected version returns first, to a service without instances.
    pods = {"old": platform.old[:1], "rejected": platform.new, "all": platform.new + platform.old}
    await platform.evict(*pods[victims])

    assert not await platform.deploy("faulty")
    assert "faulty" in platform.rule.rejected
    assert (len(platform.old), platform.share_of("faulty")) == (replicas, 0)
    assert not await platform.findings()


@pytest.mark.parametrize("version", ["good", "faulty"])
async def test_next_leader_gives_the_verdict(deployment: Deployment, version: str) -> None:
    platform = await Platform.start(deployment, replicas=1, nodes="abc")
    deploy = asyncio.create_task(platform.deploy(version, timeout_s=180))
    await advance(15)
    assert platform.rule.canary == version

    with deployment.killed(deployment.leader):
        await deploy

    assert platform.share_of(version) == (1 if version == "good" else 0)
    assert not await platform.findings()


async def test_scaling_up_beside_a_canary_overloads_no_pod(deployment: Deployment) -> None:
    platform = await Platform.start(deployment, replicas=1)
    await platform.deploy("good", timeout_s=5)

    await platform.scale(4)

    assert await platform.deploy("good", waits=False)
    assert not await platform.findings()


async def test_undone_canary_returns_to_the_share_of_its_step(deployment: Deployment) -> None:
    platform = await Platform.start(deployment, replicas=1)
    await platform.deploy("good", waits=False)
    await platform.deploy(FIRST_VERSION)

    await platform.deploy("good", timeout_s=5)

    # The first step has ended during the undo.
    assert platform.share_of("good") == pytest.approx(0.25, abs=0.01)


async def test_undone_canary_is_not_rejected_for_an_eviction(deployment: Deployment) -> None:
    platform = await Platform.start(deployment, replicas=1)
    platform.consumer.is_idle = True
    await platform.deploy("good", timeout_s=5)
    await platform.evict(*platform.new)

    await platform.deploy(FIRST_VERSION)
    await advance(310)

    assert (platform.rule.canary, platform.rule.rejected) == (None, ())
