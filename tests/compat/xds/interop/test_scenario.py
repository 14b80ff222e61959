"""Real xDS clients follow a service through its lifecycle and through a leader failure."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.interop.rest_client import Api
from tests.support.clients.xds.programs import Caller, Envoy, js_client, python_client
from tests.support.clients.xds.providers import Provider
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

SERVICE = "orders"
Make = Callable[[Path, list[str]], Caller]

CALLERS: dict[str, Make] = {
    "grpcio": lambda directory, nodes: python_client(directory, nodes, f"xds:///{SERVICE}"),
    "grpc-js": lambda directory, nodes: js_client(directory, nodes, f"xds:///{SERVICE}"),
    "envoy": lambda directory, nodes: Envoy(directory, nodes, SERVICE, "GRPC"),
    "envoy-delta": lambda directory, nodes: Envoy(directory, nodes, SERVICE, "DELTA_GRPC"),
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path, "--xds-port", "0") as processes:
        yield processes


@pytest.fixture
def providers() -> Iterator[dict[str, Provider]]:
    providers = {name: Provider(name) for name in "abc"}
    try:
        yield providers
    finally:
        for provider in providers.values():
            provider.stop()


@pytest.mark.parametrize("kind", CALLERS)
def test_client_follows_a_service_and_survives_the_leader(
    kind: str,
    cluster: ClusterProcesses,
    api: Api,
    providers: dict[str, Provider],
    tmp_path: Path,
) -> None:
    def register(name: str) -> None:
        provider = providers[name]
        port = provider.http_port if kind.startswith("envoy") else provider.grpc_port
        api.register(SERVICE, name, port=port)

    register("a")
    register("b")
    nodes = [node.xds for node in cluster.nodes.values()]
    with CALLERS[kind](tmp_path / "client", nodes) as caller:

        def expect_responses(names: str, *, none_fails: bool = True) -> None:
            counts: dict[str, int] = {}

            def has_responders() -> bool:
                counts.clear()
                counts.update(caller.call(10))
                if none_fails:
                    assert set(counts) <= set("abc"), (counts, caller.log())
                return set(counts) == set(names)

            poll_until(has_responders, lambda: f"{names}: {counts}\n{caller.log()}")

        expect_responses("ab", none_fails=False)

        api.set_health(SERVICE, "a", "critical")
        expect_responses("b")
        api.set_health(SERVICE, "a", "passing")
        expect_responses("ab")

        api.set_health(SERVICE, "a", "draining")
        expect_responses("b")
        api.deregister(SERVICE, "a")
        expect_responses("b")
        register("a")
        expect_responses("ab")

        api.deregister(SERVICE, "a")
        api.deregister(SERVICE, "b")
        poll_until(lambda: not set(caller.call(3)) & set("ab"), caller.log)
        register("b")
        expect_responses("b", none_fails=False)

        leader = asyncio.run(cluster.leader())
        leader.kill()
        assert set(caller.call(20)) == {"b"}
        register("c")
        expect_responses("bc")

        counted = [api.metric(node, "waypost_xds_refused_total") for node in cluster.running]
        assert counted == [0, 0], caller.log()
