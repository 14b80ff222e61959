"""On every engine, a lock's lease lasts for its TTL and little longer, whatever its node does."""

import asyncio
from pathlib import Path

import pytest

from tests.support import access, clusters
from tests.support.locks import Contender
from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import REPLICATED, WITH_LEADER, Engine, on
from waypost._base.protocol.native.commands import Attach, Command, Expire
from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._server.registry.sessions.lost_nodes import MOVED_MIN

pytestmark = pytest.mark.grants("keys")

SUCCESSION_S = 15


@on(REPLICATED)
async def test_lock_passes_between_nodes(cluster: Cluster, service: str) -> None:
    a, b, c = cluster.up.values()
    first, second = Contender(f"/{service}"), Contender(f"/{service}")

    token = await first.send(a, "acquire")
    assert await second.send(b, "acquire") == 0
    assert [await first.send(server, "renew") for server in (a, c, a, a)] == [token] * 4
    await first.send(c, "release")

    assert await second.send(b, "acquire") > token > 0
    assert await first.send(a, "renew") == 0
    await second.send(b, "release")


@on(WITH_LEADER)
@pytest.mark.parametrize(
    ("role", "event"),
    [("leader", ""), ("follower", ""), ("leader", "restart"), ("follower", "migration")],
)
async def test_successor_follows_a_holder_that_dies_with_its_node(
    faulty: Cluster, role: str, event: str
) -> None:
    leader = await faulty.leader()
    name = leader if role == "leader" else faulty.after(leader)
    other = faulty.up[faulty.after(name)]
    holder = Contender()
    sessions = [f"s-{number}" for number in range(MOVED_MIN if event == "migration" else 0)]

    async def attach_sessions(node: str) -> None:
        commands: list[Command] = [Attach(session, node, 60_000, 0) for session in sessions]
        with access.as_node():
            await other.node.write_own(commands)

    if sessions:
        await attach_sessions(name)
    assert await holder.send(faulty.up[name], "acquire")
    await faulty.kill(name)
    succession = asyncio.create_task(Contender().succeed(other, holder))
    await asyncio.sleep(8)
    if event == "restart":
        await faulty.launch(name)
    if sessions:
        await attach_sessions(other.node.name)

    assert LOCK_TTL_S <= await succession <= LOCK_TTL_S + 2


@on(WITH_LEADER)
async def test_successor_follows_a_holder_that_dies_with_its_learner(
    engine: Engine, tmp_path: Path
) -> None:
    async with clusters.Cluster(tmp_path, spares="d", engine=engine.name) as cluster:
        await cluster.start()
        await cluster.start("d", seeds=(cluster.addresses["a"],), follows_only=True)
        holder = Contender()
        token = await holder.send(cluster.up["d"], "acquire")
        for _ in range(SUCCESSION_S):
            await asyncio.sleep(1)
            assert await holder.send(cluster.up["d"], "renew") == token > 0

        await cluster.kill("d")

        assert LOCK_TTL_S <= await Contender().succeed(cluster.up["a"], holder) <= SUCCESSION_S


@on(WITH_LEADER)
async def test_expiry_in_flight_does_not_end_a_lease_that_is_confirmed_after_a_gap(
    cluster: Cluster,
) -> None:
    server = cluster.up["a"]
    holder = Contender()
    token = await holder.send(server, "acquire")
    await holder.send(server, "renew")
    (lease,) = server.node.catalog.sessions
    await holder.send(server, "renew")
    assert list(server.node.catalog.sessions) == [lease]  # A prompt renewal writes nothing.

    await asyncio.sleep(3)
    assert await holder.send(server, "renew") == token
    with access.as_node():
        await server.node.write_own([Expire(lease.id, lease.attachment)])

    assert await holder.send(server, "renew") == token


@on(WITH_LEADER)
async def test_renewal_at_a_node_that_has_missed_a_move_restarts_the_lease(
    cluster: Cluster,
) -> None:
    leader = await cluster.leader()
    server = cluster.up[cluster.after(leader)]
    holder = Contender()
    await holder.send(server, "acquire")
    await holder.send(server, "renew")

    await holder.send(cluster.up[leader], "renew")
    await holder.send(server, "renew")

    await wait_until(lambda: server.node.catalog.sessions.count_of_node(server.node.name))
    assert LOCK_TTL_S <= await Contender().succeed(server, holder) <= LOCK_TTL_S + 1
