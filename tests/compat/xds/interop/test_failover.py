"""Real xDS clients follow a split on three secured nodes, and survive the loss of each node."""

import contextlib
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.support.clients.xds.programs import (
    GRPC_CLIENTS,
    Caller,
    Envoy,
    envoy_program,
    wait_for_versions,
)
from tests.support.clients.xds.providers import Provider
from tests.support.clients.xds.secured_cluster import HOSTS, NAME, SecuredCluster
from tests.support.namespaces import run_in_namespace

CHANGE_S = 10
"""The time in which a client must see a change after the loss of a node."""
CALLS = 5_000
"""With this many random picks, two points are 4.7 standard deviations of a 10% share."""
pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),
]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SecuredCluster]:
    """Return a cluster in which ``rpc`` and ``web`` have the versions "old" and "new"."""
    with SecuredCluster(tmp_path) as cluster:
        for name in ("old", "new"):
            provider = Provider(name)
            cluster.callback(provider.stop)
            cluster.register("rpc", name, provider.grpc_port, "--version", name)
            cluster.register("web", name, provider.http_port, "--version", name)
        yield cluster


def split(cluster: SecuredCluster, *shares: str) -> None:
    for service in ("rpc", "web"):
        cluster.run("split", service, *shares)


def check_split(cluster: SecuredCluster, callers: Mapping[str, Caller]) -> None:
    split(cluster, "new=100")
    wait_for_versions(callers, {"new"}, may_fail=True)
    split(cluster, "old=90", "new=10")
    wait_for_versions(callers, {"old", "new"})
    for kind, caller in callers.items():
        calls = CALLS if kind in GRPC_CLIENTS else 500  # Envoy does not pick at random.
        shares = {name: 100 * count / calls for name, count in caller.call(calls).items()}
        print(kind, shares)
        assert shares == pytest.approx({"old": 90, "new": 10}, abs=2), kind


def check_losses(cluster: SecuredCluster, callers: Mapping[str, Caller], *faults: str) -> None:
    """Lose each node in turn. A client stays on its node until then, so each client is hit."""
    versions = ["old", "new"]
    for fault in faults:
        for name, node in cluster.nodes.items():
            node.kill() if fault == "kill" else node.process.pause()
            lost_s = time.monotonic()
            with cluster.without(name):
                split(cluster, f"{versions[0]}=100")
            wait_for_versions(callers, {versions[0]})
            print(fault, name, elapsed_s := round(time.monotonic() - lost_s, 1))
            assert elapsed_s < CHANGE_S, (fault, name)
            node.start() if fault == "kill" else node.process.resume()
            versions.reverse()


@pytest.mark.needs("agent")
def test_every_client_follows_a_split_and_survives_each_node(cluster: SecuredCluster) -> None:
    with contextlib.ExitStack() as stack:
        callers: dict[str, Caller] = {
            kind: stack.enter_context(cluster.grpc_client(kind, "rpc")) for kind in GRPC_CLIENTS
        }
        callers["envoy"] = stack.enter_context(cluster.envoy("web"))
        through_agent = Envoy(cluster.directory / "local", [cluster.agent["xds"]], "web", "GRPC")
        callers["envoy through the agent"] = stack.enter_context(through_agent)
        check_split(cluster, callers)
        check_losses(cluster, callers, "kill", "hang")


def test_one_name_for_all_nodes_survives_each_killed_node(cluster: SecuredCluster) -> None:
    """Java and Node cannot authenticate, so they connect as on an open cluster."""
    cluster.run("allow", "anyone", "--resolve", "rpc")
    hosts = cluster.directory / "hosts"
    hosts.write_text("".join(f"{host} {NAME}\n" for host in HOSTS.values()))
    with contextlib.ExitStack() as stack:
        callers: dict[str, Caller] = {}
        for kind, make in GRPC_CLIENTS.items():
            client = make(cluster.directory / kind, [f"{NAME}:{cluster.xds_port}"], "xds:///rpc")
            if kind in ("grpcio", "grpc-go"):
                options = ["--tls", str(cluster.directory / kind)]
                options += ["--server", f"{NAME}:{cluster.xds_tls_port}"]
                client.write_bootstrap(*options, server=cluster.shop)
            client.use_hosts(hosts)
            callers[kind] = stack.enter_context(client)
        split(cluster, "new=100")
        wait_for_versions(callers, {"new"}, may_fail=True)
        check_losses(cluster, callers, "kill")


@pytest.mark.needs("agent")
def test_envoy_and_the_agent_leave_a_node_that_is_cut_off(tmp_path: Path) -> None:
    envoy_program()  # The namespace has no access to the package index.

    result = run_in_namespace("tests.compat.xds.interop.partitions", tmp_path)

    print(result.out)
    assert result.code == 0


@pytest.mark.needs("agent")
def test_clients_start_during_an_outage_and_follow_afterwards(cluster: SecuredCluster) -> None:
    split(cluster, "new=100")
    with cluster.grpc_client("grpcio", "rpc") as earlier:
        wait_for_versions({"grpcio": earlier}, {"new"}, may_fail=True)
    for node in cluster.nodes.values():
        node.kill()

    with contextlib.ExitStack() as stack:
        callers = {
            kind: stack.enter_context(cluster.grpc_client(kind, "rpc")) for kind in GRPC_CLIENTS
        }
        wait_for_versions(callers, {"new"}, may_fail=True)
        for node in cluster.nodes.values():
            node.begin()
        for node in cluster.nodes.values():
            node.wait_ready()
        split(cluster, "old=100")
        wait_for_versions(callers, {"old"})
