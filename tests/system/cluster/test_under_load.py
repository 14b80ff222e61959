"""A cluster loses no write while its members or its engine change."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.process_cluster import linearizable, request
from tests.support.writer import Writer
from waypost._base.protocol.native.admin_wire import ClusterRequest

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.start()
        yield cluster


async def test_wiped_member_rejoins_and_new_node_joins(cluster: Cluster) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster.addresses.values())
    await writer.wait_for_writes(20)
    lost = next(name for name in cluster.up if name != leader)
    before = await cluster.request("status")

    await cluster.kill(lost)
    shutil.rmtree(cluster.directory / lost)
    await cluster.start(lost)

    await cluster.wait_for_status(
        lambda state: state.epoch > before.epoch, "the wiped node has replaced its old member"
    )
    await cluster.wait_for_voters("abc")
    after = await cluster.request("status")
    assert {each.nid for each in after.members} != {each.nid for each in before.members}

    await cluster.start("d", seeds=(cluster.addresses[leader],))
    await cluster.wait_for_voters("abcd")
    await writer.wait_for_writes(20)
    await writer.stop()
    assert all(each.role != "away" for each in (await cluster.request("status")).members)
    for name in ("d", lost):
        assert await linearizable(cluster.addresses[name], "load") >= set(writer.acknowledged)


async def test_engine_switch_under_load_loses_no_write(cluster: Cluster) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster.addresses.values())
    await writer.wait_for_writes(20)

    for engine in ("paxos", "raft"):
        state = await request(cluster.addresses[leader], ClusterRequest("switch", engine=engine))
        assert state.engine == engine
        await writer.wait_for_writes(20)
    await writer.stop()

    for node in cluster.up.values():
        assert await linearizable(node.native_address, "load") >= set(writer.acknowledged)
