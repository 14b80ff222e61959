"""A node on a simulated disk retains acknowledged writes, and reports disk failures."""

import asyncio
import errno
import random
import threading
from unittest.mock import Mock

import msgspec
import pytest

from simulator.simdisk import SimDisk
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.agent_wire import AgentReport
from waypost._base.protocol.native.commands import (
    ActFor,
    Attach,
    Command,
    Deregister,
    Expire,
    PutIdentity,
    PutKey,
    Register,
    SetHealth,
    encode_part,
)
from waypost._base.protocol.native.wire import Resolve
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.engine import state_snapshots
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.features.agents.machines import Machines
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.operations.writer import write_for
from waypost._server.registry.writes.full_disk import Reserve
from waypost._server.registry.writes.replica import Replica
from waypost.errors import ReadOnly, TimedOut, WaypostError
from waypost.model import Instance
from waypost.model._limits import COMMANDS_PER_WRITE_MAX

pytestmark = pytest.mark.slow

CONFIG = NodeConfig(name="a")


class DiskNode:
    """A node on a simulated disk that can be stopped and opened again."""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk
        self.failures: list[BaseException] = []
        self.node: Node
        self.registry: NodeRegistry

    async def open(self, *, accept_data_loss: bool = False) -> None:
        config = NodeConfig(name="a", accept_data_loss=accept_data_loss)
        self.node = await open_node(config, disk=self.disk, on_fatal=self.failures.append)
        self.registry = NodeRegistry(self.node)

    async def register(self, n: int, version: str = "1") -> None:
        instance = Instance("orders", f"o-{n}", "10.0.0.1", 8000 + n, version=version)
        await self.registry.register(instance, ttl_ms=0)

    async def state(self) -> dict[str, str]:
        result = await self.registry.unfiltered.resolve(Resolve("orders"))
        return {r.instance.id: r.instance.version for r in result.records}

    @property
    def engine(self) -> MemberEngine:
        assert isinstance(self.node.engine, MemberEngine)
        return self.node.engine


async def test_acknowledged_writes_survive_a_restart() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    for n in range(5):
        await harness.register(n)
    revision = harness.node.revision
    await harness.node.stop()

    await harness.open()

    assert await harness.state() == {f"o-{n}": "1" for n in range(5)}
    assert harness.node.revision == revision
    await harness.node.stop()


@pytest.mark.parametrize("seed", range(20))
async def test_acknowledged_writes_survive_a_power_loss(seed: int) -> None:
    harness = DiskNode(SimDisk())
    rng = random.Random(seed)
    await harness.open()
    acknowledged: dict[str, int] = {}
    for version in range(rng.randrange(1, 40)):
        n = rng.randrange(4)
        await harness.register(n, str(version))
        acknowledged[f"o-{n}"] = version
        if rng.random() < 0.1:
            await harness.engine.snapshot()
    unfinished = asyncio.ensure_future(harness.register(9, "9"))
    await asyncio.sleep(0)
    await harness.node.stop()
    harness.disk.crash(rng.randrange)
    await asyncio.gather(unfinished, return_exceptions=True)

    await harness.open()

    state = await harness.state()
    for name, version in acknowledged.items():
        assert int(state[name]) >= version
    await harness.node.stop()


async def test_failed_fsync_stops_the_node_without_acknowledging() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    harness.disk.fail("sync")

    write = asyncio.ensure_future(harness.register(2))
    await wait_until(lambda: harness.failures, "the node has failed")
    with pytest.raises(TimedOut, match="may or may not have been saved"):
        await write
    with pytest.raises(ReadOnly, match="restart it"):
        await harness.register(3)
    assert harness.node.is_ready() == (
        False,
        "This node has failed and is read-only. Check its log and restart it.",
    )
    assert await harness.state() == {"o-1": "1"}
    await harness.node.stop()


async def test_unknown_command_stops_the_node_before_it_is_applied() -> None:
    unknown = msgspec.msgpack.encode([1, [[[200, "orders", "o-2"]]]])  # No command has tag 200.

    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    revision = harness.node.revision
    harness.engine.append(unknown, 0)  # A newer node could have proposed this.
    await wait_until(lambda: harness.failures, "the node has failed")
    assert "Upgrade this node" in str(harness.failures[0])
    with pytest.raises(ReadOnly, match="restart it"):
        await harness.register(3)
    assert (await harness.state(), harness.engine.applied) == ({"o-1": "1"}, revision)
    await harness.node.stop()

    harness.failures.clear()
    await harness.open()  # The same build fails again.
    assert [f"Log entry {revision + 1} " in str(each) for each in harness.failures] == [True]
    await harness.node.stop()


async def test_failed_core_assertion_stops_the_node() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    with pytest.raises(AssertionError, match="never issued"):
        harness.engine.runner._on_durable(10**9, 0)

    assert [type(each) for each in harness.failures] == [AssertionError]
    with pytest.raises(ReadOnly, match="restart it"):
        await harness.register(2)
    await harness.node.stop()

    await harness.open()
    assert await harness.state() == {"o-1": "1"}
    await harness.node.stop()


