"""A client leaves a failed leader early, and leaves no other node sooner because of that."""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import pytest

import waypost
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Node, Program
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._client.admin import request_cluster
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._server.cluster.client_counts import ClientRebalance

pytestmark = pytest.mark.virtual_time

# Each client decides alone, so a few with evenly spread writes behave like thousands.
CROWD = int(os.environ.get("WAYPOST_TEST_CROWD", "10"))


class Writers(Program):
    """Providers at one node, each of which has its own client and writes at regular intervals."""

    def __init__(self, registry: str, count: int, interval_s: float) -> None:
        super().__init__("writers")
        self._registry, self._count, self._interval_s = registry, count, interval_s
        self.registrations: list[waypost.Registration] = []
        self.slowest_s = 0.0

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        for number in range(self._count):
            client = await waypost.connect(self._registry, cache_dir=None).__aenter__()
            entry = await client.register("orders", host=self.ip, port=9000 + number)
            self.registrations.append(entry)
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(self._count)]
        yield

    async def _write(self, number: int) -> None:
        entry = self.registrations[number]
        await asyncio.sleep(self._interval_s * number / self._count)
        while True:
            await asyncio.sleep(self._interval_s)
            began_s = self.world.elapsed_s
            await entry.set_health("passing", str(began_s))
            self.slowest_s = max(self.slowest_s, self.world.elapsed_s - began_s)


