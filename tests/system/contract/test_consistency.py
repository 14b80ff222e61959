"""Contract tests for the guarantees of each consistency level."""

import asyncio

import pytest

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import REPLICATED, WITH_LEADER, on
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Register
from waypost._base.protocol.native.wire import Resolve
from waypost.errors import TooStale, Unavailable
from waypost.model import Instance


async def test_default_read_is_no_older_than_the_clients_revision(
    cluster: Cluster, service: str
) -> None:
    async with cluster.client() as writer:
        registered = await writer.register(service, port=80, version="0")
        for turn in range(1, 16):
            await registered.update(version=str(turn))
            seen = (await writer.resolve(service)).revision
            for name in cluster.names:
                result = await cluster.up[name].registry.unfiltered.resolve(
                    Resolve(service, min_revision=seen)
                )
                assert result.revision >= seen
                assert result.records[0].instance.version == str(turn)


async def test_read_of_an_unreached_revision_is_too_stale(cluster: Cluster, service: str) -> None:
    async with cluster.peer(cluster.names[-1]) as peer:
        ahead = wire.Resolve(service, min_revision=2**40)
        fault = await peer.fault(peer.request(wire.RESOLVE, ahead))
        assert fault.code == "too-stale"


async def test_linearizable_read_sees_every_acknowledged_write(
    cluster: Cluster, service: str
) -> None:
    async with cluster.peer(cluster.names[0]) as peer:
        for turn in range(10):
            await peer.register(service, "o1", version=str(turn))
            for name in cluster.names:
                assert (await cluster.versions(name, service))["o1"] == str(turn)


async def test_linearizable_reads_keep_up_with_concurrent_writes(
    cluster: Cluster, service: str
) -> None:
    acknowledged = -1
    is_over = False

    async def write() -> None:
        nonlocal acknowledged, is_over
        async with cluster.peer(cluster.names[-1]) as peer:
            for turn in range(60):
                await peer.register(service, "o1", version=str(turn))
                acknowledged = turn
        is_over = True

    async def read(name: str) -> None:
        while not is_over:
            at_least = acknowledged
            found = int((await cluster.versions(name, service)).get("o1", "-1"))
            assert at_least <= found
            latest.append(found)
            await asyncio.sleep(0.000_1)  # A single node's read takes almost no virtual time.

    latest: list[int] = []
    await asyncio.gather(write(), *(read(name) for name in cluster.names))
    assert len(latest) > len(cluster.names)


async def test_result_reports_an_age_within_max_stale(cluster: Cluster, service: str) -> None:
    async with cluster.client() as client:
        await client.register(service, port=80)
        for name in cluster.names:
            registry = cluster.up[name].registry
            result = await registry.unfiltered.resolve(Resolve(service, max_stale_ms=5_000))
            assert 0 <= result.age_ms <= 5_000
            assert result.source in ("leader", "follower")
        local_result = await client.resolve(service, max_stale=5)
        assert 0 <= local_result.age <= 5


@on(WITH_LEADER)
async def test_only_the_leader_reports_leader_as_the_source(cluster: Cluster, service: str) -> None:
    leader = cluster.leader_or_any()
    for name in cluster.names:
        result = await cluster.up[name].registry.unfiltered.resolve(Resolve(service))
        assert result.source == ("leader" if name == leader else "follower")


@on(REPLICATED)
async def test_restarted_node_reads_missed_writes_linearizably(
    faulty: Cluster, service: str
) -> None:
    away = faulty.names[-1]
    await faulty.kill(away)
    async with faulty.peer(faulty.names[0]) as peer:
        await peer.register(service, "o1", version="missed")
    await faulty.launch(away)
    assert await faulty.versions(away, service) == {"o1": "missed"}


@on(REPLICATED)
async def test_cut_off_node_serves_only_default_reads(faulty: Cluster, service: str) -> None:
    name = faulty.leader_or_any()
    async with faulty.client() as client:
        await client.register(service, port=80, id="o1", ttl=0)
        (known,) = (await client.resolve(service, consistency="linearizable")).records
        await faulty.state(name)
        await faulty.cut_off(name)
        registry = faulty.up[name].registry

        async def bounded() -> None:
            await wait_until(lambda: faulty.up[name].node.age_ms > 100)
            with pytest.raises(TooStale):
                await registry.unfiltered.resolve(Resolve(service, max_stale_ms=100))

        async def linearizable() -> None:
            with pytest.raises(Unavailable):
                await registry.unfiltered.resolve(Resolve(service, consistency="linearizable"))

        async def write() -> str:
            async with faulty.peer(name) as peer:
                frame_id = peer.request(
                    wire.WRITE, [Register(Instance(service, "o2", "127.1.0.1", 80))]
                )
                return (await peer.fault(frame_id)).code

        default = await registry.unfiltered.resolve(Resolve(service))
        assert default.records == [known]
        code, *_ = await asyncio.gather(write(), linearizable(), bounded())
        assert code in ("unavailable", "timed-out")
        assert (await registry.unfiltered.resolve(Resolve(service))).records[0] == known

        await faulty.heal()
        ids = set(await faulty.versions(faulty.names[-1], service))
        assert ids == {"o1"} or (code == "timed-out" and ids == {"o1", "o2"})
