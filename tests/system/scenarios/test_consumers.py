"""Ordinary operations and outages, with Python, Consul and DNS consumers."""

import pytest

import waypost
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Issuer
from tests.virtual.verdict import verify

pytestmark = [pytest.mark.virtual_time, pytest.mark.needs("agent")]


@pytest.mark.parametrize("api", ["python", "consul"])
async def test_rolling_update_of_one_replica_loses_no_call(
    deployment: Deployment, api: str
) -> None:
    await deployment.start_cluster()
    await deployment.deploy("orders", "1", api=api)
    consumers = await deployment.start_consumers("orders")
    for consumer in consumers:
        consumer.calls_per_s = 10
    await advance(5)

    (new,) = await deployment.deploy("orders", "2")

    await verify(deployment)
    assert {each.calls[-1].provider for each in consumers} == {new.name}


async def test_consumers_survive_ten_minutes_without_the_registry(deployment: Deployment) -> None:
    await deployment.start_cluster()
    await deployment.deploy("orders", replicas=2)
    python, *_ = await deployment.start_consumers("orders")

    with deployment.powered_off(*deployment.nodes):
        await advance(minutes=5)
        await deployment.restart(python)
        await advance(minutes=5)
    await advance(30)

    await verify(deployment)


async def test_new_default_token_works_during_an_outage(deployment: Deployment) -> None:
    await deployment.start_cluster("a")
    await deployment.deploy("orders")
    consumers = await deployment.start_consumers("orders")

    with deployment.cut_off(*consumers):
        await deployment.rotate_tokens()
        await advance(20)

    await verify(deployment)


async def test_providers_that_are_cut_off_together_keep_their_calls(deployment: Deployment) -> None:
    await deployment.start_cluster("a")
    providers = await deployment.deploy("orders", replicas=2)
    await deployment.start_consumers("orders")

    with deployment.cut_off(*providers):
        await advance(minutes=4)
        assert not deployment.leader.instances("orders")

    await verify(deployment)


async def test_expired_logins_lose_no_call(deployment: Deployment) -> None:
    await deployment.start_cluster("a", logins=True)
    await deployment.deploy("orders")
    await deployment.start_consumers("orders")

    with deployment.killed(*deployment.of(Issuer)):
        await advance(minutes=4)
        assert not deployment.leader.instances("orders")

    await verify(deployment)


async def test_faulty_canary_loses_the_calls_of_all_consumers(deployment: Deployment) -> None:
    await deployment.start_cluster("a")
    await deployment.deploy("orders", "1")
    consumers = await deployment.start_consumers("orders")
    consumers[0].calls_per_s = 10
    await advance(15)

    async with waypost.connect(deployment.operator_at(deployment.leader), cache_dir=None) as admin:
        rollout = await admin.start_rollout("orders", "2", steps=[30, 100])
        stable, canary = await deployment.scale("orders", 2, "2")
        canary.error_rate = 0.5
        await admin.wait_for_rollout(rollout)
    await advance(30)

    await verify(deployment)
    assert {call.provider for each in consumers for call in each.calls[-10:]} == {stable.name}


async def test_reset_from_the_new_owner_of_an_address_is_no_sign_of_life(
    deployment: Deployment,
) -> None:
    await deployment.start_cluster("a")
    (provider,) = await deployment.deploy("orders")
    consumers = await deployment.start_consumers("orders")

    with deployment.lost(provider, "power"):
        await deployment.reuse_address(provider, registers=True)
        await advance(20)

    assert all(each.calls[-1].found_none for each in consumers)


@pytest.mark.parametrize("api", ["python", "consul"])
async def test_address_that_was_reused_before_an_outage_gets_no_calls(
    deployment: Deployment, api: str
) -> None:
    await deployment.start_cluster()
    (provider,) = await deployment.deploy("orders", api=api)
    consumers = await deployment.start_consumers("orders")

    with deployment.lost(provider, "power"):
        await deployment.reuse_address(provider, registers=True)
        await advance(0.5)
        with deployment.killed(*deployment.nodes):
            await advance(3)
        await advance(35)

    assert not any(each.calls[-1].provider for each in consumers)
