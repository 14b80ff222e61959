"""Tests for joining a cluster that was recovered or restored from a snapshot."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.waiting import wait_until
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.restore import restore
from waypost._server.cluster.snapshot_transfer import SnapshotSender
from waypost._server.engine.member_engine import MemberEngine

pytestmark = pytest.mark.virtual_time


async def take_snapshot(cluster: Cluster, name: str) -> None:
    """Compact a node's log, so that it must send a snapshot to new nodes."""
    engine = cluster.up[name].node.engine
    assert isinstance(engine, MemberEngine)
    # The followers can commit an entry before the leader's own disk has stored it.
    await wait_until(
        lambda: engine.member_status.durable >= engine.applied, "the applied entries are durable"
    )
    await engine.snapshot()


async def lose_the_majority(cluster: Cluster, engine: str = "raft") -> None:
    """Register an instance on three members, delete b and c, and force the recovery of a."""
    await cluster.launch(engine=engine)
    await cluster.register("a", "before")
    await cluster.stop()
    shutil.rmtree(cluster.directory / "b")
    shutil.rmtree(cluster.directory / "c")
    recovery = plan([cluster.directory / "a"])
    force(recovery)
    await cluster.launch("a")


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_empty_node_joins_a_recovered_cluster(tmp_path: Path, engine: str) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await lose_the_majority(cluster, engine)
        await cluster.launch("d", seeds=(cluster.addresses["a"],))
        await cluster.wait_for_voters("ad")
        await cluster.assert_has("d", "before")


async def test_lost_members_rejoin_with_their_original_options(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        await lose_the_majority(cluster)
        await cluster.launch("b", "c")
        await cluster.wait_for_voters("abc")
        await cluster.assert_has("c", "before")


async def test_learners_of_a_recovered_cluster_can_be_promoted(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await lose_the_majority(cluster)
        for name in "bcd":
            await cluster.launch(
                name, seeds=(cluster.addresses["a"],), follows_only=True, initial_cluster={}
            )
        await cluster.wait_for_status(
            lambda state: {m.name for m in state.members} == set("abcd"), "the learners have joined"
        )
        await cluster.wait_for_status(
            lambda state: all(m.held >= state.last for m in state.members),
            "the learners have caught up",
        )
        await cluster.request("add", "b")
        await cluster.request("replace", "b", "c")
        await cluster.wait_for_voters("ac")
        await cluster.assert_has("d", "before")


async def test_member_of_a_recovered_cluster_survives_a_restart(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await lose_the_majority(cluster)
        await cluster.launch("d", seeds=(cluster.addresses["a"],))
        await cluster.wait_for_voters("ad")
        await cluster.stop()
        await cluster.launch("a", "d", seeds=(cluster.addresses["b"],), initial_cluster={})
        await cluster.wait_for_voters("ad")
        await cluster.assert_has("d", "before")


async def test_node_joins_after_an_engine_switch_and_a_recovery(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.launch()
        await cluster.register("a", "before")
        await cluster.up["a"].registry.admin.cluster(ClusterRequest("switch", engine="paxos"))
        await cluster.stop()
        force(plan([cluster.directory / "a"]))
        await cluster.launch("a")
        await cluster.launch("d", seeds=(cluster.addresses["a"],))
        await cluster.wait_for_voters("ad")
        await cluster.assert_has("d", "before")


async def test_nodes_join_a_restored_registry(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.launch("b", initial_cluster={})
        await cluster.register("b", "before")
        _, chunks = await cluster.up["b"].registry.admin.backup("linearizable")
        backup = tmp_path / "backup"
        backup.write_bytes(b"".join(chunks))
        await cluster.stop()
        restore(backup, tmp_path / "a", name="a")
        await cluster.launch("a", initial_cluster={})
        await cluster.launch("c", seeds=(cluster.addresses["a"],), initial_cluster={})
        await cluster.launch("d", seeds=(cluster.addresses["a"],))
        await cluster.wait_for_voters("acd")
        await cluster.assert_has("d", "before")


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_node_joins_from_a_snapshot_older_than_the_recovery(
    tmp_path: Path, engine: str
) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.launch(engine=engine)
        await cluster.register("a", "before")
        await take_snapshot(cluster, "a")
        await cluster.stop()
        force(plan([tmp_path / "a"]))
        await cluster.launch("a")
        await cluster.launch("d", seeds=(cluster.addresses["a"],))
        await cluster.wait_for_voters("ad")
        await cluster.assert_has("d", "before")
        await cluster.stop()
        await cluster.launch("a", "d", seeds=(cluster.addresses["a"],), initial_cluster={})
        await cluster.assert_has("d", "before")


def flip_a_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("snapshots", "damage"), [(1, flip_a_bit), (2, flip_a_bit), (2, Path.unlink)]
)
async def test_damaged_snapshot_is_replaced_for_a_joining_node(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, snapshots: int, damage: Callable[[Path], None]
) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.launch("a", initial_cluster={})
        for instance_id in ("before", "later")[:snapshots]:
            await cluster.register("a", instance_id)
            await take_snapshot(cluster, "a")
        damage(max((tmp_path / "a").glob("snap-*.snap")))

        await cluster.launch("d", seeds=(cluster.addresses["a"],), follows_only=True)

        await cluster.assert_has("d", "before")
        assert "The latest snapshot is unreadable" in caplog.text


async def test_recovered_cluster_reports_one_cluster_id(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await lose_the_majority(cluster)

        assert (await cluster.request("status")).cluster == cluster.up["a"].node.cluster


async def test_lagging_learner_is_reported_until_it_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lagging() -> list[str]:
        problems = cluster.up["a"].node.problems.current()
        return [problem.subject for problem in problems if problem.kind == "MemberBehind"]

    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.launch("a", initial_cluster={})
        await cluster.register("a", "before")
        await take_snapshot(cluster, "a")
        with monkeypatch.context() as patch:
            # The learner never receives the snapshot, so every attempt fails.
            patch.setattr(SnapshotSender, "take", lambda self, src, *_: self.lost(src))
            start = asyncio.create_task(
                cluster.launch("d", seeds=(cluster.addresses["a"],), follows_only=True)
            )
            await wait_until(
                lambda: lagging() == [f"d at {cluster.addresses['d']}"], "the learner is reported"
            )
        await start
        await wait_until(lambda: not lagging(), "the learner has caught up")
