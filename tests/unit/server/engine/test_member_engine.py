"""A node on a simulated disk retains acknowledged writes, and reports disk failures."""

import asyncio
import errno
import random
import time
from collections.abc import Callable
from unittest.mock import Mock

import msgspec
import pytest

from simulator.simdisk import SimDisk
from waypost._protocol.commands import (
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
from waypost._protocol.identities import Grants
from waypost._protocol.wire import Resolve
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.engine import state_snapshots
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry, write_for
from waypost._server.registry.writes.full_disk import Reserve
from waypost._server.registry.writes.replica import Replica
from waypost.errors import ReadOnly, TimedOut, WaypostError
from waypost.model import Instance
from waypost.model._limits import COMMANDS_PER_WRITE_MAX

CONFIG = NodeConfig(name="a")


class World:
    """A node on a simulated disk."""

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
    world = World(SimDisk())
    await world.open()
    for n in range(5):
        await world.register(n)
    revision = world.node.revision
    await world.node.stop()

    await world.open()

    assert await world.state() == {f"o-{n}": "1" for n in range(5)}
    assert world.node.revision == revision
    await world.node.stop()


@pytest.mark.parametrize("seed", range(20))
async def test_acknowledged_writes_survive_a_power_loss(seed: int) -> None:
    world = World(SimDisk())
    rng = random.Random(seed)
    await world.open()
    acknowledged: dict[str, int] = {}
    for version in range(rng.randrange(1, 40)):
        n = rng.randrange(4)
        await world.register(n, str(version))
        acknowledged[f"o-{n}"] = version
        if rng.random() < 0.1:
            await world.engine.snapshot()
    unfinished = asyncio.ensure_future(world.register(9, "9"))
    await asyncio.sleep(0)
    await world.node.stop()
    world.disk.crash(rng.randrange)
    await asyncio.gather(unfinished, return_exceptions=True)

    await world.open()

    state = await world.state()
    for name, version in acknowledged.items():
        assert int(state[name]) >= version
    await world.node.stop()


async def test_a_failed_fsync_ends_the_node_and_acknowledges_nothing() -> None:
    world = World(SimDisk())
    await world.open()
    await world.register(1)
    world.disk.fail("sync")

    write = asyncio.ensure_future(world.register(2))
    async with asyncio.timeout(5):
        while not world.failures:
            await asyncio.sleep(0.001)
    with pytest.raises(TimedOut, match="may or may not have been saved"):
        await write
    with pytest.raises(ReadOnly, match="restart it"):
        await world.register(3)
    assert world.registry.is_ready() == (
        False,
        "This node has failed and is read-only. Check its log and restart it.",
    )
    assert await world.state() == {"o-1": "1"}
    await world.node.stop()


async def test_an_entry_of_a_newer_version_ends_the_node_before_its_state_is_another() -> None:
    unknown = msgspec.msgpack.encode([1, [[[200, "orders", "o-2"]]]])  # no command has tag 200

    world = World(SimDisk())
    await world.open()
    await world.register(1)
    revision = world.node.revision
    world.engine.append(unknown, 0)  # as another node would have proposed it
    async with asyncio.timeout(5):
        while not world.failures:
            await asyncio.sleep(0.001)
    assert "Upgrade this node" in str(world.failures[0])
    with pytest.raises(ReadOnly, match="restart it"):
        await world.register(3)
    assert (await world.state(), world.engine.applied) == ({"o-1": "1"}, revision)
    await world.node.stop()

    world.failures.clear()
    await world.open()  # by the same version again
    assert [f"Log entry {revision + 1} " in str(each) for each in world.failures] == [True]
    await world.node.stop()


async def test_a_core_that_breaks_a_rule_of_its_own_ends_the_node() -> None:
    world = World(SimDisk())
    await world.open()
    await world.register(1)
    with pytest.raises(AssertionError, match="never issued"):
        world.engine._on_durable(10**9, 0)

    assert [type(each) for each in world.failures] == [AssertionError]
    with pytest.raises(ReadOnly, match="restart it"):
        await world.register(2)
    await world.node.stop()

    await world.open()
    assert await world.state() == {"o-1": "1"}
    await world.node.stop()


async def test_on_a_full_disk_reads_go_on_writes_are_refused_and_space_brings_them_back() -> None:
    def wide(world: World) -> list:  # type: ignore[type-arg]
        meta = {f"key-{n}": "x" * 500 for n in range(60)}
        version = str(world.node.revision)
        return [
            Register(Instance("wide", f"w-{n}", "10.0.0.1", 80, version=version, meta=meta))
            for n in range(100)
        ]

    world = World(SimDisk())
    await world.open()
    await world.register(1)
    world.disk.capacity = world.disk.used
    refused: ReadOnly | None = None
    async with asyncio.timeout(20):
        while refused is None:
            try:
                # Large enough to fill the reserved segment soon.
                await world.registry.write(wide(world))
            except ReadOnly as error:
                refused = error
    assert "disk is full" in refused.message
    assert (await world.state())["o-1"] == "1"
    assert not world.registry.is_ready()[0]

    world.disk.capacity = None
    async with asyncio.timeout(20):
        while not world.registry.is_ready()[0]:
            await asyncio.sleep(0.01)
    await world.register(2)
    assert (await world.state())["o-2"] == "1"
    await world.node.stop()


async def test_a_snapshot_cuts_the_log_and_a_restart_goes_on_from_it() -> None:
    world = World(SimDisk())
    await world.open()
    for n in range(10):
        await world.register(n)
    await world.engine.snapshot()
    await world.register(11)
    await world.node.stop()
    assert [name for name in world.disk.names() if "snap" in name]

    await world.open()

    assert len(await world.state()) == 11
    await world.node.stop()


async def test_a_snapshot_holds_nothing_that_follows_the_entry_it_stands_for() -> None:
    world = World(SimDisk())
    await world.open()
    await world.register(1)
    applied = world.engine.applied
    write = asyncio.ensure_future(world.register(2))
    async with asyncio.timeout(5):
        while not world.engine.is_busy:
            await asyncio.sleep(0)
    time.sleep(0.1)  # it is durable now, and the event loop hears of it in its next turn
    assert world.engine.applied == applied
    await world.engine.snapshot()
    await write
    await world.node.stop()

    await world.open()

    assert world.failures == []
    await world.register(3)
    assert await world.state() == {"o-1": "1", "o-2": "1", "o-3": "1"}
    await world.node.stop()


async def test_a_snapshot_that_fails_costs_space_and_not_data() -> None:
    world = World(SimDisk())
    await world.open()
    await world.register(1)
    world.disk.fail("rename")
    with pytest.raises(WaypostError):
        await world.engine.snapshot()
    await world.register(2)
    await world.node.stop()

    await world.open()

    assert len(await world.state()) == 2
    await world.node.stop()


async def test_a_node_with_another_name_is_refused_the_directory() -> None:
    world = World(SimDisk())
    await world.open()
    await world.node.stop()

    with pytest.raises(WaypostError, match="belongs to node 'a'"):
        await open_node(NodeConfig(name="b"), disk=world.disk, on_fatal=print)


async def test_a_linearizable_read_sees_every_write_acknowledged_before_it() -> None:
    world = World(SimDisk())
    await world.open()
    for n in range(20):
        await world.register(n)
        result = await world.registry.unfiltered.resolve(
            Resolve("orders", consistency="linearizable")
        )
        assert len(result.records) == n + 1
    await world.node.stop()


async def test_in_memory_nothing_is_kept_and_the_status_says_so() -> None:
    node = await open_node(CONFIG, on_fatal=print)
    registry = NodeRegistry(node)
    await registry.register(Instance("orders", "o-1", "10.0.0.1", 80), ttl_ms=0)
    assert registry.status().durable is False
    await node.stop()


async def test_cluster_time_goes_on_after_a_restart() -> None:
    world = World(SimDisk())
    await world.open()
    await world.register(1)
    before = world.node.catalog.now_ms
    await world.node.stop()
    await world.open()
    await world.register(2)
    assert world.node.catalog.now_ms >= before
    await world.node.stop()


async def test_slowly_growing_log_is_truncated_after_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_snapshots, "QUIET_LOG_BYTES_MIN", 1)
    world = World(SimDisk())
    await world.open()
    await world.register(0)
    snapshots = world.engine._snapshots
    assert not snapshots.is_due
    assert not snapshots.is_writing

    monkeypatch.setattr(state_snapshots, "QUIET_S", 0.0)

    assert snapshots.is_due
    await world.node.stop()


