"""Tests for client failover, using a real cluster in this process."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import waypost
from tests.unit.client.three import NAMES, Three, three_nodes
from waypost._client.admin import request_access
from waypost._client.registry import Registry
from waypost._protocol.identities import Grants, sha256_of, token_of
from waypost._protocol.wire import AccessRequest
from waypost.errors import Unauthenticated


async def connected_to(registry: Registry, three: Three) -> str:
    return three.name_of((await registry._channel.connected()).address)


async def until_connected_to(registry: Registry, three: Three, name: str) -> None:
    """Have the client move until it is there."""
    async with asyncio.timeout(30):
        while await connected_to(registry, three) != name:
            registry._channel.leave()
            await asyncio.sleep(0.05)


async def test_one_address_is_enough_to_outlive_the_node_that_is_there(tmp_path: Path) -> None:
    async with (
        three_nodes(tmp_path) as three,
        waypost.connect(three.addresses["b"], cache_dir=None) as registry,
    ):
        registration = await registry.register("orders", port=80, id="o1")

        await three.kill("b")
        await registry.register("orders", port=81, id="o2")

        after = {r.instance.id: r for r in (await registry.resolve("orders")).records}
        assert set(after) == {"o1", "o2"}
        assert after["o1"].instance == registration.instance
        assert not after["o1"].suspect


async def test_clients_that_are_given_one_address_spread_over_all_nodes(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as three:
        clients = [waypost.connect(three.addresses["a"], cache_dir=None) for _ in range(36)]
        opened = [await client.__aenter__() for client in clients]
        try:
            async with asyncio.timeout(20):
                while {await connected_to(each, three) for each in opened} != set(NAMES):
                    await asyncio.sleep(0.05)
        finally:
            for client in clients:
                await client.__aexit__(None, None, None)


async def test_every_write_has_its_effect_once_whichever_node_dies_under_it(tmp_path: Path) -> None:
    """A deregistration that was carried out twice would hear that there is no such instance."""

    async with (
        three_nodes(tmp_path) as three,
        waypost.connect(three.address, cache_dir=None, timeout=15) as registry,
        waypost.connect(three.address, cache_dir=None, timeout=15) as other,
    ):
        for n in range(40):
            await registry.register("orders", port=80, id=f"o{n}", ttl=0)

        async def deregister_all() -> None:
            for n in range(40):
                await other.deregister("orders", f"o{n}")
                await asyncio.sleep(0.02)

        writing = asyncio.create_task(deregister_all())
        for _ in range(2):
            await asyncio.sleep(0.2)
            leader = await three.led()
            await three.kill(leader)
            await asyncio.sleep(0.2)
            await three.start(leader)
            gone = await connected_to(other, three)
            await three.kill(gone)
            await asyncio.sleep(0.1)
            await three.start(gone)
        await writing

        result = await other.resolve("orders", consistency="linearizable", health="any")
        assert result.records == ()


async def test_a_watch_goes_on_at_another_node_without_a_gap_and_without_going_back(
    tmp_path: Path,
) -> None:
    async with (
        three_nodes(tmp_path) as three,
        waypost.connect(three.address, cache_dir=None, timeout=15) as provider,
        waypost.connect(three.address, cache_dir=None, timeout=15) as consumer,
    ):
        registration = await provider.register("orders", port=80, id="o1", version="0")
        changes: list[waypost.Change] = []

        async def follow() -> None:
            async with consumer.watch("orders") as watch:
                async for change in watch:
                    changes.append(change)
                    if change.record.instance.version == "30":
                        return

        following = asyncio.create_task(follow())
        for n in range(1, 31):
            await registration.update(version=str(n))
            if n % 10 == 5:
                gone = await connected_to(consumer, three)
                await three.kill(gone)
                await asyncio.sleep(0.05)
                await three.start(gone)
        await following

        assert [change.kind for change in changes] == ["up"] + ["changed"] * (len(changes) - 1)
        revisions = [change.revision for change in changes]
        assert revisions == sorted(set(revisions)), "in order, and none twice"
        versions = [int(change.record.instance.version) for change in changes]
        assert versions == sorted(versions), "it never goes back"
        assert versions[-1] == 30


async def test_an_outage_of_the_whole_registry_costs_no_lease(
    tmp_path: Path,
) -> None:
    async with (
        three_nodes(tmp_path) as three,
        waypost.connect(three.address, cache_dir=None, timeout=20) as provider,
        waypost.connect(three.address, cache_dir=None, timeout=20) as consumer,
    ):
        registration = await provider.register("orders", port=80, id="o1", ttl=2, grace=0.5)
        found = await consumer.resolve("orders", consistency="linearizable")
        before = found.records[0]

        await three.kill(*NAMES)
        await asyncio.sleep(2.5)  # longer than its lease
        assert (await consumer.resolve("orders")).source == "cache"
        await three.start()
        await provider.resolve("orders", consistency="linearizable")
        await asyncio.sleep(2.5)

        (after,) = (await consumer.resolve("orders", consistency="linearizable")).records
        assert after.instance == before.instance
        assert not after.suspect
        assert registration.state == "registered"


async def test_an_answer_is_never_older_than_what_the_client_saw_at_another_node(
    tmp_path: Path,
) -> None:
    async with (
        three_nodes(tmp_path) as three,
        waypost.connect(three.address, cache_dir=None, timeout=15) as registry,
    ):
        registration = await registry.register("orders", port=80, id="o1", version="0")
        for n in range(1, 31):
            await registration.update(version=str(n))
            registry._channel.leave()
            seen = (await registry.resolve("orders")).records[0].instance.version
            assert seen == str(n)
            if n % 10 == 0:
                await until_connected_to(registry, three, NAMES[n // 10 - 1])


async def test_a_revocation_ends_connections_at_every_node_and_outlives_a_restart(
    tmp_path: Path,
) -> None:
    ann, orders = token_of(b"a" * 32), token_of(b"o" * 32)

    async with three_nodes(tmp_path) as three:
        admin = f"{ann}@{three.address}"
        allow_ann = AccessRequest("allow", "ann", Grants(admin=True), sha256_of(ann))
        grants = Grants(register=("orders",), resolve=("*",))
        await request_access(three.address, allow_ann)
        await request_access(admin, AccessRequest("allow", "orders", grants, sha256_of(orders)))
        await request_access(admin, AccessRequest("secure"))
        await request_access(admin, AccessRequest("enforce"))
        async with AsyncExitStack() as clients:
            ended: list[asyncio.Future[str]] = []
            for port, name in enumerate(NAMES, 1):
                connector = waypost.connect(f"{orders}@{three.address}", cache_dir=None)
                client = await clients.enter_async_context(connector)
                await until_connected_to(client, three, name)
                await client.register("orders", port=port)
                ended.append((await client._channel.connected()).closed)

            revoked = await request_access(admin, AccessRequest("revoke", "orders"))

            assert revoked.outcome == 3
            async with asyncio.timeout(20):
                while not all(future.done() for future in ended):
                    await asyncio.sleep(0.01)
        await three.stop()
        await three.start()
        for token in ("", f"{orders}@"):
            async with waypost.connect(f"{token}{three.address}", cache_dir=None) as client:
                with pytest.raises(Unauthenticated):
                    await client.resolve("orders")
        async with waypost.connect(admin, cache_dir=None) as client:
            assert not (await client.resolve("orders", health="any")).records
