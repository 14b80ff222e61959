"""Tests for providers and consumers while the registry is killed and restarted."""

import asyncio
from pathlib import Path

import pytest

import waypost
from tests.support.virtual_processes import start_node, start_provider
from tests.support.waiting import wait_until
from tests.virtual.programs import Node
from waypost._client.registry import Registry
from waypost.model import Change

pytestmark = pytest.mark.virtual_time


@pytest.fixture(params=["in memory", "durable"])
async def server(request: pytest.FixtureRequest, tmp_path: Path) -> Node:
    return await start_node(tmp_path if request.param == "durable" else None)


class WatchLog:
    """The changes of a watch. It asserts that "up" and "down" alternate for each instance."""

    def __init__(self) -> None:
        self.changes: asyncio.Queue[Change] = asyncio.Queue()
        self.up: set[str] = set()

    async def read(self, watch: waypost.Watch) -> None:
        async for change in watch:
            instance_id = change.record.instance.id
            assert (change.kind == "up") == (instance_id not in self.up), change
            if change.kind == "down":
                self.up.discard(instance_id)
            else:
                self.up.add(instance_id)
            self.changes.put_nowait(change)

    async def next(self) -> tuple[str, str]:
        """Return the next "up" or "down". Reconnects cause only "changed"."""
        while True:
            change = await self.changes.get()
            if change.kind != "changed":
                return change.kind, change.record.instance.id


async def wait_for_reconnect(registry: Registry) -> None:
    async def is_restored() -> bool:
        try:
            await registry.status()
        except waypost.Unavailable:
            return False
        return all(desired.acknowledged for desired in registry._session.desired_state)

    await wait_until(is_restored, "the client has restored its registrations")


async def test_checks_are_restored_with_their_instance(server: Node) -> None:
    async with waypost.connect(server.address, cache_dir=None) as provider:
        dead = waypost.Check(tcp=f"{server.world.main.machine.ip}:1")
        await provider.register("orders", port=1, checks=[dead])

        server.process.kill()
        await server.start()
        await wait_for_reconnect(provider)

        (record,) = (await provider.resolve("orders", health="any")).records
        assert record.why in ("check 'tcp' has not run yet", "check 'tcp' is critical")


@pytest.mark.parametrize("ending", ["kill", "stop"])
async def test_restart_neither_removes_nor_duplicates_instances(server: Node, ending: str) -> None:
    async with (
        waypost.connect(server.address, cache_dir=None) as provider,
        waypost.connect(server.address, cache_dir=None) as consumer,
    ):
        registrations = [await provider.register("orders", port=p, id=f"o{p}") for p in (1, 2, 3)]
        orders = consumer.service("orders")
        log = WatchLog()
        reading = asyncio.create_task(log.read(consumer.watch("orders")))
        assert {await log.next() for _ in registrations} == {("up", f"o{p}") for p in (1, 2, 3)}

        if ending == "kill":
            server.process.kill()
        else:
            await server.process.terminate()
        assert {orders.pick().port for _ in range(50)} <= {1, 2, 3}
        assert len((await consumer.resolve("orders")).instances) == 3
        await server.start()
        await wait_for_reconnect(provider)
        await wait_for_reconnect(consumer)

        result = await consumer.resolve("orders")
        assert [i.id for i in result.instances] == ["o1", "o2", "o3"]
        assert [i.incarnation for i in result.instances] == [
            r.instance.incarnation for r in registrations
        ]
        assert [r.state for r in registrations] == ["registered"] * 3

        await provider.register("orders", port=4, id="o4")
        assert await log.next() == ("up", "o4")
        await registrations[0].deregister()
        assert await log.next() == ("down", "o1")
        # The pool is refreshed after the watch has delivered the changes.
        await wait_until(
            lambda: {i.port for i in orders.instances} == {2, 3, 4}, "the pool has the changes"
        )
        assert log.up == {"o2", "o3", "o4"}
        reading.cancel()


async def test_provider_that_dies_during_an_outage_is_reported_down(
    caplog: pytest.LogCaptureFixture,
) -> None:
    server = await start_node()
    provider = await start_provider(server, "o1")

    async with waypost.connect(server.address, cache_dir=None) as consumer:
        watch = consumer.watch("orders")
        assert (await anext(watch)).kind == "up"
        server.process.kill()
        provider.process.kill()
        orders = consumer.service("orders")
        assert orders.pick().id == "o1", "the cached view must still have the instance"

        await server.start()

        while (change := await anext(watch)).kind != "down":
            assert change.record.suspect
        await wait_until(lambda: not orders.instances, "the connection test has failed")
        assert (await consumer.resolve("orders")).instances == ()
        assert caplog.text.count("the registry may have lost data") == 1


async def test_killed_provider_is_not_picked_during_its_grace_period() -> None:
    server = await start_node()
    provider = await start_provider(server, "o1", grace=30)

    async with waypost.connect(server.address, cache_dir=None) as consumer:
        stays = await consumer.register("orders", port=1, id="stays")
        orders = consumer.service("orders")
        await orders.ready()
        assert {i.id for i in orders.instances} == {"o1", "stays"}
        watch = consumer.watch("orders")
        assert {(await anext(watch)).kind for _ in range(2)} == {"up"}

        provider.process.kill()
        change = await anext(watch)

        assert (change.kind, change.record.suspect) == ("changed", True)
        # The view has its own watch, whose change may arrive in a later read.
        await wait_until(lambda: orders.instances == (stays.instance,), "the view omits o1")
