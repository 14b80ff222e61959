"""Tests for a cluster of real processes while members crash, join and leave."""

import asyncio
import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.process_cluster import ClusterProcesses, RawConnection, linearizable, request
from tests.support.waiting import wait_until
from waypost._protocol import wire
from waypost._protocol.commands import Register
from waypost._protocol.wire import ClusterRequest
from waypost.errors import WaypostError
from waypost.model import Instance

ATTEMPT_TIMEOUT_S = 3
"""After this time, the writer tries the next node."""
PACE_S = 0.01
"""The pause between two writes, which leaves most of the CPU to the nodes."""


class Writer:
    """A client that registers one instance after another, and moves to the next node on failure.

    A write without a response is repeated with the same client id and frame id.
    """

    def __init__(self, cluster: ClusterProcesses) -> None:
        self.acknowledged: list[str] = []
        self._cluster = cluster
        self._client_id = secrets.token_hex(8)
        self._failures = 0
        self._connection: RawConnection | None = None
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        self._disconnect()

    async def wait_for_writes(self, count: int) -> None:
        total = len(self.acknowledged) + count
        await wait_until(
            lambda: len(self.acknowledged) >= total or self._task.done(),
            f"{count} more writes are acknowledged",
        )
        if self._task.done():
            self._task.result()

    async def _run(self) -> None:
        while True:
            number = len(self.acknowledged) + 1
            try:
                await self._register(number)
            except (OSError, WaypostError):
                self._disconnect()
                self._failures += 1
            await asyncio.sleep(PACE_S)

    async def _register(self, number: int) -> None:
        instance = Instance("load", f"i-{number}", "127.1.0.1", 8000)
        async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
            if self._connection is None:
                addresses = self._cluster.addresses
                address = addresses[self._failures % len(addresses)]
                self._connection = await RawConnection.open(address, self._client_id)
            write = wire.encode([Register(instance)])
            response = await self._connection.request(wire.WRITE, number + 1, write)
        (outcome,) = wire.decode_outcomes(response).outcomes
        assert isinstance(outcome, int), outcome
        self.acknowledged.append(instance.id)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path) as processes:
        yield processes


async def test_acknowledged_writes_survive_leader_failure(
    cluster: ClusterProcesses,
) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster)
    await writer.wait_for_writes(50)

    leader.kill()
    await writer.wait_for_writes(50)
    await asyncio.to_thread(leader.start)
    await writer.wait_for_writes(20)
    await writer.stop()

    for node in cluster.nodes.values():
        assert await linearizable(node.address, "load") >= set(writer.acknowledged)


async def test_wiped_member_rejoins_and_new_node_joins(
    cluster: ClusterProcesses,
) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster)
    await writer.wait_for_writes(20)
    lost = next(node for node in cluster.nodes.values() if node is not leader)
    before = await cluster.wait_for_members("abc")

    lost.kill()
    lost.wipe()
    await asyncio.to_thread(lost.start)

    async def state_in_later_epoch() -> wire.ClusterState | None:
        state = await cluster.wait_for_members("abc")
        return state if state.epoch > before.epoch else None

    after = await wait_until(state_in_later_epoch, "the wiped node has replaced its old member")
    assert {each.nid for each in after.members} != {each.nid for each in before.members}

    joined = await asyncio.to_thread(cluster.join, "d", leader)
    await cluster.wait_for_members("abcd")
    await writer.wait_for_writes(20)
    await writer.stop()
    assert await linearizable(joined.address, "load") >= set(writer.acknowledged)
    assert await linearizable(lost.address, "load") >= set(writer.acknowledged)


async def test_engine_switch_under_load_loses_no_write(
    cluster: ClusterProcesses,
) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster)
    await writer.wait_for_writes(20)

    for engine in ("paxos", "raft"):
        state = await request(leader.address, ClusterRequest("switch", engine=engine))
        assert state.engine == engine
        await writer.wait_for_writes(20)
    await writer.stop()

    for node in cluster.nodes.values():
        assert await linearizable(node.address, "load") >= set(writer.acknowledged)


async def test_stopped_leader_exits_cleanly_and_is_replaced(cluster: ClusterProcesses) -> None:
    leader = await cluster.leader()
    writer = Writer(cluster)
    await writer.wait_for_writes(20)

    assert (await asyncio.to_thread(leader.stop)).code == 0
    await writer.wait_for_writes(20)
    await writer.stop()

    successor = await cluster.leader()
    assert successor is not leader
    assert await linearizable(successor.address, "load") >= set(writer.acknowledged)
