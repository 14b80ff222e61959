"""Each rule of the verdict can fail. One node is enough for that, and is cheap."""

import asyncio
from pathlib import Path

import pytest

import waypost
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import PythonConsumer
from tests.virtual.verdict import count_calls, judge
from waypost._base.protocol.native.provider_wire import Drained
from waypost._client.balance.outliers import Ejection

pytestmark = [pytest.mark.virtual_time, pytest.mark.needs("agent")]


@pytest.fixture
async def deployment(tmp_path: Path) -> Deployment:
    deployment = Deployment(tmp_path)
    await deployment.start_cluster("a")
    await deployment.deploy("orders")
    await deployment.start_consumers("orders")
    return deployment


async def broken_rules(deployment: Deployment) -> set[str]:
    return {each.rule for each in await judge(deployment, heal_s=20) if not each.limit}


async def test_failures_that_the_control_shares_are_accepted(deployment: Deployment) -> None:
    with deployment.killed(*deployment.providers("orders")):
        await advance(10)

    assert await broken_rules(deployment) == set()
    assert any(call.error for call in deployment.of(PythonConsumer)[0].calls)


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_timeout_at_a_frozen_provider_is_accepted(
    deployment: Deployment, method: str
) -> None:
    frozen, _ = await deployment.scale("orders", 2)
    (consumer,) = deployment.of(PythonConsumer)
    # The balancer sends only a few calls to a frozen provider, so a mix may lack one method.
    consumer.calls_per_s, consumer.methods = 20, (method,)
    await advance(5)
    with deployment.paused(frozen):
        await advance(10)

    assert any(call.method == method and "ReadTimeout" in call.error for call in consumer.calls)
    assert await broken_rules(deployment) == set()


@pytest.mark.parametrize(("ejects", "rules"), [(True, set()), (False, {"missed ejection"})])
async def test_timeouts_at_a_hung_provider_are_bounded(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, ejects: bool, rules: set[str]
) -> None:
    if not ejects:
        monkeypatch.setattr(Ejection, "why_failing", lambda *_: "")
    hung, _ = await deployment.scale("orders", 2)
    deployment.policy = "round_robin"
    await deployment.start_python_consumer("orders")
    with deployment.hung(hung):
        await advance(120)

    # A node reports the failed calls for longer than ``broken_rules`` waits.
    assert {each.rule for each in await judge(deployment)} == rules


async def test_eviction_beside_a_heard_provider_is_a_known_limit(deployment: Deployment) -> None:
    silent, heard = await deployment.scale("orders", 2)
    with deployment.cut_off(silent):
        await advance(25)
        with deployment.killed(heard):
            await advance(10)

    limits = {each.limit for each in await judge(deployment)}

    assert limits == {"a suspect instance was evicted beside a healthy one"}


async def test_misdirected_calls_are_counted(deployment: Deployment) -> None:
    (provider,) = deployment.providers("orders")
    assert count_calls(deployment)["dns.misdirected"] == 0

    with deployment.lost(provider, "power"):
        await deployment.reuse_address(provider, registers=False)
        await advance(5)

    assert count_calls(deployment)["dns.misdirected"] > 0


async def test_lost_instance_is_found(deployment: Deployment) -> None:
    (provider,) = deployment.providers("orders")
    operator = deployment.operator_at(deployment.leader)
    async with waypost.connect(operator, cache_dir=None) as registry:
        await registry.drain("orders", provider.registration.instance.id)

    assert await broken_rules(deployment) == {"worse than the control", "not healed"}


async def test_drain_that_a_consumer_has_missed_is_found(deployment: Deployment) -> None:
    (provider,) = deployment.providers("orders")
    provider.on_drained(provider, Drained(revision=1, watchers=1, unseen=0, unreached=()))

    assert await broken_rules(deployment) == {"false drain"}


async def test_request_that_fails_without_a_known_fault_is_found(deployment: Deployment) -> None:
    link = deployment.world.network.cut(["test"], ["a"], rejects=True)
    asyncio.get_running_loop().call_later(1, link.repair)
    await deployment.apply()

    assert await broken_rules(deployment) == {"failed request"}


async def test_unhandled_exception_is_found(deployment: Deployment) -> None:
    deployment.leader.process.call_soon_threadsafe(lambda: 1 / 0)

    assert await broken_rules(deployment) == {"exception"}
    deployment.world.errors.clear()
