"""Tests for client failover, using a real cluster in this process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._client.admin import request_access
from waypost._client.registry import Registry
from waypost.errors import Unauthenticated

pytestmark = pytest.mark.virtual_time

WRITE_PAUSE_S = 0.02
"""The pause between writes, which spreads them over the failure of a node."""
TTL_S = 2
"""A lease that elapses during an outage."""


@asynccontextmanager
async def running_cluster(directory: Path) -> AsyncIterator[Cluster]:
    async with Cluster(directory) as cluster:
        await cluster.start()
        yield cluster


async def connected_to(registry: Registry, cluster: Cluster) -> str:
    return cluster.name_of((await registry._channel.connected()).address)


async def move_to(registry: Registry, cluster: Cluster, name: str) -> None:
    async def has_arrived() -> bool:
        if await connected_to(registry, cluster) == name:
            return True
        registry._channel.leave()
        return False

    await wait_until(has_arrived, f"the client is connected to node {name}")


async def test_client_with_one_address_survives_that_node(tmp_path: Path) -> None:
    async with (
        running_cluster(tmp_path) as cluster,
        waypost.connect(cluster.addresses["b"], cache_dir=None) as registry,
    ):
        registration = await registry.register("orders", port=80, id="o1")

        await cluster.kill("b")
        await registry.register("orders", port=81, id="o2")

        after = {r.instance.id: r for r in (await registry.resolve("orders")).records}
        assert set(after) == {"o1", "o2"}
        assert after["o1"].instance == registration.instance
        assert not after["o1"].suspect


async def test_clients_with_one_address_spread_over_all_nodes(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        clients = [waypost.connect(cluster.addresses["a"], cache_dir=None) for _ in range(36)]
        opened = [await client.__aenter__() for client in clients]

        async def has_spread() -> bool:
            return {await connected_to(each, cluster) for each in opened} == set(cluster.members)

        try:
            await wait_until(has_spread, "every node has a client")
        finally:
            for client in clients:
                await client.__aexit__(None, None, None)


async def test_each_write_is_applied_once_while_nodes_die(tmp_path: Path) -> None:
    """A deregistration that is applied twice would raise ``UnknownInstance``."""

    async with (
        running_cluster(tmp_path) as cluster,
        waypost.connect(cluster.address, cache_dir=None, timeout=15) as registry,
        waypost.connect(cluster.address, cache_dir=None, timeout=15) as other,
    ):
        for n in range(40):
            await registry.register("orders", port=80, id=f"o{n}", ttl=0)

        async def deregister(numbers: range) -> None:
            for n in numbers:
                await other.deregister("orders", f"o{n}")
                await asyncio.sleep(WRITE_PAUSE_S)

        for first in range(0, 40, 10):
            victim = await (connected_to(other, cluster) if first % 20 else cluster.leader())
            await asyncio.gather(deregister(range(first, first + 10)), cluster.kill(victim))
            await cluster.start(victim)

        result = await other.resolve("orders", consistency="linearizable", health="any")
        assert result.records == ()


async def test_watch_resumes_in_order_at_another_node(
    tmp_path: Path,
) -> None:
    async with (
        running_cluster(tmp_path) as cluster,
        waypost.connect(cluster.address, cache_dir=None, timeout=15) as provider,
        waypost.connect(cluster.address, cache_dir=None, timeout=15) as consumer,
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
        await wait_until(lambda: changes, "the watch has started")
        for n in range(1, 31):
            await registration.update(version=str(n))
            if n % 10 == 5:
                victim = await connected_to(consumer, cluster)
                await cluster.kill(victim)
                await cluster.start(victim)
        await following

        assert [change.kind for change in changes] == ["up"] + ["changed"] * (len(changes) - 1)
        revisions = [change.revision for change in changes]
        assert revisions == sorted(revisions), "revisions must not decrease"
        assert all(changes.count(change) == 1 for change in changes), "no change is repeated"
        versions = [int(change.record.instance.version) for change in changes]
        assert versions == sorted(versions), "versions must not decrease"
        assert versions[-1] == 30


async def test_outage_of_all_nodes_expires_no_lease(
    tmp_path: Path,
) -> None:
    async with (
        running_cluster(tmp_path) as cluster,
        waypost.connect(cluster.address, cache_dir=None, timeout=20) as provider,
        waypost.connect(cluster.address, cache_dir=None, timeout=20) as consumer,
    ):
        registration = await provider.register("orders", port=80, id="o1", ttl=TTL_S, grace=0.5)
        found = await consumer.resolve("orders", consistency="linearizable")
        before = found.records[0]

        await cluster.kill(*cluster.members)
        await asyncio.sleep(TTL_S + 0.5)
        assert (await consumer.resolve("orders")).source == "cache"
        await cluster.start()
        await provider.resolve("orders", consistency="linearizable")
        await asyncio.sleep(TTL_S + 0.5)

        (after,) = (await consumer.resolve("orders", consistency="linearizable")).records
        assert after.instance == before.instance
        assert not after.suspect
        assert registration.state == "registered"


async def test_reads_are_monotonic_across_nodes(
    tmp_path: Path,
) -> None:
    async with (
        running_cluster(tmp_path) as cluster,
        waypost.connect(cluster.address, cache_dir=None, timeout=15) as registry,
    ):
        registration = await registry.register("orders", port=80, id="o1", version="0")
        for n in range(1, 31):
            await registration.update(version=str(n))
            registry._channel.leave()
            seen = (await registry.resolve("orders")).records[0].instance.version
            assert seen == str(n)
            if n % 10 == 0:
                await move_to(registry, cluster, cluster.members[n // 10 - 1])


async def test_revocation_applies_at_every_node_and_after_a_restart(
    tmp_path: Path,
) -> None:
    ann, orders = token_of(b"a" * 32), token_of(b"o" * 32)

    async with running_cluster(tmp_path) as cluster:
        admin = f"{ann}@{cluster.address}"
        allow_ann = AccessRequest("allow", "ann", Grants(admin=True), sha256_of(ann))
        grants = Grants(register=("orders",), resolve=("*",))
        await request_access(cluster.address, allow_ann)
        await request_access(admin, AccessRequest("allow", "orders", grants, sha256_of(orders)))
        await request_access(admin, AccessRequest("secure"))
        await request_access(admin, AccessRequest("enforce"))
        async with AsyncExitStack() as clients:
            ended: list[asyncio.Future[str]] = []
            for port, name in enumerate(cluster.members, 1):
                connector = waypost.connect(f"{orders}@{cluster.address}", cache_dir=None)
                client = await clients.enter_async_context(connector)
                await move_to(client, cluster, name)
                await client.register("orders", port=port)
                ended.append((await client._channel.connected()).closed)

            revoked = await request_access(admin, AccessRequest("revoke", "orders"))

            assert revoked.outcome == 3
            await wait_until(lambda: all(each.done() for each in ended), "all connections end")
        await cluster.stop()
        await cluster.start()
        for token in ("", f"{orders}@"):
            async with waypost.connect(f"{token}{cluster.address}", cache_dir=None) as client:
                with pytest.raises(Unauthenticated):
                    await client.resolve("orders")
        async with waypost.connect(admin, cache_dir=None) as client:
            assert not (await client.resolve("orders", health="any")).records