async def test_full_disk_makes_the_node_read_only_until_space_is_freed() -> None:
    def large_write(harness: DiskNode) -> list[Command]:
        meta = {f"key-{n}": "x" * 500 for n in range(60)}
        version = str(harness.node.revision)
        return [
            Register(Instance("wide", f"w-{n}", "10.0.0.1", 80, version=version, meta=meta))
            for n in range(100)
        ]

    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    harness.disk.capacity = harness.disk.used
    with pytest.raises(ReadOnly, match="disk is full"):
        while True:  # The writes are large, so they soon fill the preallocated segment.
            await harness.registry.write(large_write(harness))
    assert (await harness.state())["o-1"] == "1"
    assert not harness.node.is_ready()[0]

    harness.disk.capacity = None
    await wait_until(lambda: harness.node.is_ready()[0], "the node is ready")
    await harness.register(2)
    assert (await harness.state())["o-2"] == "1"
    await harness.node.stop()


async def test_restart_loads_the_snapshot_and_later_entries() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    for n in range(10):
        await harness.register(n)
    await harness.engine.snapshot()
    await harness.register(11)
    await harness.node.stop()
    assert [name for name in harness.disk.names() if "snap" in name]

    await harness.open()

    assert len(await harness.state()) == 11
    await harness.node.stop()


async def test_snapshot_excludes_entries_after_its_index() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    applied = harness.engine.applied
    may_sync, is_durable = threading.Event(), threading.Event()

    def delay_sync(operation: str, name: str) -> None:
        if operation == "sync":
            may_sync.wait()

    harness.disk.before = delay_sync
    write = asyncio.ensure_future(harness.register(2))
    await wait_until(lambda: harness.engine.is_busy, "the write is submitted")
    assert harness.engine.runner.disk is not None
    harness.engine.runner.disk._queue.put(is_durable.set)
    may_sync.set()
    is_durable.wait()  # Block the event loop, so that the entry is durable but not yet applied.
    assert harness.engine.applied == applied
    await harness.engine.snapshot()
    await write
    await harness.node.stop()

    await harness.open()

    assert harness.failures == []
    await harness.register(3)
    assert await harness.state() == {"o-1": "1", "o-2": "1", "o-3": "1"}
    await harness.node.stop()


async def test_failed_snapshot_loses_no_data() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    harness.disk.fail("rename")
    with pytest.raises(WaypostError):
        await harness.engine.snapshot()
    await harness.register(2)
    await harness.node.stop()

    await harness.open()

    assert len(await harness.state()) == 2
    await harness.node.stop()


async def test_directory_of_another_node_name_is_rejected() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.node.stop()

    with pytest.raises(WaypostError, match="belongs to node 'a'"):
        await open_node(NodeConfig(name="b"), disk=harness.disk, on_fatal=print)


async def test_linearizable_read_sees_acknowledged_writes() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    for n in range(20):
        await harness.register(n)
        result = await harness.registry.unfiltered.resolve(
            Resolve("orders", consistency="linearizable")
        )
        assert len(result.records) == n + 1
    await harness.node.stop()


async def test_in_memory_node_reports_that_it_is_not_durable() -> None:
    node = await open_node(CONFIG, on_fatal=print)
    registry = NodeRegistry(node)
    await registry.register(Instance("orders", "o-1", "10.0.0.1", 80), ttl_ms=0)
    assert registry.status().durable is False
    await node.stop()


async def test_cluster_time_does_not_go_back_after_a_restart() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    before = harness.node.catalog.now_ms
    await harness.node.stop()
    await harness.open()
    await harness.register(2)
    assert harness.node.catalog.now_ms >= before
    await harness.node.stop()


async def test_slowly_growing_log_is_truncated_after_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_snapshots, "QUIET_LOG_BYTES_MIN", 1)
    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(0)
    snapshots = harness.engine._snapshots
    assert not snapshots.is_due
    assert not snapshots.is_writing

    monkeypatch.setattr(state_snapshots, "QUIET_S", 0.0)

    assert snapshots.is_due
    await harness.node.stop()


async def test_memory_release_after_small_snapshots_is_rate_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release = Mock()
    monkeypatch.setattr(state_snapshots, "_release_free_memory", release)
    harness = DiskNode(SimDisk())
    await harness.open()
    snapshots = harness.engine._snapshots
    snapshots._released_s -= state_snapshots._RELEASE_S

    for number in range(2):
        await harness.register(number)
        await snapshots.begin()
        release.assert_called_once()
    await harness.node.stop()


async def fill_disk(harness: DiskNode) -> None:
    """Fill the disk, and write until the node has noticed."""
    harness.disk.capacity = harness.disk.used
    with pytest.raises(ReadOnly):
        while True:
            await harness.registry.write([PutKey("ballast", b"x" * (256 << 10))])


