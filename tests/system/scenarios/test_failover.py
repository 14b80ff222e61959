"""A client soon leaves a node that the cluster has lost, and stays with any other node."""

import asyncio
import math
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from typing import Any

import pytest
from msgspec.structs import replace

import waypost
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Node, Program
from tests.virtual.world import Process
from waypost._base.protocol.native import wire
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._server.api.native import framed_connection, handler
from waypost._server.api.native.requester import Requester
from waypost._server.cluster.client_counts import ClientRebalance
from waypost.errors import LockBusy

pytestmark = pytest.mark.virtual_time

# Each client decides alone, so a few with evenly spread writes behave like thousands.
CROWD = int(os.environ.get("WAYPOST_TEST_CROWD", "10"))

OUTAGE_S = 0.7  # The longest wait for a write while its client leaves a failed node.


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
            self._client = await waypost.connect(self._registry, cache_dir=None).__aenter__()
            entry = await self._client.register("orders", host=self.ip, port=9000 + number)
            self.registrations.append(entry)
        self.tasks = [asyncio.create_task(self._write(number)) for number in range(self._count)]
        yield

    async def _write(self, number: int) -> None:
        entry = self.registrations[number]
        await asyncio.sleep(self._interval_s * number / self._count)
        while True:
            await asyncio.sleep(self._interval_s)
            began_s = self.world.elapsed_s
            await entry.set_health("passing", str(began_s))
            self.slowest_s = max(self.slowest_s, self.world.elapsed_s - began_s)


class Holder(Writers):
    """A provider that also holds a lock."""

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        async with super()._running(), self._client.lock("turn") as self.lock:
            yield


class BusyClient(Holder):
    """A holder that also creates keys, and gets a steady flow of responses."""

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        self.key_count = 0
        async with super()._running():
            self.tasks += map(asyncio.create_task, (self._read(), self._create_keys()))
            yield

    async def _read(self) -> None:
        while True:
            await asyncio.sleep(0.03)
            await self._client.status()

    async def _create_keys(self) -> None:
        """Create keys. A repeated creation would raise ``KeyChanged``, and so end this task."""
        while True:
            await asyncio.sleep(0.1)
            await self._client.put_key(f"made/{self.key_count}", "", revision=0)
            self.key_count += 1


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

    async def start[W: Writers](
        self, node: Node, count: int = 1, interval_s: float = 0.1, client: type[W] = Writers
    ) -> W:
        writers = client(self.deployment.operator_at(node), count, interval_s)
        await writers.start()
        await advance(2)
        self.opened = self.moves = 0
        return writers

    async def pause(self, program: Program, seconds: float) -> None:
        with self.deployment.paused(program):
            await advance(seconds)

    def failed(self, node: Node, fault: str, client: Program) -> AbstractContextManager[None]:
        if fault == "pause":
            return self.deployment.paused(node)
        if fault == "isolation":
            return self.deployment.isolated(node)
        return self.link(node, client, *self.deployment.nodes)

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

    with scene.failed(leader, fault, writers):
        await watch(11)
    await watch(4)

    assert len(listed) == 1
    assert writers.slowest_s < OUTAGE_S
    assert (scene.opened, scene.moves) == (1, 1)
    assert writers.registrations[0].state == "registered"


@pytest.mark.parametrize(
    ("engine", "role", "fault"),
    [
        ("raft", "follower", "pause"),
        ("paxos", "follower", "partition"),
        ("raft", "follower", "isolation"),
        ("raft", "leader", "isolation"),
        ("etcd", "follower", "pause"),
        ("etcd", "follower", "isolation"),
    ],
)
async def test_busy_client_leaves_a_lost_node_with_its_lock_and_writes_once(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, engine: str, role: str, fault: str
) -> None:
    await deployment.start_cluster(engine=engine)
    await advance(2)
    scene = Scene(deployment, monkeypatch)
    node = deployment.leader if role == "leader" else deployment.followers[0]
    writers = await scene.start(node, client=BusyClient)

    with scene.failed(node, fault, writers):
        await advance(1.5)
    await advance(1)  # The node now passes on the writes that it still has.

    assert 0.3 < writers.slowest_s < OUTAGE_S
    assert (scene.opened, scene.moves) == (1, 1)
    assert writers.registrations[0].state == "registered"
    writers.lock.check()
    assert writers.key_count > 30
    assert not any(task.done() for task in writers.tasks)


# The phase decides whether the node's report or its GOING reaches the client first.
@pytest.mark.parametrize(("role", "phase_s"), [("leader", 0.25), ("follower", 0.5)])
async def test_distant_holder_leaves_an_isolated_node_with_one_handshake(
    scene: Scene, role: str, phase_s: float
) -> None:
    deployment = scene.deployment
    node = deployment.leader if role == "leader" else deployment.followers[0]
    holder = await scene.start(node, interval_s=0.2, client=Holder)

    with scene.link(holder, *deployment.nodes, delay_s=0.4, is_steady=True):
        await advance(3 + phase_s)
        with deployment.isolated(node):
            await advance(9)

    assert (scene.opened, scene.moves) == (1, 1)
    holder.lock.check()