async def test_free_memory_is_released_after_small_snapshots_only_once_in_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release = Mock()
    monkeypatch.setattr(state_snapshots, "_release_free_memory", release)
    world = World(SimDisk())
    await world.open()
    snapshots = world.engine._snapshots
    snapshots._released_s -= state_snapshots.QUIET_S

    for number in range(2):
        await world.register(number)
        await snapshots.begin()
        release.assert_called_once()
    await world.node.stop()


async def fill_disk(world: World) -> None:
    """Fill the disk, and write until the node has noticed."""
    world.disk.capacity = world.disk.used
    with pytest.raises(ReadOnly):
        async with asyncio.timeout(20):
            while True:
                await world.registry.write([PutKey("ballast", b"x" * (256 << 10))])


@pytest.mark.parametrize("restarts", [False, True])
async def test_full_disk_still_removes_crashed_providers(restarts: bool) -> None:
    world = World(SimDisk())
    await world.open()
    for name in ("stays", "crashes"):
        instance = Instance("orders", name, "127.0.0.1", 80, version="1")
        await world.registry.write([Attach(name, "a", 60_000, 1_000), Register(instance, name)])
    await fill_disk(world)
    if restarts:
        await world.node.stop()
        await world.open()
        await until(lambda: not world.registry.is_ready()[0])

    session = world.node.catalog.sessions.find("crashes")
    assert session is not None
    refused, *others = await asyncio.gather(
        world.register(1),
        world.registry.write([Expire("crashes", session.attachment, "lease expired")]),
        world.registry.write([Attach("stays", "a", 60_000, 1_000)]),
        return_exceptions=True,
    )
    assert isinstance(refused, ReadOnly)
    assert not any(isinstance(outcome, Exception) for outcome in others)
    assert await world.state() == {"stays": "1"}

    world.disk.capacity = None
    await until(lambda: world.registry.is_ready()[0])
    await world.register(1)
    await world.node.stop()
    await world.open()
    assert await world.state() == {"stays": "1", "o-1": "1"}
    await world.node.stop()


