"""A running node notices that its log files were removed."""

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._server.cluster import data_directory
from waypost._server.cluster.data_directory import WatchedDisk
from waypost._server.cluster.node_config import NodeConfig
from waypost.errors import ReadOnly


@pytest.fixture(autouse=True)
def check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_directory, "CHECK_EVERY_S", 0.005)


def delete_segment(root: Path) -> None:
    max(root.glob("wal-*.log")).unlink()


def move_directory(root: Path) -> None:
    root.rename(root.with_name("moved"))


def replace_segment(root: Path) -> None:
    segment = max(root.glob("wal-*.log"))
    (root / "copy").touch()
    (root / "copy").rename(segment)


@pytest.mark.parametrize("remove", [shutil.rmtree, delete_segment, move_directory, replace_segment])
async def test_only_member_rejects_writes_and_keeps_its_data(
    tmp_path: Path, remove: Callable[[Path], None]
) -> None:
    async with running_server(NodeConfig(name="a", data_dir=str(tmp_path / "a"))) as server:
        await server.register("orders", "o-1", host="127.1.0.1")

        remove(tmp_path / "a")
        await wait_until(
            lambda: "waypost snapshot save" in str(server.node.problems.critical()),
            "the node reports the lost file",
        )

        with pytest.raises(ReadOnly):
            await server.register("orders", "o-2", host="127.1.0.1")
        await server.node.barrier()
        assert set(server.node.catalog.service("orders") or ()) == {"o-1"}


@pytest.mark.prove
async def test_member_of_a_cluster_stops(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        await cluster.register("a", "before")
        delete_segment(tmp_path / "a")

        await wait_until(
            lambda: "has failed" in str(cluster.up["a"].node.problems.critical()),
            "the node has failed",
        )
        cluster.up["a"].fatal_errors.pop()
        assert "was deleted, moved or replaced" in caplog.text
        await cluster.assert_has("b", "before")


def test_path_through_a_removed_directory_is_not_a_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "wal-1.log").touch()
    (tmp_path / "release").mkdir()
    monkeypatch.chdir(tmp_path / "release")
    with ExitStack() as cleanup:
        disk = WatchedDisk("..")
        cleanup.callback(disk.shut)
        monkeypatch.chdir(tmp_path)
        (tmp_path / "release").rmdir()

        assert disk.lost_segment() == ""


def test_segments_that_the_node_removes_are_not_lost(tmp_path: Path) -> None:
    (tmp_path / "wal-1.log").touch()
    with ExitStack() as cleanup:
        disk = WatchedDisk(str(tmp_path))
        cleanup.callback(disk.shut)
        for name in ("wal-2.log", "wal-3.log"):
            disk.close(disk.create("wal-0.tmp", 0))
            disk.rename("wal-0.tmp", name)
        disk.unlink("wal-1.log")
        assert disk.lost_segment() == ""

        (tmp_path / "wal-2.log").unlink()
        assert disk.lost_segment() == "wal-2.log"