async def test_first_lookup_does_not_wait_for_a_frozen_follower(scene: Scene) -> None:
    deployment = scene.deployment
    node = deployment.followers[0]
    await deployment.deploy("orders", replicas=1)

    async with waypost.connect(deployment.operator_at(node), cache_dir=None) as client:
        await client.status()
        await advance(4)  # The connection becomes idle.
        began_s = deployment.world.elapsed_s
        with deployment.paused(node):
            await client.service("orders").ready()

    assert 0.4 < deployment.world.elapsed_s - began_s < OUTAGE_S


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_beside_older_nodes_a_client_leaves_only_a_leader_early(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    deployment = scene.deployment
    node = deployment.leader if role == "leader" else deployment.followers[0]
    welcome = handler._welcome

    def welcome_of_1_2(requester: Requester, hello: wire.Hello) -> wire.Welcome:
        if requester.node.name == node.name:
            return welcome(requester, hello)
        return replace(welcome(requester, hello), knows_contact=False, is_prompt=False)

    monkeypatch.setattr(handler, "_welcome", welcome_of_1_2)
    writers = await scene.start(node)

    await scene.pause(node, 2.6)

    assert scene.moves == 1
    assert writers.slowest_s < OUTAGE_S if role == "leader" else 1.8 < writers.slowest_s < 2.6


async def test_client_stays_while_no_node_has_a_quorum(scene: Scene) -> None:
    leader, followers = scene.deployment.leader, scene.deployment.followers
    writers = await scene.start(leader)

    with scene.deployment.paused(*followers):
        await advance(0.7)
    await advance(3)

    assert writers.slowest_s > 0.55
    assert (scene.opened, scene.moves) == (1, 0)


async def test_client_stays_with_a_node_that_reaches_only_etcd(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deployment.start_cluster(engine="etcd")
    await advance(2)
    scene = Scene(deployment, monkeypatch)
    node, *others = deployment.nodes
    writers = await scene.start(node)

    # A distance that the client cannot measure makes every write cause a question.
    monkeypatch.setattr("waypost._client.link.connection.round_trip_s", lambda _: 0.0)
    with scene.link(node, *others), scene.link(writers, node, delay_s=0.11, is_steady=True):
        await advance(3)

    assert writers.slowest_s > 0.2
    assert (scene.opened, scene.moves) == (0, 0)


async def test_slow_disks_cause_no_connection(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    writers = await scene.start(scene.deployment.followers[0])

    monkeypatch.setattr(Process, "disk_delay_s", lambda _: 0.6)
    await advance(4)

    assert writers.slowest_s > 0.6
    assert (scene.opened, scene.moves) == (0, 0)


async def test_long_request_causes_no_connection(scene: Scene) -> None:
    node = scene.deployment.followers[0]
    await scene.start(node, client=BusyClient)

    async with waypost.connect(scene.deployment.operator_at(node), cache_dir=None) as client:
        with pytest.raises(LockBusy):
            async with client.lock("turn", wait=3):
                pass

    assert (scene.opened, scene.moves) == (1, 1)  # This is the waiter's first connection.


async def test_client_of_a_follower_stays_during_an_election(scene: Scene) -> None:
    writers = await scene.start(scene.deployment.followers[0])

    await scene.pause(scene.deployment.leader, 3)

    assert writers.slowest_s > 0.1
    assert (scene.opened, scene.moves) == (0, 0)


@pytest.mark.parametrize(("round_trip_s", "role"), [(0.1, "leader"), (0.8, "follower")])
async def test_distance_causes_no_connection(scene: Scene, round_trip_s: float, role: str) -> None:
    deployment = scene.deployment
    node = deployment.leader if role == "leader" else deployment.followers[0]
    writers = await scene.start(node)

    with scene.link(writers, *deployment.nodes, delay_s=round_trip_s / 2):
        await advance(15)

    assert writers.slowest_s > round_trip_s
    assert (scene.opened, scene.moves) == (0, 0)


async def test_distant_client_questions_its_node_only_once(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    writers = await scene.start(scene.deployment.followers[0])
    asked_at: list[float] = []
    question = NodeConnection._question

    def count_question(connection: NodeConnection, now: float) -> None:
        asked_at.append(now)
        question(connection, now)

    monkeypatch.setattr(NodeConnection, "_question", count_question)
    with scene.link(writers, *scene.deployment.nodes, delay_s=0.125, is_steady=True):
        await advance(3)

    assert writers.slowest_s > 0.25
    assert len(asked_at) == 1  # The client measures the round trip at its first question.


async def test_node_has_not_lost_a_node_that_it_has_never_heard_from(scene: Scene) -> None:
    for node in scene.deployment.nodes:
        assert not await node.server.node.peers.is_lost("stranger")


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


async def test_client_leaves_an_overloaded_leader_that_has_lost_its_peers(scene: Scene) -> None:
    leader = scene.deployment.leader
    writers = await scene.start(leader)

    leader.server.node.ticker._prompt_from_s = math.inf
    await advance(0.5)
    with scene.deployment.isolated(leader):
        await advance(1.5)

    assert 0.9 < writers.slowest_s < 1.3
    assert (scene.opened, scene.moves) == (1, 1)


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


@pytest.mark.parametrize(("role", "moves"), [("follower", 0), ("leader", 3)])
async def test_sudden_stall_moves_the_clients_of_a_crowded_node_only_if_it_leads(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, role: str, moves: int
) -> None:
    monkeypatch.setattr(framed_connection, "UNCROWDED_CONNECTIONS_MAX", 2)
    deployment = scene.deployment
    node = deployment.leader if role == "leader" else deployment.followers[0]
    writers = await scene.start(node, 3)

    await scene.pause(node, 1.5)
    await advance(0.5)

    assert writers.slowest_s > 0.3
    assert (scene.opened, scene.moves) == (moves, moves)
