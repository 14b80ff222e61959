"""Tests for joining a cluster that was recovered or restored from a snapshot."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.unit.server.cluster.nodes import World, scenario
from waypost._protocol.wire import ClusterRequest
from waypost._server.cluster import peer_health, snapshot_transfer
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.restore import restore
from waypost._server.cluster.snapshot_transfer import SnapshotSender
from waypost._server.engine import state_snapshots
from waypost._server.engine.member_engine import MemberEngine


async def take_snapshot(world: World, name: str) -> None:
    """Compact a node's log, so that it must send a snapshot to new nodes."""
    engine = world.up[name].node.engine
    assert isinstance(engine, MemberEngine)
    # The followers can commit an entry before the leader's own disk has stored it.
    while engine.member_status.durable < engine.applied:
        await asyncio.sleep(0.01)
    await engine.snapshot()


async def lose_the_majority(world: World, engine: str = "raft") -> None:
    """Register an instance on three members, delete b and c, and force the recovery of a."""
    await world.start("a", "b", "c", engine=engine)
    await world.register("a", "before")
    await world.stop()
    shutil.rmtree(world.directory / "b")
    shutil.rmtree(world.directory / "c")
    recovery = plan([world.directory / "a"])
    force(recovery)
    await world.start("a")


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_empty_node_joins_a_recovered_cluster(tmp_path: Path, engine: str) -> None:
    async with scenario(tmp_path) as world:
        await lose_the_majority(world, engine)
        await world.start("d", seeds=(world.line["a"],))
        await world.until_they_vote("ad")
        await world.holds_all("d")


async def test_lost_members_rejoin_with_their_original_options(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await lose_the_majority(world)
        await world.start("b", "c")
        await world.until_they_vote("abc")
        await world.holds_all("c")


async def test_learners_of_a_recovered_cluster_can_be_promoted(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await lose_the_majority(world)
        for name in "bcd":
            await world.start(name, seeds=(world.line["a"],), follows_only=True)
        await world.until(lambda state: {m.name for m in state.members} == set("abcd"))
        await world.until(lambda state: all(m.held >= state.last for m in state.members))
        await world.request("add", "b")
        await world.request("replace", "b", "c")
        await world.until_they_vote("ac")
        await world.holds_all("d")


async def test_member_of_a_recovered_cluster_survives_a_restart(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await lose_the_majority(world)
        await world.start("d", seeds=(world.line["a"],))
        await world.until_they_vote("ad")
        await world.stop()
        await world.start("a", "d", seeds=(world.line["b"],))
        await world.until_they_vote("ad")
        await world.holds_all("d")


async def test_node_joins_after_an_engine_switch_and_a_recovery(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c")
        await world.register("a", "before")
        await world.up["a"].registry.cluster(ClusterRequest("switch", engine="paxos"))
        await world.stop()
        force(plan([world.directory / "a"], engine="raft"))
        await world.start("a")
        await world.start("d", seeds=(world.line["a"],))
        await world.until_they_vote("ad")
        await world.holds_all("d")


async def test_nodes_join_a_restored_registry(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("b", initial_cluster={})
        await world.register("b", "before")
        _, chunks = await world.up["b"].registry.backup("linearizable")
        backup = tmp_path / "backup"
        backup.write_bytes(b"".join(chunks))
        await world.stop()
        restore(backup, tmp_path / "a", name="a")
        await world.start("a", initial_cluster={})
        await world.start("c", seeds=(world.line["a"],))
        await world.start("d", seeds=(world.line["a"],))
        await world.until_they_vote("acd")
        await world.holds_all("d")


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_node_joins_from_a_snapshot_older_than_the_recovery(
    tmp_path: Path, engine: str
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c", engine=engine)
        await world.register("a", "before")
        await take_snapshot(world, "a")
        await world.stop()
        force(plan([tmp_path / "a"]))
        await world.start("a")
        await world.start("d", seeds=(world.line["a"],))
        await world.until_they_vote("ad")
        await world.holds_all("d")
        await world.stop()
        await world.start("a", "d", seeds=(world.line["a"],))
        await world.holds_all("d")


def flip_a_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("snapshots", "damage"), [(1, flip_a_bit), (2, flip_a_bit), (2, Path.unlink)]
)
async def test_damaged_snapshot_is_replaced_for_a_joining_node(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    snapshots: int,
    damage: Callable[[Path], None],
) -> None:
    monkeypatch.setattr(state_snapshots, "_PAUSE_S", 0)
    monkeypatch.setattr(snapshot_transfer, "RESEND_DELAYS_S", (0.02,))
    async with scenario(tmp_path) as world:
        await world.start("a", initial_cluster={})
        for instance_id in ("before", "later")[:snapshots]:
            await world.register("a", instance_id)
            await take_snapshot(world, "a")
        damage(max((tmp_path / "a").glob("snap-*.snap")))

        await world.start("d", seeds=(world.line["a"],), follows_only=True)

        await world.holds_all("d")
        assert "The latest snapshot is unreadable" in caplog.text


async def test_recovered_cluster_reports_one_cluster_id(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await lose_the_majority(world)

        assert (await world.request("status")).cluster == world.up["a"].node.cluster


async def test_lagging_learner_is_reported_until_it_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def until_behind(*subjects: str) -> None:
        async with asyncio.timeout(20):
            while subjects != tuple(
                problem.subject
                for problem in world.up["a"].node.problems.current()
                if problem.kind == "MemberBehind"
            ):
                await asyncio.sleep(0.02)

    monkeypatch.setattr(peer_health, "BEHIND_NS", 200_000_000)
    monkeypatch.setattr(peer_health, "REPORT_EVERY_S", 0.05)
    async with scenario(tmp_path) as world:
        await world.start("a", initial_cluster={})
        await world.register("a", "before")
        await take_snapshot(world, "a")
        with monkeypatch.context() as patch:
            # The learner never receives the snapshot, so every attempt fails.
            patch.setattr(SnapshotSender, "take", lambda self, src, *_: self.lost(src))
            start = asyncio.create_task(
                world.start("d", seeds=(world.line["a"],), follows_only=True)
            )
            await until_behind(f"d at {world.line['d']}")
        await start
        await until_behind()
