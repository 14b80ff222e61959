"""Contract tests for stopping, crashing and restarting one node or all nodes."""

import asyncio
from itertools import count

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import DURABLE, ENGINES, REPLICATED, WITH_LEADER, on
from tests.system.contract.watches import client_watch
from waypost._client.registry import Registry


@on(DURABLE)
async def test_acknowledged_writes_survive_a_crash_of_all_nodes(
    faulty: Cluster, service: str
) -> None:
    await asyncio.gather(*(write_some(faulty, name, service) for name in faulty.names))
    before = await faulty.state(faulty.names[0])
    revision = faulty.status(faulty.names[0]).revision
    cluster_id = faulty.status(faulty.names[0]).cluster

    await faulty.kill(*faulty.names)
    await faulty.start()

    for name in faulty.names:
        after = await faulty.state(name)
        records = {key: record for key, record in after.items() if key[0] == service}
        assert records == {key: record for key, record in before.items() if key[0] == service}
        assert len(records) == 20 * len(faulty.names)
        assert faulty.status(name).revision >= revision
        assert faulty.status(name).cluster == cluster_id


@on(DURABLE)
async def test_revisions_keep_increasing_after_a_restart(faulty: Cluster, service: str) -> None:
    revisions = []
    async with faulty.client() as client:
        for turn in range(2):
            registered = await client.register(service, port=80, id=f"o{turn}", ttl=0)
            result = await client.resolve(service, consistency="linearizable")
            revisions += [r.revision for r in result.records if r.instance == registered.instance]
            await faulty.stop()
            await faulty.start()
    assert revisions == sorted(set(revisions))
    assert len(revisions) == 2


@on([engine for engine in ENGINES if not engine.is_durable])
async def test_providers_repopulate_an_in_memory_registry_after_restart(
    faulty: Cluster, service: str
) -> None:
    async with faulty.client() as provider, faulty.client() as consumer:
        registered = await provider.register(service, port=80, id="o1")
        before = faulty.status(faulty.names[0]).cluster
        async with client_watch(consumer, service) as recorder:
            await recorder.next_of("up")
            await faulty.stop()
            await faulty.start()
            await registered.update(version="2")
            while recorder.changes[-1].record.instance.version != "2":
                await recorder.next()
            assert "down" not in recorder.kinds
        assert faulty.status(faulty.names[0]).cluster != before


@on(REPLICATED)
async def test_restarted_node_catches_up(faulty: Cluster, service: str) -> None:
    away = faulty.names[-1]
    await faulty.kill(away)
    await write_some(faulty, faulty.names[0], service)
    await faulty.start(away)

    restarted, other = await faulty.state(away), await faulty.state(faulty.names[0])
    assert restarted == other
    assert len([key for key in restarted if key[0] == service]) == 20


@on(REPLICATED)
async def test_no_write_fails_when_the_leader_is_lost(faulty: Cluster, service: str) -> None:
    async with (
        faulty.client() as writer,
        faulty.client() as consumer,
        client_watch(consumer, service) as recorder,
    ):
        acknowledged: list[str] = []
        writing = asyncio.create_task(keep_writing(writer, service, acknowledged))
        await wait_for_writes(acknowledged, writing)
        lost = faulty.leader_or_any()
        await faulty.kill(lost)
        await wait_for_writes(acknowledged, writing)
        await faulty.start(lost)
        await wait_for_writes(acknowledged, writing)
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)

        await recorder.next_of("up", acknowledged[-1])
        assert set(acknowledged) <= set(await faulty.versions(lost, service))
        changes = [change.record.instance.id for change in recorder.changes]
        assert len(changes) == len(set(changes)), "an instance came up twice"
        assert [each for each in changes if each in acknowledged] == acknowledged


@on(REPLICATED)
async def test_rolling_restart_is_invisible_to_clients(faulty: Cluster, service: str) -> None:
    async with faulty.client() as provider, faulty.client() as writer, faulty.client() as consumer:
        registered = await provider.register(service, port=80, id="o1")
        async with client_watch(consumer, service) as recorder:
            await recorder.next_of("up")
            acknowledged: list[str] = []
            other = f"{service}-others"
            writing = asyncio.create_task(keep_writing(writer, other, acknowledged))
            for name in faulty.names:
                await wait_for_writes(acknowledged, writing)
                await faulty.stop(name)
                await wait_for_writes(acknowledged, writing)
                await faulty.start(name)
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)
            await registered.update(version="2")
            await recorder.next_of("changed")

            assert recorder.kinds == ["up", "changed"], "the instance was suspect or removed"
            assert set(acknowledged) <= set(await faulty.versions(faulty.names[0], other))


@on(WITH_LEADER)
async def test_stopping_leader_transfers_leadership_first(faulty: Cluster, service: str) -> None:
    lost = faulty.leader_or_any()
    others = [faulty.up[name].node for name in faulty.names if name != lost]
    await faulty.up[lost].node.hand_over()
    assert faulty.up[lost].node.leader != lost
    assert any(node.leader not in ("", lost) for node in others)
    await faulty.stop(lost)


async def write_some(faulty: Cluster, name: str, service: str) -> None:
    async with faulty.peer(name) as peer:
        for turn in range(20):
            await peer.register(service, f"{name}{turn}", version=str(turn))


async def keep_writing(client: Registry, service: str, acknowledged: list[str]) -> None:
    for turn in count():
        await client.register(service, port=80, id=f"o{turn}", ttl=0)
        acknowledged.append(f"o{turn}")


async def wait_for_writes(acknowledged: list[str], writing: asyncio.Task[None]) -> None:
    """Wait until ten more writes are acknowledged."""
    target = len(acknowledged) + 10
    await wait_until(lambda: len(acknowledged) >= target or writing.done())
    assert not writing.done(), writing.result()
