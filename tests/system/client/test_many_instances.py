"""A client with more instances than its connection may have requests, on a secured cluster."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.secured import allow, connected, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.model import Record

pytestmark = pytest.mark.virtual_time

COUNT = 600
DEADLINE_S = 4


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    secret = tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    async with Cluster(tmp_path, secret_file=str(secret), must_be_secured=True) as cluster:
        await cluster.start()
        yield cluster


def records(cluster: Cluster) -> list[Record]:
    service = cluster.up["c"].node.catalog.service("orders")
    return [service[instance_id] for instance_id in service] if service else []


async def register_all(provider: waypost.Registry) -> list[waypost.Registration]:
    return await asyncio.gather(
        *(provider.register("orders", id=f"i{n}", host="127.0.0.1", port=9) for n in range(COUNT))
    )


async def test_close_drains_all_at_once_although_a_consumer_is_silent(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    node = cluster.up["a"]
    token = await allow(node, "orders")
    # Unlike the library, a raw connection does not retry at a node that still lacks the token.
    await wait_until(lambda: "orders" in cluster.up["b"].node.catalog.identities.by_name)
    async with (
        waypost.connect(connection_string_for(node, token), cache_dir=None) as provider,
        waypost.connect(connection_string_for(node, token), cache_dir=None) as other,
        connected(cluster.up["b"], token) as silent,
    ):
        await register_all(provider)
        await other.register("orders", id="other", host="127.0.0.1", port=9)
        await silent.receive(wire.SNAPSHOT, silent.request(wire.WATCH, wire.Watch("orders")))
        loop = asyncio.get_running_loop()
        began_s = loop.time()

        closing = asyncio.create_task(provider.close(drain=DEADLINE_S))

        await wait_until(lambda: sum(r.health == "draining" for r in records(cluster)) == COUNT)
        assert loop.time() - began_s < DEADLINE_S
        await closing
        assert DEADLINE_S <= loop.time() - began_s < 2 * DEADLINE_S
        assert "Could not drain" not in caplog.text
        await wait_until(lambda: len(records(cluster)) == 1)


async def test_operations_on_all_instances_succeed_after_a_failover(cluster: Cluster) -> None:
    node = cluster.up["a"]
    address = connection_string_for(node, await allow(node, "orders"))
    async with waypost.connect(address, cache_dir=None) as provider:
        registrations = await register_all(provider)
        await cluster.kill("a")

        await asyncio.gather(*(each.set_health("warning") for each in registrations))
        await asyncio.gather(*(each.drain() for each in registrations))
        await asyncio.gather(*(provider.drain("orders", f"i{n}") for n in range(COUNT)))
        await wait_until(lambda: [r.cause for r in records(cluster)] == ["maintenance"] * COUNT)

        await asyncio.gather(*(each.deregister() for each in registrations))
        await wait_until(lambda: not records(cluster))
