"""Diskless nodes that share an etcd all serve the same registry."""

import asyncio

from tests.system.etcd.world import member, until
from waypost._protocol.versions import NEWEST
from waypost._server.interop.etcd.settings import EtcdSettings


async def test_acknowledged_writes_survive_a_restart(settings: EtcdSettings) -> None:
    async with member(settings) as a:
        for n in range(5):
            await a.register(n)
        revision = a.node.revision

    async with member(settings) as a:
        assert a.local() == {f"o-{n}": "1" for n in range(5)}
        assert a.node.revision == revision
        assert not a.failures


async def test_two_nodes_see_each_others_writes_in_one_order(settings: EtcdSettings) -> None:
    async with member(settings, "a") as a, member(settings, "b") as b:
        await asyncio.gather(
            *(who.register(n, f"{who.node.name}-{n}") for n in range(40) for who in (a, b))
        )

        assert await a.state() == await b.state()
        assert a.node.revision == b.node.revision
        assert a.part.log.index == b.part.log.index
        assert not a.failures + b.failures


async def test_a_linearizable_read_sees_what_another_node_acknowledged(
    settings: EtcdSettings,
) -> None:
    async with member(settings, "a") as a, member(settings, "b") as b:
        for n in range(30):
            await a.register(0, str(n))
            assert (await b.state())["o-0"] == str(n)


async def test_indexes_are_contiguous_whatever_else_happens_in_that_etcd(
    settings: EtcdSettings,
) -> None:
    other = EtcdSettings(endpoints=settings.endpoints, prefix=settings.prefix + "-other")

    async with member(settings, "a") as a, member(other, "a") as foreign:
        revisions = []
        for n in range(10):
            revisions.append(await a.register(n))
            await foreign.register(n)

        assert revisions == list(range(revisions[0], revisions[0] + 10))


async def test_nodes_that_begin_at_once_begin_one_registry(settings: EtcdSettings) -> None:
    nodes = [member(settings, f"n{n}") for n in range(4)]
    started = await asyncio.gather(*(each.__aenter__() for each in nodes))

    assert len({each.node.cluster for each in started}) == 1
    assert len({each.part.log.keys.prefix for each in started}) == 1
    await until(lambda: all(len(s.node.engine.status.members) == 4 for s in started))
    await asyncio.gather(*(each.__aexit__(None, None, None) for each in nodes))


async def test_nodes_learn_the_cluster_version_and_each_others_builds(
    settings: EtcdSettings,
) -> None:
    async with member(settings, "a"), member(settings, "b") as b:
        builds = b.node.cluster_version.builds
        await until(lambda: len(builds()) == 2 and b.node.catalog.version == NEWEST)

        assert builds()["a"].max_cluster_version == NEWEST


async def test_a_node_over_etcd_is_ready_without_a_leader(settings: EtcdSettings) -> None:
    async with member(settings) as a:
        assert a.node.engine.status.leader == ""
        assert a.node.is_ready() == (True, "ready")
