"""A routing rule is replicated and durable, and reaches the consumers at every node."""

import asyncio
from pathlib import Path

import pytest

import waypost
from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import DURABLE, REPLICATED, on
from waypost._base.protocol.native.wire import Inspect
from waypost._base.protocol.routing.rules import Rollout, RoutingRule
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.config import ServerConfig

pytestmark = pytest.mark.grants("operate")

SHARES = {"1": 95.0, "2": 5.0}


def shares_of(watch: waypost.Watch) -> dict[str, float] | None:
    rule = watch._queue.live_view.rule
    return None if rule is None else rule.shares


async def test_consumers_at_every_node_follow_the_rule(cluster: Cluster, service: str) -> None:
    for name in cluster.names:
        async with cluster.client(name) as client:
            await client.split(service, SHARES)
            assert [each.shares for each in (await client.splits(service)).splits] == [SHARES]
            async with client.watch(service) as watch:
                await watch.ready()
                assert shares_of(watch) == SHARES

                await cluster.up[cluster.after(name)].features.routing.clear(service)
                await wait_until(lambda: shares_of(watch) is None)
                await client.remove_split(service)


async def test_every_node_has_the_same_history(cluster: Cluster, service: str) -> None:
    rule = RoutingRule(rollout=Rollout("2", 5, state="completed", label="passed"))
    for name in cluster.names:
        async with cluster.client(name) as client:
            await client.split(service, SHARES)
            (split,) = (await client.splits(service)).splits
        await cluster.up[name].features.routing.write(service, rule, split.revision)

    pages = []
    for server in cluster.up.values():
        await server.node.barrier()
        pages.append(await server.features.diagnostics.history(Inspect("history", service)))

    assert [each.protocol for each in pages[0].splits] == ["", "native"] * len(cluster.names)
    assert pages == [pages[0]] * len(pages)


@on(REPLICATED)
async def test_consumer_follows_the_rule_after_its_node_fails(
    faulty: Cluster, service: str
) -> None:
    lost = faulty.leader_or_any()
    async with faulty.client(lost) as client, client.watch(service) as watch:
        await client.split(service, SHARES)
        await wait_until(lambda: shares_of(watch) == SHARES)

        await faulty.kill(lost)
        await faulty.wait_ready()
        await faulty.up[faulty.after(lost)].features.routing.set_split(service, {"2": 100})
        await faulty.start(lost)

        await wait_until(lambda: shares_of(watch) == {"2": 100})


@on(DURABLE)
async def test_rule_survives_a_crash_of_all_nodes(faulty: Cluster, service: str) -> None:
    revision = await faulty.up[faulty.names[0]].features.routing.set_split(service, SHARES)

    await faulty.kill(*faulty.names)
    await faulty.start()

    for server in faulty.up.values():
        await server.node.barrier()
        assert server.features.routing.get(service) == RoutingRule(SHARES, revision=revision)


async def test_rule_survives_backup_and_restore(
    cluster: Cluster, service: str, tmp_path: Path
) -> None:
    server, file = cluster.up[cluster.names[0]], tmp_path / "backup"
    revision = await server.features.routing.set_split(service, SHARES)
    _, chunks = await server.registry.admin.backup("linearizable")
    file.write_bytes(b"".join(chunks))
    await asyncio.to_thread(restore, file, tmp_path / "data", name="r")

    node = NodeConfig(name="r", data_dir=str(tmp_path / "data"))
    restored = Server(ServerConfig(node=node, native_port=0, http_port=None))
    await restored.start()
    try:
        assert restored.features.routing.get(service) == RoutingRule(SHARES, revision=revision)
        history = await restored.features.diagnostics.history(Inspect("history", service))
        assert [each.revision for each in history.splits] == [revision]
    finally:
        await restored.stop()