def test_write_that_waits_for_a_later_entry_is_charged_to_the_reserve_once() -> None:
    write: list[Command] = [SetHealth("x", "1", "passing", "x" * 50)] * COMMANDS_PER_WRITE_MAX
    part, replica, owner = encode_part(write), Replica(Catalog()), Mock()
    reserve = Reserve(lambda size: size < 2 * 3.5 * len(part))  # Enough for three writes.
    for request_id in range(4):
        replica.offer(part, write, owner, request_id)

    for _ in range(3):
        reserve.reject_others(replica)
        assert replica.has_open_batch
        replica.seal(1)

    assert [call.args[0] for call in owner.failed.call_args_list] == [3]


async def test_one_identity_cannot_use_up_the_reserve_of_a_full_disk() -> None:
    world = World(SimDisk())
    await world.open()
    crashed = Instance("orders", "o-1", "127.0.0.1", 80)
    await world.registry.write([Attach("s", "a", 60_000, 1_000), Register(crashed, "s")])
    hashes = {name: name.encode().ljust(32) for name in ("odd", "other")}
    await world.registry.write([PutIdentity(name, Grants(), each) for name, each in hashes.items()])
    odd, other = (Principal(world.node, each) for each in hashes.values())
    flood: list[Command] = [SetHealth("x", "1", "passing", "x" * 500)] * 500
    await fill_disk(world)

    for count in (500, 50, 1):
        with pytest.raises(ReadOnly):
            while True:
                await write_for(world.node, odd, flood[:count])

    await write_for(world.node, other, flood[:10])
    session = world.node.catalog.sessions.find("s")
    assert session is not None
    await world.registry.write([Expire("s", session.attachment)])
    assert world.node.catalog.service("orders") is None
    await world.node.stop()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


async def test_node_on_a_read_only_file_system_serves_reads_and_resumes() -> None:
    def refuse_changes(operation: str, name: str) -> None:
        if operation in ("create", "write", "rename", "unlink"):
            raise OSError(errno.EROFS, "Read-only file system", name)

    world = World(SimDisk())
    await world.open()
    await world.register(1)
    await world.node.stop()
    world.disk.before = refuse_changes

    await world.open()
    assert await world.state() == {"o-1": "1"}
    assert not world.registry.is_ready()[0]
    with pytest.raises(ReadOnly):
        await world.registry.write([Deregister("orders", "o-1")])

    world.disk.before = None
    await until(lambda: world.registry.is_ready()[0])
    await world.register(2)
    await world.node.stop()
    await world.open()
    assert await world.state() == {"o-1": "1", "o-2": "1"}
    await world.node.stop()
