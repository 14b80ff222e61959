"""A version that loses the registry keeps its calls while it responds, and no longer."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

import waypost
from tests.support.replicas import Replicas, replicas
from tests.support.routing import canary_rule, rejecting_rule, write_rule
from tests.support.waiting import wait_until
from waypost import testing
from waypost._base.protocol.native.commands import SetRouting
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.consumer import suspects
from waypost._client.registry import core_of
from waypost.testing import _controller
from waypost.testing._registry import AsyncTemporaryRegistry

pytestmark = pytest.mark.slow


@dataclass
class Harness:
    """A consumer of a stable version with all of the share, and of a version without any."""

    registry: AsyncTemporaryRegistry
    provider: waypost.Registry
    stable: waypost.Registration
    consumer: waypost.Registry
    orders: waypost.Service
    servers: Replicas

    async def lose_stable(self) -> None:
        await self.registry.kill("stable")
        await self.registry.clock.advance(0.1)
        states = [each.suspect for each in self.orders.records]
        assert states == [False, True]

    async def add_dead(self, count: int) -> None:
        """Replace the stable instance with instances that refuse connections."""
        await self.stable.deregister()
        for n in range(count):
            port = self.servers.ports[2]
            await self.provider.register(
                "orders", host="127.0.0.1", port=port, id=f"dead-{n}", version="1"
            )
        await wait_until(lambda: len(self.orders.records) == count + 1, "the consumer has them")


@pytest.fixture
async def harness(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[Harness]:
    monkeypatch.setattr(_controller, "RESPONSE_TIMEOUT_S", 30)
    async with (
        replicas(count=2, dead=1) as servers,
        testing.registry() as registry,
        waypost.connect(registry.address, cache_dir=None) as provider,
        waypost.connect(registry.address, cache_dir=None) as other,
        waypost.connect(registry.address, cache_dir=tmp_path) as consumer,
    ):
        stable, bad, _ = servers.ports
        await core_of(other).write(SetRouting("orders", RoutingRule({"1": 100.0, "2": 0.0})))
        own = await provider.register(
            "orders", host="127.0.0.1", port=stable, id="stable", version="1"
        )
        await other.register("orders", host="127.0.0.1", port=bad, id="bad", version="2")
        orders = consumer.service("orders")
        await wait_until(lambda: len(orders.records) == 2, "the consumer has the instances")
        yield Harness(registry, provider, own, consumer, orders, servers)


async def test_no_pick_leaves_a_version_that_falls_silent(harness: Harness) -> None:
    picks: set[str] = set()
    live_view = core_of(harness.consumer).views.follow("orders")
    live_view.subscribers.refreshes.append(lambda: picks.add(harness.orders.pick().id))

    await harness.lose_stable()

    assert picks == {"stable"}


async def test_new_consumer_finds_the_lost_version(harness: Harness) -> None:
    await harness.lose_stable()

    async with (
        waypost.connect(harness.registry.address, cache_dir=None) as consumer,
        consumer.service("orders").call() as instance,
    ):
        assert instance.id == "stable"


async def test_disk_cache_has_the_lost_version(harness: Harness, tmp_path: Path) -> None:
    await harness.lose_stable()
    await harness.consumer.close()
    await harness.registry.stop()

    async with waypost.connect(harness.registry.address, cache_dir=tmp_path) as consumer:
        orders = consumer.service("orders")
        await orders.ready()
        assert (orders.source, orders.pick().id) == ("disk", "stable")


@pytest.mark.parametrize("count", [1, suspects.PROBED_MAX + 4])
async def test_picks_leave_a_dead_suspect_version(harness: Harness, count: int) -> None:
    await harness.add_dead(count)

    await harness.registry.kill("dead-0")

    await wait_until(lambda: harness.orders.pick().id == "bad", "the next version is picked")


async def test_unsent_post_moves_on_before_the_next_connection_test(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suspects, "PROBED_MAX", 0)
    await harness.add_dead(2)
    await harness.registry.kill("dead-0")
    await harness.registry.clock.advance(0.1)

    transport = waypost.httpx.AsyncTransport(waypost.Balancer(harness.consumer))
    async with httpx.AsyncClient(transport=transport) as client:
        assert (await client.post("http://orders/")).status_code == 200


async def test_error_responses_do_not_move_calls_to_an_excluded_version(harness: Harness) -> None:
    await harness.lose_stable()
    harness.servers.faults += ["500"] * 4

    transport = waypost.httpx.AsyncTransport(waypost.Balancer(harness.consumer))
    async with httpx.AsyncClient(transport=transport) as client:
        for _ in range(5):
            await client.post("http://orders/")

    assert set(harness.servers.requests) == {harness.servers.ports[0]}


async def test_timeouts_move_calls_away_from_a_suspect_version(harness: Harness) -> None:
    await harness.lose_stable()

    for _ in range(2):
        with suppress(TimeoutError):
            async with harness.orders.call():
                raise TimeoutError
        await asyncio.sleep(0.01)  # Failures that overlap count as one.

    await wait_until(lambda: harness.orders.pick().id == "bad", "the next version is picked")


@pytest.mark.parametrize(("rule", "share"), [(rejecting_rule("2"), 100), (canary_rule("2"), 95)])
async def test_lost_accepted_version_keeps_its_share(
    harness: Harness, rule: RoutingRule, share: int
) -> None:
    assert harness.registry._running is not None
    thread = harness.registry._running.thread
    await asyncio.wrap_future(thread.submit(write_rule(thread.server, "orders", rule)))
    live_view = core_of(harness.consumer).views.follow("orders")
    await wait_until(lambda: live_view.rule and live_view.rule.rollout, "the rule arrives")

    await harness.lose_stable()

    picks = [harness.orders.pick().id for _ in range(100)]
    assert picks.count("stable") == pytest.approx(share, abs=2)
