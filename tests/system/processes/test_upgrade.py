"""Upgrade a cluster node by node to an imitation of the next release, and roll it back."""

import asyncio
import contextlib
import json
from functools import partial
from pathlib import Path

import httpx2
import pytest

import waypost
from tests.support.etcd import EtcdServer
from tests.support.next_release import NEXT_VERSION, build_next_release
from tests.support.process_cluster import ClusterProcesses, request
from tests.support.processes import Cli, NodeProcess
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.processes.steady_load import SteadyLoad, describe_verdict
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._base.protocol.versions import NEWEST
from waypost._client.admin import read_status
from waypost._server.engine.state_snapshots import SNAPSHOT_LOG_BYTES_MIN

Environment = dict[str, str]
THIS_RELEASE: Environment = {}


@pytest.fixture(scope="module")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> Environment:
    return build_next_release(tmp_path_factory.mktemp("next_release"))


async def restart(cluster: ClusterProcesses, node: NodeProcess, release: Environment) -> None:
    assert (await asyncio.to_thread(node.stop)).code == 0
    node.environment = release
    await asyncio.to_thread(node.start)

    async def is_connected(address: str) -> bool:
        status, _ = await read_status(address)
        return status.writable and len(status.builds) == len(cluster.nodes)

    for address in cluster.addresses:
        await wait_until(partial(is_connected, address), f"{address} is connected to all nodes")


async def put(node: NodeProcess, path: str, content: bytes = b"") -> httpx2.Response:
    async with httpx2.AsyncClient(timeout=TIMEOUT_S, verify=False) as client:
        return await client.put(f"http://{node.http}{path}", content=content)


async def cause_snapshots(cluster: ClusterProcesses, directory: Path) -> None:
    """Grow the log until every node has written a snapshot."""
    value = bytes(256 << 10)
    for _ in range(SNAPSHOT_LOG_BYTES_MIN // len(value) + 1):
        (await put(cluster.nodes["a"], "/v1/kv/ballast", value)).raise_for_status()
    await wait_until(
        lambda: all(any((directory / name).glob("*.snap")) for name in cluster.nodes),
        "every node has a snapshot",
    )


@pytest.mark.outside_gate("It is long, and tests/system/upgrades has the real releases.")
@pytest.mark.parametrize(
    "engine", ["raft", *(pytest.param(each, marks=pytest.mark.prove) for each in ("paxos", "etcd"))]
)
@pytest.mark.timeout(360)  # Six restarts under load, and enough writes for a snapshot.
@pytest.mark.needs("consul")
async def test_rolling_upgrade_and_rollback_lose_nothing(
    tmp_path: Path, next_release: Environment, engine: str
) -> None:
    with contextlib.ExitStack() as stack:
        settings: dict[str, str] = {}
        if engine == "etcd":
            etcd = EtcdServer(tmp_path).start()
            stack.callback(etcd.stop)
            settings = {"endpoints": etcd.endpoint, "prefix": "/upgrade"}
        cluster = stack.enter_context(ClusterProcesses(tmp_path))
        await cluster.wait_for_members("abc")
        await request(cluster.addresses[0], ClusterRequest("switch", "", "", engine, settings))
        async with waypost.connect(",".join(cluster.addresses), cache_dir=None) as provider:
            await provider.register("orders", host="127.1.0.1", port=8000)
            before = (await provider.resolve("orders")).records[0].instance
            load = SteadyLoad(cluster.addresses, rate=50)
            for release in (next_release, THIS_RELEASE):
                for node in cluster.nodes.values():
                    await restart(cluster, node, release)
                    await load.wait_for_responses(25)
                if release is next_release:
                    await cause_snapshots(cluster, tmp_path)
            await load.stop()
            after = await provider.resolve("orders", consistency="linearizable")

        assert [record.instance for record in after.records] == [before]
        assert not load.failed, load.failed[:5]
        await load.read_all_services(cluster.addresses)
        verdict = load.check_history()
        assert verdict.is_ok, describe_verdict(verdict)
        assert (await read_status(cluster.addresses[0]))[0].cluster_version == NEWEST


@pytest.mark.needs("consul")
async def test_new_command_waits_for_the_last_node_and_the_upgrade(
    tmp_path: Path, next_release: Environment
) -> None:
    with ClusterProcesses(tmp_path) as cluster:
        a, b, c = cluster.nodes.values()
        run = partial(Cli(tmp_path).spawn, server=a.address)
        for node in (a, b):
            await restart(cluster, node, next_release)

        assert "is not supported by c" in run("cluster", "upgrade").err
        assert "different builds" in run("status").out
        assert "different builds" in run("doctor", "--cluster", a.address).out

        await restart(cluster, c, next_release)
        assert "run 'waypost cluster upgrade'" in (await put(b, "/v1/event/fire/deploy")).text
        assert json.loads(run("cluster", "upgrade").out) == {"cluster_version": NEXT_VERSION}
        assert (await put(a, "/v1/event/fire/deploy")).status_code == 200

        c.stop()
        c.environment = THIS_RELEASE
        c.begin()
        downgraded = c.process.wait()
        assert downgraded.code == 65
        assert "Upgrade" in downgraded.err
        c.environment = next_release
        c.start()
        await cluster.wait_for_members("abc")
