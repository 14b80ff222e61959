"""Diskless nodes that share an etcd all serve the same registry."""

import asyncio

from msgspec.structs import replace

from tests.support.waiting import wait_until
from tests.system.etcd.nodes import diskless
from waypost._base.protocol.versions import NEWEST
from waypost._server.etcd_client.settings import EtcdSettings


async def test_acknowledged_writes_survive_a_restart(settings: EtcdSettings) -> None:
    async with diskless(settings) as a:
        for n in range(5):
            await a.add(n)
        revision = a.node.revision

    async with diskless(settings) as a:
        assert a.local() == {f"o-{n}": "1" for n in range(5)}
        assert a.node.revision == revision
        assert not a.fatal_errors


async def test_two_nodes_apply_their_writes_in_one_order(settings: EtcdSettings) -> None:
    async with diskless(settings, "a") as a, diskless(settings, "b") as b:
        await asyncio.gather(
            *(server.add(n, f"{server.node.name}-{n}") for n in range(40) for server in (a, b))
        )

        assert await a.state() == await b.state()
        assert a.node.revision == b.node.revision
        assert a.epoch.etcd_log.index == b.epoch.etcd_log.index
        assert not a.fatal_errors + b.fatal_errors


async def test_linearizable_read_sees_another_nodes_write(
    settings: EtcdSettings,
) -> None:
    async with diskless(settings, "a") as a, diskless(settings, "b") as b:
        for n in range(30):
            await a.add(0, str(n))
            assert (await b.state())["o-0"] == str(n)


async def test_indexes_are_contiguous_despite_other_writes_to_etcd(
    settings: EtcdSettings,
) -> None:
    other = replace(settings, prefix=settings.prefix + "-other")

    async with diskless(settings, "a") as a, diskless(other, "a") as foreign:
        revisions = []
        for n in range(10):
            revisions.append(await a.add(n))
            await foreign.add(n)

        assert revisions == list(range(revisions[0], revisions[0] + 10))


async def test_concurrently_started_nodes_create_one_registry(settings: EtcdSettings) -> None:
    nodes = [diskless(settings, f"n{n}") for n in range(4)]
    started = await asyncio.gather(*(each.__aenter__() for each in nodes))

    assert len({each.node.cluster for each in started}) == 1
    assert len({each.epoch.etcd_log.keys.prefix for each in started}) == 1
    await wait_until(lambda: all(len(each.members) == 4 for each in started))
    await asyncio.gather(*(each.__aexit__(None, None, None) for each in nodes))


async def test_nodes_learn_the_cluster_version_and_each_others_builds(
    settings: EtcdSettings,
) -> None:
    async with diskless(settings, "a"), diskless(settings, "b") as b:
        builds = b.registry.cluster_version.builds
        await wait_until(lambda: len(builds()) == 2 and b.node.catalog.version == NEWEST)

        assert builds()["a"].max_cluster_version == NEWEST


async def test_node_is_ready_without_a_leader(settings: EtcdSettings) -> None:
    async with diskless(settings) as a:
        assert a.node.engine.status.leader == ""
        await wait_until(lambda: a.node.is_ready() == (True, "ready"))
