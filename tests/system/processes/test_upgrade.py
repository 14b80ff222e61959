"""A cluster of an old build is upgraded node by node under load, and then rolled back.

The old build is the commit that introduced the cluster version, taken from the Git history.
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.support.paths import ROOT
from tests.support.process_cluster import ClusterProcesses, request
from tests.support.processes import NodeProcess
from tests.system.etcd.servers import EtcdServer
from tests.system.processes.steady_load import SteadyLoad, describe_verdict
from waypost._client.admin import read_status
from waypost._protocol.versions import NEWEST, V2
from waypost._protocol.wire import ClusterRequest
from waypost._server.engine.state_snapshots import SNAPSHOT_LOG_BYTES_MIN

INTRODUCED = "Store a cluster version in the log"
"""The subject of the commit. Unlike its hash, the subject survives a rebase."""
Environment = dict[str, str]
NEW: Environment = {}


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Environment:
    """Extract the old build, and return the environment in which Python imports it."""
    log = ["git", "log", "--format=%h", f"--grep=^{INTRODUCED}$"]
    commits = subprocess.run(log, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    if not commits:
        pytest.skip("This test needs the full Git history. Run 'git fetch --unshallow'.")
    commit, directory = commits.split()[-1], tmp_path_factory.mktemp("old")
    archive = subprocess.check_output(["git", "archive", f"{commit}:src"], cwd=ROOT)
    subprocess.run(["tar", "-xC", directory], input=archive, check=True)
    (directory / "waypost/_protocol/commit.txt").write_text(commit)
    return {"PYTHONPATH": f"{directory}{os.pathsep}{os.environ['PYTHONPATH']}"}


@contextlib.contextmanager
def old_cluster(directory: Path, old: Environment) -> Iterator[ClusterProcesses]:
    cluster = ClusterProcesses(directory)
    try:
        for node in cluster.nodes.values():
            node.environment = old
        yield cluster.start()
    finally:
        cluster.stop()


async def restart(cluster: ClusterProcesses, node: NodeProcess, build: Environment) -> None:
    assert (await asyncio.to_thread(node.stop)).code == 0
    node.environment = build
    node.begin()
    await asyncio.to_thread(node.wait_ready)
    async with asyncio.timeout(20):
        for address in cluster.addresses:
            while True:
                status, _ = await read_status(address)
                if status.writable and len(status.builds) == len(cluster.nodes):
                    break
                await asyncio.sleep(0.05)


async def cause_snapshots(cluster: ClusterProcesses) -> None:
    """Let the log grow until every node has written a snapshot."""
    value = bytes(256 << 10)
    url = f"http://{cluster.nodes['a'].http}/v1/kv/ballast"
    for _ in range(SNAPSHOT_LOG_BYTES_MIN // len(value) + 1):
        put = urllib.request.Request(url, value, method="PUT")
        (await asyncio.to_thread(urllib.request.urlopen, put)).close()
    async with asyncio.timeout(20):
        while not all(any(node.directory.glob("*.snap")) for node in cluster.running):
            await asyncio.sleep(0.05)


def run(build: Environment, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "waypost", *arguments]
    return subprocess.run(
        command, env=os.environ | build, capture_output=True, text=True, check=False, timeout=60
    )


@pytest.mark.parametrize(
    "engine", ["raft", *(pytest.param(each, marks=pytest.mark.prove) for each in ("paxos", "etcd"))]
)
async def test_rolling_upgrade_and_rollback_lose_nothing(
    tmp_path: Path, old: Environment, engine: str
) -> None:
    with contextlib.ExitStack() as stack:
        settings: dict[str, str] = {}
        if engine == "etcd":
            etcd = EtcdServer(tmp_path).start()
            stack.callback(etcd.stop)
            settings = {"endpoints": etcd.endpoint, "prefix": "/upgrade"}
        cluster = stack.enter_context(old_cluster(tmp_path, old))
        await cluster.wait_for_members("abc")
        await request(cluster.addresses[0], ClusterRequest("switch", "", "", engine, settings))
        async with waypost.connect(",".join(cluster.addresses), cache_dir=None) as provider:
            await provider.register("orders", host="127.1.0.1", port=8000)
            before = (await provider.resolve("orders")).records[0].instance
            load = SteadyLoad(cluster.addresses, rate=50)
            for build in (NEW, old):
                for node in cluster.nodes.values():
                    await restart(cluster, node, build)
                    await load.until_completed(25)
                if build is NEW:
                    await cause_snapshots(cluster)
            await load.stop()
            after = await provider.resolve("orders", consistency="linearizable")

        assert [record.instance for record in after.records] == [before]
        assert not load.failed, load.failed[:5]
        await load.look_at_all(cluster.addresses)
        verdict = load.judge()
        assert verdict.is_ok, describe_verdict(verdict)
        assert (await read_status(cluster.addresses[0]))[0].cluster_version == V2


async def test_version_is_raised_only_after_the_last_node_is_upgraded(
    tmp_path: Path, old: Environment
) -> None:
    with old_cluster(tmp_path, old) as cluster:
        a, b, c = cluster.nodes.values()
        upgrade = ("cluster", "upgrade", "--server", a.address)
        for node in (a, b):
            await restart(cluster, node, NEW)

        assert "is not supported by c" in run(NEW, *upgrade).stderr
        assert "different builds" in run(NEW, "status", "--server", a.address).stdout
        assert "different builds" in run(NEW, "doctor", "--cluster", a.address).stdout

        await restart(cluster, c, NEW)
        assert json.loads(run(NEW, *upgrade).stdout) == {"cluster_version": NEWEST}

        c.stop()
        port = c.address.rpartition(":")[2]
        options = ("--name", "c", "--data-dir", str(c.directory), "--port", port)
        downgraded = run(old, "serve", *options, "--http-port", "0", "--dns-port", "0")
        assert downgraded.returncode == 65
        assert "Upgrade" in downgraded.stderr
        c.begin()
        c.wait_ready()
        await cluster.wait_for_members("abc")
