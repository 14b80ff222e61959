"""A cluster of real processes loses no write when its leader gets SIGKILL or SIGTERM."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.process_cluster import ClusterProcesses, linearizable
from tests.support.writer import Writer


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path) as processes:
        yield processes


async def test_acknowledged_writes_survive_leader_failure(
    cluster: ClusterProcesses,
) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster.addresses)
    await writer.wait_for_writes(50)

    leader.kill()
    await writer.wait_for_writes(50)
    await asyncio.to_thread(leader.start)
    await writer.wait_for_writes(20)
    await writer.stop()

    for node in cluster.nodes.values():
        assert await linearizable(node.address, "load") >= set(writer.acknowledged)


async def test_stopped_leader_exits_cleanly_and_is_replaced(cluster: ClusterProcesses) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster.addresses)
    await writer.wait_for_writes(20)

    assert (await asyncio.to_thread(leader.stop)).code == 0
    await writer.wait_for_writes(20)
    await writer.stop()

    successor = await cluster.leader()
    assert successor is not leader
    assert await linearizable(successor.address, "load") >= set(writer.acknowledged)
