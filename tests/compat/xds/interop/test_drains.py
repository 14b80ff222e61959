"""A drain on three secured nodes succeeds only if every real xDS client has accepted it."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.xds.programs import GRPC_CLIENTS, Caller, python_client
from tests.support.clients.xds.providers import Provider
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),
]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SecuredCluster]:
    with SecuredCluster(tmp_path) as cluster:
        for name in ("a", "b"):
            provider = Provider(name)
            cluster.callback(provider.stop)
            cluster.register("rpc", name, provider.grpc_port)
            cluster.register("web", name, provider.http_port)
        yield cluster


def drain(cluster: SecuredCluster, service: str, deadline: str = "30s") -> tuple[int, int]:
    """Drain the instance a, and return the numbers of all and of unconfirmed watchers."""
    arguments = "drain", service, "a", "--deadline", deadline
    result = cluster.cli.run(*arguments, server=cluster.admin)
    report = result.json
    assert (result.code == 0) == (not report["unseen"] and not report["unreached"])
    return report["watchers"], report["unseen"]


def wait_for_both(caller: Caller) -> None:
    poll_until(lambda: set(caller.call(20)) == {"a", "b"}, caller.log)


@pytest.mark.needs("agent")
def test_every_client_confirms_a_drain_and_resumes_after_a_restart(cluster: SecuredCluster) -> None:
    with contextlib.ExitStack() as stack:
        callers = [stack.enter_context(cluster.grpc_client(kind, "rpc")) for kind in GRPC_CLIENTS]
        envoy = stack.enter_context(cluster.envoy("web"))
        for caller in (*callers, envoy):
            wait_for_both(caller)
        assert drain(cluster, "web") == (1, 0)
        assert drain(cluster, "rpc")[1] == 0
        for caller in (*callers, envoy):
            poll_until(lambda: set(caller.call(20)) == {"b"}, caller.log)  # noqa: B023

        for node in cluster.nodes.values():
            node.kill()
            node.start()
        assert drain(cluster, "rpc", "20s")[1] == 0
        poll_until(lambda: drain(cluster, "web", "2s") == (1, 0), "Envoy has resumed")

    poll_until(lambda: drain(cluster, "rpc", "1s") == (0, 0), "the clients have left")
    assert drain(cluster, "web") == (0, 0)


@pytest.mark.needs("agent")
def test_denial_through_an_agent_is_in_the_audit_log(cluster: SecuredCluster) -> None:
    agent = cluster.start_agent("other", cluster.allow("frontend", "--resolve", "web"))
    with python_client(cluster.directory / "client", [agent["xds"]], "xds:///rpc") as client:
        assert not {"a", "b"} & set(client.call(1))
        token = cluster.admin.rpartition("@")[0]
        logs = [
            cluster.cli.run("audit", "--seen", server=f"{token}@{node.address}").out
            for node in cluster.nodes.values()
        ]

    assert "resolve rpc" in "".join(logs)


def test_drain_fails_while_a_client_is_frozen(cluster: SecuredCluster) -> None:
    with cluster.envoy("web") as envoy:
        wait_for_both(envoy)
        envoy.process.pause()
        try:
            assert drain(cluster, "web", "1s") == (1, 1)
        finally:
            envoy.process.resume()
        assert drain(cluster, "web")[1] == 0
