"""Tests for recovering a three-node cluster from one or two surviving members."""

import json
import shutil
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import Cli, NodeProcess, Result
from tests.support.terminal import start_on_terminal
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._server.cluster.inspection import inspect_directory


def register(count: int, *addresses: str) -> None:
    with waypost.connect(",".join(addresses), timeout=TIMEOUT_S, cache_dir=None) as registry:
        for number in range(count):
            registry.register("web", id=f"w{number}", host="127.1.0.1", port=80, ttl=0)


def wait_for_equal_logs(cluster: ClusterProcesses) -> None:
    """Wait for the third member, because a write needs only a majority."""
    directories = [node.directory for node in cluster.nodes.values()]
    poll_until(
        lambda: len({inspect_directory(each).directory.last for each in directories}) == 1,
        "every member has stored the whole log",
    )


def wait_for_status(node: NodeProcess, instances: int) -> dict[str, Any]:
    """Wait until a node has a leader and this many instances, and return its status."""
    status: dict[str, Any] = {}

    def is_complete() -> bool:
        with urllib.request.urlopen(f"http://{node.http}/api/v1/status") as response:
            status.update(json.load(response))
        return bool(status["leader"]) and status["instances"] == instances

    poll_until(is_complete, lambda: f"{node.name} has {instances} instances: {status}")
    return status


def recover(cli: Cli, *nodes: NodeProcess, accepts_loss: bool = True) -> Result:
    flag = ["--accept-data-loss"] if accepts_loss else []
    return cli.run("cluster", "recover", *(str(node.directory) for node in nodes), *flag, "--json")


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def crashed(tmp_path_factory: pytest.TempPathFactory) -> ClusterProcesses:
    """Return three members that were killed with six instances registered."""
    with ClusterProcesses(tmp_path_factory.mktemp("cluster")) as cluster:
        register(6, *cluster.addresses)
        wait_for_equal_logs(cluster)

        def has_stored_the_commit() -> bool:
            contents = inspect_directory(cluster.nodes["a"].directory).directory.contents
            return contents is not None and contents.instances == 6

        poll_until(has_stored_the_commit, "node a has recorded that the log is committed")
    for node in cluster.nodes.values():
        shutil.copytree(node.directory, node.directory.with_suffix(".crashed"))
    return cluster


def reset_disk(node: NodeProcess) -> None:
    """Put a data directory back into its state after the crash."""
    node.wipe()
    shutil.copytree(node.directory.with_suffix(".crashed"), node.directory)


@pytest.fixture
def cluster(crashed: ClusterProcesses) -> Iterator[ClusterProcesses]:
    yield crashed
    crashed.stop()
    for node in crashed.nodes.values():
        reset_disk(node)


def test_single_survivor_keeps_its_data_and_accepts_writes(
    cli: Cli, cluster: ClusterProcesses
) -> None:
    b = cluster.nodes["b"]

    result = recover(cli, b)

    assert result.code == 0
    assert (result.json["written"], result.json["needed"]) == (True, True)
    assert result.json["members"] == ["b"]
    status = wait_for_status(b.start(), 6)
    assert (status["leader"], status["epoch"]) == ("b", result.json["epoch"])
    assert status["cluster"] == result.json["lineage"]  # A new id resets the clients' revisions.
    register(7, *cluster.addresses)
    wait_for_status(b, 7)


def test_nothing_is_written_without_accept_data_loss(cli: Cli, cluster: ClusterProcesses) -> None:
    b = cluster.nodes["b"]
    before = contents(b.directory)

    result = recover(cli, b, accepts_loss=False)

    assert result.code == 5
    assert result.json["written"] is False
    assert any("will be lost" in each for each in result.json["warnings"])
    assert contents(b.directory) == before


def test_survivor_with_a_shorter_log_is_left_out(cli: Cli, cluster: ClusterProcesses) -> None:
    _, b, c = cluster.nodes.values()
    with cluster:
        register(9, *cluster.addresses)
        wait_for_equal_logs(cluster)
    reset_disk(c)

    result = recover(cli, b, c)

    directories = {each["node"]: each for each in result.json["directories"]}
    assert (directories["b"]["member"], directories["c"]["member"]) == (True, False)
    assert "--join" in directories["c"]["why"]
    wait_for_status(b.start(), 9)


def test_unrecovered_members_stay_out_of_the_new_cluster(
    cli: Cli, cluster: ClusterProcesses
) -> None:
    a, b, c = cluster.nodes.values()
    recover(cli, b)

    cluster.start()
    assert wait_for_status(b, 6)["members"] == ["b"]
    register(8, b.address)

    wait_for_status(b, 8)
    for node in (a, c):  # They are a majority of the old cluster.
        assert wait_for_status(node, 6)["leader"] in ("a", "c")


def test_directory_in_use_or_of_another_cluster_is_refused(
    cli: Cli, cluster: ClusterProcesses, tmp_path: Path
) -> None:
    with NodeProcess(directory=tmp_path / "other") as other:
        in_use = recover(cli, other)
        other.stop()

    mixed = recover(cli, cluster.nodes["a"], other)

    assert (in_use.code, mixed.code) == (64, 64)
    assert "Stop every node" in in_use.err
    assert "clusters" in mixed.err


def test_surviving_majority_needs_no_recovery(cli: Cli, cluster: ClusterProcesses) -> None:
    a, b, _ = cluster.nodes.values()

    result = recover(cli, a, b, accepts_loss=False)

    assert result.json["needed"] is False
    assert any("when you start them" in each for each in result.json["warnings"])


@pytest.mark.parametrize(("typed", "code"), [("n", 5), ("y", 0)])
def test_terminal_shows_the_data_and_asks_for_confirmation(
    cli: Cli, cluster: ClusterProcesses, typed: str, code: int
) -> None:
    directory = str(cluster.nodes["a"].directory)
    with start_on_terminal(cli, "cluster", "recover", directory) as terminal:
        terminal.wait_for_stdout("Recover the cluster")
        terminal.type(f"{typed}\n")
        result = terminal.wait()

    assert result.code == code
    assert "6 instances" in " ".join(result.out.split())
    assert ("Nothing was changed" in result.out) == (code != 0)


def test_unrecovered_survivor_waits_for_a_quorum(cluster: ClusterProcesses) -> None:
    b = cluster.nodes["b"].start()

    b.process.wait_for_stderr("no quorum")

    assert b.is_running
