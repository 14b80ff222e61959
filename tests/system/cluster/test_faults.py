"""The fault of one member under load causes no lost write, stale read or failed request."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.process_cluster import request
from tests.support.waiting import wait_until
from tests.system.processes.steady_load import SteadyLoad, describe_verdict
from tests.virtual.programs import Node
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._server.cluster.node_config import NodeConfig

pytestmark = pytest.mark.virtual_time

FAULT_S = 3
"""Long enough for an election, and for an isolated node to notice that it has no quorum."""


@pytest.fixture(params=["raft", pytest.param("paxos", marks=pytest.mark.prove)])
async def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> list[Node]:
    nodes = [Node(name) for name in "abc"]
    for node in nodes:
        node.config = NodeConfig(
            name=node.name,
            address=node.address,
            data_dir=str(tmp_path / node.name),
            initial_cluster={each.name: each.address for each in nodes},
            engine=request.param,
        )
    await asyncio.gather(*(node.start() for node in nodes))
    return nodes


@asynccontextmanager
async def checked_load(nodes: list[Node]) -> AsyncIterator[SteadyLoad]:
    """Send requests during the block, and then check their history."""
    addresses = [node.address for node in nodes]
    load = SteadyLoad(addresses, seed=nodes[0].world.seed)
    await load.wait_for_responses(200)
    yield load
    await leader_of(nodes)
    await load.wait_for_responses(100)
    await load.stop()
    assert len(load.operations) == load.sent, load.failed
    assert len(load.kinds()) == 4
    await load.read_all_services(addresses)
    assert load.failed == []
    assert describe_verdict(load.check_history()) == "ok"


async def leader_of(nodes: list[Node]) -> Node:
    """Wait until all nodes follow the same leader, and return it."""

    def agreed_leader() -> Node | None:
        names = {node.server.node.leader for node in nodes}
        return next((node for node in nodes if names == {node.name}), None)

    return await wait_until(agreed_leader)


async def outlast_fault(load: SteadyLoad) -> None:
    """Let a fault last, and check that linearizable requests succeed despite it."""
    await asyncio.sleep(FAULT_S)
    before_ns = load.last_linearizable_ns()
    await wait_until(lambda: load.last_linearizable_ns() > before_ns)


async def test_leader_faults_fail_no_request(nodes: list[Node]) -> None:
    async with checked_load(nodes) as load:
        leader = await leader_of(nodes)
        state = await request(leader.address, ClusterRequest("transfer"))
        assert state.leader != leader.name
        await load.wait_for_responses(100)

        (leader := await leader_of(nodes)).process.kill()
        await outlast_fault(load)
        await leader.start()

        (leader := await leader_of(nodes)).process.pause()
        await outlast_fault(load)
        leader.process.resume()


async def test_partitioned_leader_serves_no_stale_read(nodes: list[Node]) -> None:
    async with checked_load(nodes) as load:
        for clients in ([], ["test"]):
            leader = await leader_of(nodes)
            link = leader.world.network.cut([leader.name], [*"abc", *clients])
            await outlast_fault(load)
            link.repair()
            await outlast_fault(load)  # TCP retransmits only after a backoff.


async def test_wiped_members_fail_no_request(nodes: list[Node]) -> None:
    async def epochs() -> list[int]:
        return [(await request(node.address, ClusterRequest("status"))).epoch for node in nodes]

    async def is_replaced() -> bool:
        return min(await epochs()) > old_epoch

    async with checked_load(nodes) as load:
        for is_leader in (False, True):
            leader, old_epoch = await leader_of(nodes), max(await epochs())
            victim = next(node for node in nodes if (node is leader) == is_leader)
            victim.process.kill()
            shutil.rmtree(victim.config.data_dir)
            await outlast_fault(load)
            await victim.start()
            await wait_until(is_replaced)
            await load.wait_for_responses(100)
