"""A large pool applies many changes in one refresh, and never picks an instance that has left."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from random import Random

import pytest

from tests.support.scripted_node import client_and_node
from tests.unit.client.balance.records import record
from tests.unit.client.records import change
from waypost import Service
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.native import wire
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.balance.pool import ServicePool
from waypost._client.consumer.subscribers import POSTPONE_S
from waypost.model import Record

pytestmark = pytest.mark.virtual_time
RECORDS = [record(f"o{n}") for n in range(200)]


@asynccontextmanager
async def large_service(
    policy: PolicyName = "least_response_time",
) -> AsyncIterator[tuple[Service, Callable[[Record], Awaitable[None]]]]:
    """Yield a service, and a function that sends a record and waits for the confirmation."""
    async with client_and_node() as (registry, node):
        orders, revisions = registry.service("orders", policy=policy), count(2)
        watch_id, _ = await node.expect_watch()
        node.peer.send(wire.SNAPSHOT, watch_id, wire.Snapshot(1, RECORDS))
        async with orders.call():
            await asyncio.sleep(0.001)

        async def send(new: Record) -> None:
            at = next(revisions)
            node.peer.send(wire.CHANGES, watch_id, wire.Changes(at, [change(at, "changed", new)]))
            await node.confirmed(watch_id, at)

        yield orders, send


async def test_changes_are_confirmed_before_their_common_refresh() -> None:
    async with large_service() as (orders, send):
        pool, used = orders._live.pool, {orders.pick().id for _ in range(200)}
        before = pool.endpoints
        for n, old in enumerate([each.id for each in before if each.id not in used][:5]):
            await send(record(f"new{n}"))
            await send(record(old, health="draining"))
        assert pool.endpoints is before

        await asyncio.sleep(POSTPONE_S + 0.1)

        assert len(set(pool.endpoints) ^ set(before)) == 10


@pytest.mark.parametrize(
    "urgent", [record("canary", version="2"), record("o1", suspect=True), record("o1", weight=9)]
)
async def test_significant_change_does_not_wait(urgent: Record) -> None:
    async with large_service() as (orders, send):
        await send(record("new"))
        await send(urgent)

        assert "new" in {each.id for each in orders._live.pool.endpoints}


async def test_round_robin_postpones_nothing() -> None:
    async with large_service("round_robin") as (orders, send):
        await send(record("new"))

        assert "new" in {orders.pick().id for _ in range(201)}


@pytest.mark.parametrize("attribute", ["records", "instances"])
async def test_lists_include_postponed_changes(attribute: str) -> None:
    async with large_service() as (orders, send):
        await send(record("new"))

        assert len(getattr(orders, attribute)) == 201


@pytest.mark.slow
@pytest.mark.parametrize("rule", [None, RoutingRule({"0": 80.0, "1": 20.0})])
def test_only_usable_instances_are_picked(rule: RoutingRule | None) -> None:
    random, clock, postponed = Random(1), count(0, 5_000_000), 0
    pool = ServicePool("least_response_time", random=random.random, clock=clock.__next__, zone="a")
    records: dict[str, Record] = {}
    for _ in range(1500):
        n, is_gone = random.randrange(400), random.random() < 0.2
        was_usable = str(n) in records and records[str(n)].health == "passing"
        health = "draining" if was_usable else "passing"
        records[str(n)] = new = record(str(n), health=health, version=str(n % 2), zone="aab"[n % 3])
        if is_gone:
            del records[str(n)]
        usable = {name for name, each in records.items() if each.health == "passing"}
        if pool.postpone(new, is_gone=is_gone):
            postponed += 1
        else:
            pool.replace(records.values(), rule=rule)
            assert {each.id for each in pool.endpoints if not each.is_withdrawn} == usable
        calls = []
        for _ in range(6 if len(usable) > 1 else 0):
            calls.append(pool.pick())
            pool.start(calls[-1])
        for each in calls:
            assert {each.id, pool.pick_except([each.id]).id} <= usable
            pool.finish(each, 1_000_000, "success")

    assert postponed > 500


def test_burst_of_calls_skips_withdrawn_instances() -> None:
    pool = ServicePool("least_response_time", random=Random(1).random, clock=count().__next__)
    pool.replace(RECORDS)
    pool.start(first := pool.pick())
    pool.finish(first, 1_000_000, "success")
    gone = {each.instance.id for each in RECORDS if pool.postpone(each, is_gone=True)}
    assert 0 < len(gone) <= len(RECORDS) / 8

    for _ in range(2):  # The first burst overflows the working set, and makes it grow.
        calls = []
        for _ in range(200):
            calls.append(pool.pick())
            pool.start(calls[-1])
        for each in calls:
            assert each.id not in gone
            pool.finish(each, 1_000_000, "success")
