"""A cluster of real processes loses no write when its leader gets SIGKILL or SIGTERM."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.etcd import start_three
from tests.support.process_cluster import ClusterProcesses, linearizable
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until
from tests.support.writer import Writer


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path, "--engine", getattr(request, "param", "raft")) as processes:
        yield processes


@pytest.mark.parametrize("cluster", ["raft", "paxos"], indirect=True)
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


async def test_acknowledged_writes_survive_the_loss_of_the_etcd_leader(tmp_path: Path) -> None:
    with ExitStack() as stack:
        for member in (members := start_three(tmp_path)):
            stack.callback(member.stop)
        endpoints = ",".join(member.endpoint for member in members)
        a, b = (stack.enter_context(NodeProcess("--etcd", endpoints, name=name)) for name in "ab")
        writer = Writer([a.address, b.address])
        await writer.wait_for_writes(50)

        leaders = await wait_until(lambda: [each for each in members if each.is_leader])
        leaders[0].kill()
        a.kill()
        await writer.wait_for_writes(50)
        await writer.stop()

        assert await linearizable(b.address, "load") >= set(writer.acknowledged)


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