class Scene:
    """A secured cluster, which counts the connections and moves of the writers."""

    def __init__(self, deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
        self.deployment = deployment
        self.opened = self.moves = 0
        open_connection, use = Channel._open_connection, Channel._use

        async def count_opened(*arguments: Any) -> NodeConnection:
            self.opened += 1
            return await open_connection(*arguments)

        def count_moves(own: Channel, connection: NodeConnection) -> None:
            self.moves += 1
            use(own, connection)

        monkeypatch.setattr(Channel, "_open_connection", count_opened)
        monkeypatch.setattr(Channel, "_use", count_moves)
        # Stay on the chosen node, although it has more than its share of the clients.
        monkeypatch.setattr(Channel, "_spread", lambda *_: None)
        monkeypatch.setattr(ClientRebalance, "due", lambda *_: [])

    async def start(self, node: Node, count: int = 1, interval_s: float = 0.1) -> Writers:
        writers = Writers(self.deployment.operator_at(node), count, interval_s)
        await writers.start()
        await advance(2)
        self.opened = self.moves = 0
        return writers

    async def pause(self, program: Program, seconds: float) -> None:
        with self.deployment.paused(program):
            await advance(seconds)

    @contextmanager
    def link(self, one: Program, *others: Program, **options: Any) -> Iterator[None]:
        machines = [each.machine for each in others]
        fault = self.deployment.world.network.cut([one.machine], machines, **options)
        yield
        fault.repair()


@pytest.fixture
async def scene(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> Scene:
    await deployment.start_cluster()
    await advance(2)
    return Scene(deployment, monkeypatch)


@pytest.mark.parametrize("fault", ["pause", "partition"])
async def test_provider_leaves_a_failed_leader_and_is_never_suspect(
    scene: Scene, fault: str
) -> None:
    deployment = scene.deployment
    leader, followers = deployment.leader, deployment.followers
    writers = await scene.start(leader)
    listed = leader.instances("orders")

    async def watch(seconds: int) -> None:
        for _ in range(seconds * 50):
            await advance(0.02)
            assert [each.instances("orders") for each in followers] == [listed, listed]

    is_paused = fault == "pause"
    with deployment.paused(leader) if is_paused else scene.link(leader, writers, *followers):
        await watch(11)
    await watch(4)

    assert len(listed) == 1
    assert writers.slowest_s < 0.8
    assert (scene.opened, scene.moves) == (1, 1)
    assert writers.registrations[0].state == "registered"


async def test_client_learns_that_its_node_has_become_the_leader(scene: Scene) -> None:
    deployment = scene.deployment
    node = deployment.followers[0]
    writers = await scene.start(node, interval_s=0.5)
    await request_cluster(deployment.operator_at(node), ClusterRequest("transfer", node.name))
    await advance(2)
    assert deployment.leader is node
    writers.slowest_s = 0

    await scene.pause(node, 3)

    assert scene.moves == 1
    assert 0 < writers.slowest_s < 0.8


async def test_slow_write_does_not_make_a_client_leave_a_node_that_answers(scene: Scene) -> None:
    leader, followers = scene.deployment.leader, scene.deployment.followers
    writers = await scene.start(leader)

    with scene.deployment.paused(*followers):
        await advance(0.7)
    await advance(3)

    assert writers.slowest_s > 0.55
    assert (scene.opened, scene.moves) == (0, 0)


async def test_client_of_a_follower_stays_during_an_election(scene: Scene) -> None:
    writers = await scene.start(scene.deployment.followers[0])

    await scene.pause(scene.deployment.leader, 3)

    assert writers.slowest_s > 0.1
    assert (scene.opened, scene.moves) == (0, 0)


async def test_round_trip_of_100_ms_causes_no_connection(scene: Scene) -> None:
    writers = await scene.start(scene.deployment.leader)

    with scene.link(writers, *scene.deployment.nodes, delay_s=0.05):
        await advance(15)

    assert writers.slowest_s > 0.1
    assert (scene.opened, scene.moves) == (0, 0)


async def test_stalled_client_does_not_blame_the_leader(scene: Scene) -> None:
    writers = await scene.start(scene.deployment.leader, interval_s=0.01)

    with scene.link(writers, *scene.deployment.nodes, delay_s=0.02):
        for tenths in range(3, 30, 2):
            await scene.pause(writers, tenths / 10)
            await advance(0.13)

    assert (scene.opened, scene.moves) == (0, 0)


async def test_client_stays_with_a_late_leader_that_still_leads(scene: Scene) -> None:
    leader = scene.deployment.leader
    writers = await scene.start(leader)

    for _ in range(5):
        with scene.link(writers, leader):
            await advance(1.2)
        await advance(2)

    assert writers.slowest_s > 1
    assert (scene.opened, scene.moves) == (1, 0)


async def test_silence_of_the_previous_node_does_not_cause_a_second_move(scene: Scene) -> None:
    deployment = scene.deployment
    leader, followers = deployment.leader, deployment.followers
    writers = await scene.start(leader)

    # The old connection stays open until the distant node has responded.
    with scene.link(writers, *followers, delay_s=0.3):
        await scene.pause(leader, 12)

    assert scene.moves == 1


async def test_client_with_a_single_node_waits_for_it(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deployment.start_cluster("a")
    scene = Scene(deployment, monkeypatch)
    writers = await scene.start(deployment.leader)

    await scene.pause(deployment.leader, 3)
    await advance(1)

    assert writers.slowest_s > 2.5
    assert (scene.opened, scene.moves) == (0, 0)


async def test_clients_stay_with_a_slow_node_that_has_just_lost_the_lead(scene: Scene) -> None:
    deployment = scene.deployment
    node, successor = deployment.leader, deployment.followers[0]
    writers = await scene.start(node, CROWD, interval_s=0.2)

    # The pause begins before a periodic check would report the new role.
    await request_cluster(deployment.operator_at(node), ClusterRequest("transfer", successor.name))
    await advance(0.1)
    await scene.pause(node, 1.5)
    await advance(1)

    assert writers.slowest_s > 1
    assert (scene.opened, scene.moves) == (0, 0)


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_overloaded_node_causes_no_storm(scene: Scene, role: str) -> None:
    deployment = scene.deployment
    node = deployment.leader if role == "leader" else deployment.followers[0]
    writers = await scene.start(node, CROWD, interval_s=1)

    # The node works only in short bursts, whose distance grows as its queues do.
    for pause_s in (0.1, 0.2, 0.4, 0.8, 1.2, 1.2):
        for _ in range(round(1.5 / pause_s)):
            await scene.pause(node, pause_s)
            await advance(0.03)
    await advance(2)

    assert writers.slowest_s > 0.8
    assert (scene.opened, scene.moves) == (0, 0)