@pytest.mark.parametrize("restarts", [False, True])
async def test_full_disk_still_removes_crashed_providers(restarts: bool) -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    for name in ("stays", "crashes"):
        instance = Instance("orders", name, "127.0.0.1", 80, version="1")
        await harness.registry.write([Attach(name, "a", 60_000, 1_000), Register(instance, name)])
    await fill_disk(harness)
    if restarts:
        await harness.node.stop()
        await harness.open()
        await wait_until(lambda: not harness.node.is_ready()[0], "the node is read-only")

    session = harness.node.catalog.sessions.find("crashes")
    assert session is not None
    refused, *others = await asyncio.gather(
        harness.registry.write([PutKey("k", b"")]),
        harness.registry.write([Expire("crashes", session.attachment, "lease expired")]),
        harness.registry.write([Attach("stays", "a", 60_000, 1_000)]),
        return_exceptions=True,
    )
    assert isinstance(refused, ReadOnly)
    assert not any(isinstance(outcome, Exception) for outcome in others)
    assert await harness.state() == {"stays": "1"}

    harness.disk.capacity = None
    await wait_until(lambda: harness.node.is_ready()[0], "the node is ready")
    await harness.register(1)
    await harness.node.stop()
    await harness.open()
    assert await harness.state() == {"stays": "1", "o-1": "1"}
    await harness.node.stop()


def test_queued_write_is_charged_to_the_reserve_once() -> None:
    write: list[Command] = [SetHealth("x", "1", "passing", "x" * 50)] * COMMANDS_PER_WRITE_MAX
    part, replica, owner = encode_part(write), Replica(Catalog()), Mock()
    reserve = Reserve(lambda size: size < 2 * 3.5 * len(part))  # Enough for three writes.
    for request_id in range(4):
        replica.offer(part, write, owner, request_id)

    for _ in range(3):
        reserve.ration_open_batch(replica)
        assert replica.has_open_batch
        replica.seal(1)

    assert [call.args[0] for call in owner.failed.call_args_list] == [3]


def test_subjects_share_their_rules_part_of_the_reserve() -> None:
    replica, owner = Replica(Catalog()), Mock()
    for request_id, name in enumerate(["a@guest"] * 3 + ["b@guest", "c@guest", "web"]):
        write = [ActFor(name, 0), *[SetHealth("x", "1", "passing", "x" * 100)] * 100]
        replica.offer(encode_part(write), write, owner, request_id)

    Reserve(lambda size: size < 115_000).ration_open_batch(replica)  # Twice four and a half writes

    assert [call.args[0] for call in owner.failed.call_args_list] == [2, 4]


async def test_full_disk_lets_a_restarted_agent_resume_its_session() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    machines = Machines(harness.registry)
    await machines.join(AgentReport("m1", "127.0.0.1", key=b"old", run="old"))
    await fill_disk(harness)

    assert await machines.join(AgentReport("m1", "127.0.0.1", key=b"new", run="new"))
    await harness.node.stop()


async def test_one_identity_cannot_use_up_the_reserve_of_a_full_disk() -> None:
    harness = DiskNode(SimDisk())
    await harness.open()
    crashed = Instance("orders", "o-1", "127.0.0.1", 80)
    await harness.registry.write([Attach("s", "a", 60_000, 1_000), Register(crashed, "s")])
    hashes = {name: name.encode().ljust(32) for name in ("odd", "other")}
    await harness.registry.write(
        [PutIdentity(name, Grants(), each) for name, each in hashes.items()]
    )
    odd, other = (Principal(harness.node.writes, each) for each in hashes.values())
    flood: list[Command] = [SetHealth("x", "1", "passing", "x" * 500)] * 500
    await fill_disk(harness)

    for count in (500, 50, 1):
        with pytest.raises(ReadOnly):
            while True:
                await write_for(harness.node, odd, flood[:count])

    await write_for(harness.node, other, flood[:10])
    session = harness.node.catalog.sessions.find("s")
    assert session is not None
    await harness.registry.write([Expire("s", session.attachment)])
    assert harness.node.catalog.service("orders") is None
    await harness.node.stop()


async def test_read_only_file_system_serves_reads_and_recovers() -> None:
    def refuse_changes(operation: str, name: str) -> None:
        if operation in ("create", "write", "rename", "unlink"):
            raise OSError(errno.EROFS, "Read-only file system", name)

    harness = DiskNode(SimDisk())
    await harness.open()
    await harness.register(1)
    await harness.node.stop()
    harness.disk.before = refuse_changes

    await harness.open()
    assert await harness.state() == {"o-1": "1"}
    assert not harness.node.is_ready()[0]
    with pytest.raises(ReadOnly):
        await harness.registry.write([Deregister("orders", "o-1")])

    harness.disk.before = None
    await wait_until(lambda: harness.node.is_ready()[0], "the node is ready")
    await harness.register(2)
    await harness.node.stop()
    await harness.open()
    assert await harness.state() == {"o-1": "1", "o-2": "1"}
    await harness.node.stop()
