"""The holder of a lock loses power together with the node that it uses."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

import waypost
from tests.support.waiting import wait_until
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Program
from waypost._base.protocol.access.identities import Grants

pytestmark = pytest.mark.virtual_time


class Candidate(Program):
    """A program that keeps the lock once it has it."""

    def __init__(self, name: str, registry: str) -> None:
        super().__init__(name)
        self._registry = registry
        self.token = 0

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        self._task = asyncio.create_task(self._lead())
        yield

    async def _lead(self) -> None:
        async with (
            waypost.connect(self._registry, cache_dir=None) as client,
            client.lock("shop/report") as lock,
        ):
            self.token = lock.token
            await asyncio.Event().wait()


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize("is_leader", [True, False])
async def test_successor_runs_within_15_s(
    deployment: Deployment, engine: str, is_leader: bool
) -> None:
    await deployment.start_cluster(engine=engine)
    registry = await deployment.identity("report", Grants(keys=("shop/",)))
    node = deployment.leader if is_leader else deployment.followers[0]
    # On virtual time a program starts at once, and could overtake the entry of its own token.
    await wait_until(lambda: "report" in node.server.node.catalog.identities.by_name)
    holder = Candidate("holder", registry)
    other_machines = [other.machine for other in deployment.nodes if other is not node]
    deployment.world.network.cut([holder.machine], other_machines)
    await holder.start()
    await wait_until(lambda: holder.token)
    others = [Candidate(name, registry) for name in ("second", "third")]
    for other in others:
        await other.start()
    await advance(5.1)

    died_s = deployment.world.elapsed_s
    deployment.world.cut_power(node.machine)
    deployment.world.cut_power(holder.machine)
    (token,) = await wait_until(lambda: [other.token for other in others if other.token])

    assert 11 <= deployment.world.elapsed_s - died_s <= 15
    assert token > holder.token
