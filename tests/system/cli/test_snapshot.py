"""Tests for ``waypost snapshot``."""

import json
import os
import urllib.request
from pathlib import Path

import pytest

import waypost
from tests.support.processes import Cli, NodeProcess
from waypost._server.cluster.restore import restore
from waypost.errors import Invalid


def fill(node: NodeProcess, count: int = 3) -> None:
    with waypost.connect(node.address, cache_dir=None) as client:
        for n in range(count):
            client.register("web", id=f"w{n}", host="127.0.0.1", port=8000 + n, ttl=0)


def save(cli: Cli, node: NodeProcess, file: Path) -> None:
    result = cli.run("snapshot", "save", str(file), server=node.address)
    assert result.code == 0, result


def test_saved_file_is_private(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "saved.snap"
    with cli.serve() as node:
        save(cli, node, file)

    assert file.stat().st_mode & 0o777 == 0o600


def test_large_snapshot_is_saved_completely(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "saved.snap"
    with cli.serve() as node:
        with waypost.connect(node.address, cache_dir=None) as client:
            for n in range(300):
                meta = {f"k{key}": "x" * 500 for key in range(8)}
                client.register("big", id=f"b{n}", host="127.0.0.1", port=1, ttl=0, meta=meta)
        result = cli.run("snapshot", "save", str(file), server=node.address)

    assert result.json["contents"]["instances"] == 300
    assert result.json["bytes"] == file.stat().st_size > 4 << 18


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a snapshot with three instances, whose registry has stopped."""
    directory = tmp_path_factory.mktemp("saved")
    cli = Cli(directory)
    with cli.serve("--data-dir", str(directory / "data")) as node:
        fill(node)
        save(cli, node, directory / "saved.snap")
        node.stop()
    return directory / "saved.snap"


def test_inspect_describes_a_snapshot(cli: Cli, saved: Path) -> None:
    result = cli.run("snapshot", "inspect", str(saved))

    assert result.code == 0
    assert result.json["contents"]["instances"] == 3
    assert result.json["contents"]["services"] == 1
    assert result.json["snapshot"]["damage"] == ""
    assert result.json["snapshot"]["index"] == result.json["contents"]["revision"]


def test_restored_snapshot_starts_a_new_cluster(cli: Cli, saved: Path, tmp_path: Path) -> None:
    data = tmp_path / "new"
    before = cli.run("snapshot", "inspect", str(saved)).json

    restored = cli.run("snapshot", "restore", str(saved), "--data-dir", str(data), "--name", "b")

    assert restored.code == 0
    assert restored.json["cluster"] != restored.json["from_cluster"]
    assert restored.json["from_cluster"] == before["snapshot"]["cluster"]
    with cli.serve("--data-dir", str(data), "--name", "b") as node:
        status = cli.run("status", server=node.address).json
        assert (status["instances"], status["cluster"]) == (3, restored.json["cluster"])
        assert status["revision"] > before["contents"]["revision"] + 1_000_000
        fill(node, 4)
        after = cli.run("status", server=node.address).json
        assert (after["instances"], after["revision"] > status["revision"]) == (4, True)
        node.stop()
    with cli.serve("--data-dir", str(data), "--name", "b") as node:
        assert cli.run("status", server=node.address).json["instances"] == 4


def test_restore_refuses_a_non_empty_directory(cli: Cli, saved: Path, tmp_path: Path) -> None:
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "something").write_text("precious")

    result = cli.run("snapshot", "restore", str(saved), "--data-dir", str(tmp_path / "full"))

    assert result.code == 64
    assert "not empty" in result.err
    assert os.listdir(tmp_path / "full") == ["something"]


def test_restore_to_a_mount_point_suggests_a_subdirectory(
    saved: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (volume := tmp_path / "volume").mkdir()
    monkeypatch.setattr(os.path, "ismount", lambda path: path == volume)

    with pytest.raises(Invalid, match="volume/data"):
        restore(saved, volume, name="a")
    assert restore(saved, volume / "data", name="a").contents.instances == 3


def test_restore_rejects_an_invalid_name_before_writing(
    cli: Cli, saved: Path, tmp_path: Path
) -> None:
    result = cli.run(
        "snapshot", "restore", str(saved), "--data-dir", str(tmp_path / "new"), "--name", "No!"
    )

    assert result.code == 64
    assert "name" in result.err
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("cut", [10, 100, -1])
def test_damaged_snapshot_is_reported_and_not_restored(
    cli: Cli, saved: Path, tmp_path: Path, cut: int
) -> None:
    damaged = tmp_path / "damaged.snap"
    damaged.write_bytes(saved.read_bytes()[:cut])

    result = cli.run("snapshot", "inspect", str(damaged))
    restored = cli.run("snapshot", "restore", str(damaged), "--data-dir", str(tmp_path / "new"))

    assert result.code == 65
    assert result.json["snapshot"]["damage"]
    assert restored.code == 65
    assert not (tmp_path / "new").exists()
    assert not any(path.name.endswith(".restoring") for path in tmp_path.iterdir())


def test_inspect_reads_a_data_dir_without_changing_it(cli: Cli, tmp_path: Path) -> None:
    data = tmp_path / "data"
    with cli.serve("--data-dir", str(data)) as node:
        fill(node)
        running = cli.run("snapshot", "inspect", str(data))
        pid = str(node.process.pid)
        node.stop()
    before = sorted((path.name, path.stat().st_mtime_ns) for path in data.iterdir())

    stopped = cli.run("snapshot", "inspect", str(data))

    assert (running.code, stopped.code) == (0, 0)
    assert (running.json["in_use_by"], stopped.json["in_use_by"]) == (pid, "")
    assert running.json["contents"]["instances"] == 3
    assert running.json["contents"]["digest"] == stopped.json["contents"]["digest"]
    assert sorted((path.name, path.stat().st_mtime_ns) for path in data.iterdir()) == before


def test_inspect_reports_a_damaged_log(cli: Cli, tmp_path: Path) -> None:
    data = tmp_path / "data"
    with cli.serve("--data-dir", str(data)) as node:
        fill(node)
        node.stop()
    (log,) = data.glob("wal-*.log")
    raw = bytearray(log.read_bytes())
    raw[raw.index(b"127.0.0.1")] ^= 0xFF  # Intact records follow this first registration.
    log.write_bytes(raw)

    result = cli.run("snapshot", "inspect", str(data))

    assert result.code == 65
    assert any(log.name in each for each in result.json["damage"])


def test_inspect_prints_a_table_on_a_terminal(cli: Cli, saved: Path) -> None:
    shown = cli.show("snapshot", "inspect", str(saved))

    assert shown.code == 0
    assert "1 service, 3 instances" in shown.out


def test_inspect_refuses_an_unrelated_directory(cli: Cli, tmp_path: Path) -> None:
    result = cli.run("snapshot", "inspect", str(tmp_path))

    assert result.code == 64
    assert "neither a log nor a snapshot" in result.err


def test_failed_save_leaves_no_file(cli: Cli, tmp_path: Path) -> None:
    result = cli.run("snapshot", "save", str(tmp_path / "x.snap"), server="127.0.0.1:1")

    assert result.code == 3
    assert "127.0.0.1:1" in result.err
    assert list(tmp_path.glob("*x.snap*")) == []


def test_http_route_returns_the_same_snapshot(cli: Cli, tmp_path: Path) -> None:
    with cli.serve() as node:
        fill(node)
        url = f"http://{node.ready['http']}/api/v1/snapshot"
        with urllib.request.urlopen(url) as response:
            (tmp_path / "curl.snap").write_bytes(response.read())
        save(cli, node, tmp_path / "own.snap")

    result = [cli.run("snapshot", "inspect", str(p)).json for p in tmp_path.glob("*.snap")]
    assert result[0]["contents"] == result[1]["contents"]
    assert json.dumps(result[0]["contents"]["instances"]) == "3"
