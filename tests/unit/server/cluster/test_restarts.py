"""A restarted member serves the state that it had applied, and recovers from an old disk image."""

import shutil
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.waiting import wait_until
from waypost._base.protocol.versions import NEWEST
from waypost._server.cluster.inspection import inspect_directory
from waypost._server.engine.member_runner import RECOVERING
from waypost._server.registry import cluster_version
from waypost._server.registry.auth import access_warnings
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def replicate(cluster: Cluster, instance_id: str) -> None:
    await cluster.register("a", instance_id)
    revision = cluster.up["a"].node.revision
    await wait_until(
        lambda: all(server.node.revision >= revision for server in cluster.up.values()),
        "every node has applied the write",
    )


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_member_restarted_alone_serves_its_last_state(tmp_path: Path, engine: str) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch(engine=engine)
        await replicate(cluster, "idle")
        # A killed process leaves the files as they are, so they must not depend on a clean stop.
        revision = cluster.up["b"].node.revision
        await wait_until(
            lambda: inspect_directory(tmp_path / "b").boot.hard.commit >= revision,
            "b has stored its commit index",
        )
        await replicate(cluster, "last")
        await cluster.stop()

        for name in "abc":
            await cluster.launch(name)
            node = cluster.up[name].node
            assert set(node.catalog.service("orders") or ()) == {"idle", "last"}
            assert node.age_ms == AGE_UNKNOWN_MS
            await cluster.stop()


async def test_lagging_member_reports_no_catalog_problems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        registry, node = cluster.up["a"].registry, cluster.up["a"].node
        await replicate(cluster, "first")
        await registry.register(Instance("down", "i", "127.1.0.1", 1), ttl_ms=0)
        await registry.drain("down", "i", 0)
        kinds = {"ServiceDown", "CredentialEnding", "UpgradeUnfinished"}
        monkeypatch.setattr(cluster_version, "NEWEST", NEWEST + 1)
        monkeypatch.setattr(registry.cluster_version, "_outdated", list)
        monkeypatch.setattr(access_warnings, "tokens_left_ms", lambda node: {"ci": 1})
        await wait_until(
            lambda: kinds <= {each.kind for each in node.problems.current()},
            "the node reports the problems",
        )

        monkeypatch.setattr(node.freshness, "age_ms", lambda: AGE_UNKNOWN_MS)

        assert not kinds & {each.kind for each in node.problems.current()}


@pytest.mark.parametrize(
    ("engine", "has_new_leader"),
    [
        ("raft", False),
        *(pytest.param(each, True, marks=pytest.mark.prove) for each in ("raft", "paxos")),
    ],
)
async def test_member_with_an_old_disk_image_recovers(
    engine: str, has_new_leader: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch(engine=engine)
        await replicate(cluster, "old")
        restored = next(name for name in "bc" if name != cluster.up["a"].node.leader)
        shutil.copytree(tmp_path / restored, tmp_path / "image")
        await replicate(cluster, "new")
        # A member can apply an entry before the leader has received its acknowledgment.
        revision = cluster.up[restored].node.revision
        await cluster.wait_for_status(
            lambda state: any(m.name == restored and m.held >= revision for m in state.members),
            "the leader knows that the member has the entry",
        )
        await cluster.stop(restored)
        shutil.rmtree(tmp_path / restored)
        (tmp_path / "image").rename(tmp_path / restored)
        if has_new_leader:  # The new leader does not know which entries the member acknowledged.
            await cluster.request("transfer")

        await cluster.launch(restored, engine=engine)

        node = cluster.up[restored].node
        await wait_until(lambda: node.is_ready()[0], "the restored member is ready")
        assert "new" in (node.catalog.service("orders") or ())
        assert has_new_leader or RECOVERING in caplog.messages
