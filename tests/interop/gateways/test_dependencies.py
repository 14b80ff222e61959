"""Each kind of real reporter appears in the dependency graph of three secured nodes."""

import ssl
import sys
from typing import Any

import httpx2
import pytest

from tests.interop.gateways.setups import Setup
from tests.support.clients.xds.providers import Provider
from tests.support.clients.xds.secured_cluster import HOSTS, SecuredCluster
from tests.support.processes import Process
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(400),
]
FIGURES_S = 60
"""Figures appear when their slot is closed, up to 17 seconds after the report."""
JOB = """
import asyncio, contextlib, sys, waypost

async def main():
    async with waypost.connect(cache_dir=None) as registry:
        for number in range(int(sys.argv[1])):
            with contextlib.suppress(KeyError):
                async with registry.service("orders").call():
                    if number < int(sys.argv[2]):
                        raise KeyError

asyncio.run(main())
"""


def edges_at(cluster: SecuredCluster, node: str) -> dict[tuple[str, str], dict[str, Any]]:
    """Return a node's dependencies by consumer and service."""
    response = httpx2.get(
        f"https://{HOSTS[node]}:{cluster.https_port}/api/v1/graph",
        headers={"authorization": f"Bearer {cluster.admin.partition('@')[0]}"},
        verify=ssl.create_default_context(cafile=cluster.ca),
    )
    edges = response.raise_for_status().json()["dependencies"]
    return {(edge["consumer"], edge["service"]): edge for edge in edges}


def only_edge(cluster: SecuredCluster, consumer: str) -> dict[str, Any]:
    """Wait until every node has figures of a consumer's calls to "orders", and no other edge."""
    key = (consumer, "orders")

    def is_everywhere() -> bool:
        graphs = (edges_at(cluster, node) for node in HOSTS)
        return all(list(edges) == [key] and edges[key]["traffic"] for edges in graphs)

    poll_until(is_everywhere, lambda: edges_at(cluster, "c"), timeout_s=FIGURES_S)
    return edges_at(cluster, "c")[key]


@pytest.mark.parametrize("gateway", ["nginx", "traefik"])
def test_gateway_that_reports_its_log_has_an_edge(setup: Setup, gateway: str) -> None:
    instance = setup.add("a", "1")
    if gateway == "nginx":
        setup.start_direct_nginx(instance)
    else:
        setup.start_traefik()
    setup.start_report()

    with setup.load():
        edge = only_edge(setup.cluster, "edge")

    assert (edge["processes"], edge["traffic"]["sources"]) == (0, ["log"])


@pytest.mark.needs("xds")
def test_envoy_has_one_edge_for_its_watch_and_its_reports(setup: Setup) -> None:
    setup.add("a", "1")
    setup.add("b", "1", name="billing")  # Envoy has no grant for it.
    setup.start_envoy()

    with setup.load():
        edge = only_edge(setup.cluster, "edge")

    assert (edge["processes"], edge["traffic"]["sources"]) == (1, ["envoy"])


@pytest.mark.needs("xds", "agent")
def test_proxyless_grpc_client_keeps_its_edge_after_it_exits(setup: Setup) -> None:
    cluster = setup.cluster
    provider = Provider("a")
    cluster.callback(provider.stop)
    cluster.register("orders", "a", provider.grpc_port, "--version", "1")

    with cluster.grpc_client("grpcio", "orders") as client:
        poll_until(lambda: client.call(20) == {"a": 20}, client.log)
        edge = only_edge(cluster, "shop")
    assert (edge["processes"], edge["traffic"]["sources"]) == (1, ["grpc"])

    poll_until(lambda: edges_at(cluster, "c")["shop", "orders"]["processes"] == 0)


def test_every_node_adds_up_the_calls_of_short_lived_callers_at_all_nodes(setup: Setup) -> None:
    cluster = setup.cluster
    setup.add("a", "1")
    calls_and_errors = (("100", "0"), ("60", "30"), ("40", "20"))
    jobs = [
        cluster.enter_context(
            Process(
                [sys.executable, "-c", JOB, *counts],
                env=cluster.cli.env | {"WAYPOST": f"{cluster.token}@{node.address}"},
            )
        )
        for node, counts in zip(cluster.nodes.values(), calls_and_errors, strict=True)
    ]
    assert [job.wait().code for job in jobs] == [0, 0, 0]

    def totals() -> list[tuple[int, ...]]:
        edges = [edges_at(cluster, node)["shop", "orders"] for node in HOSTS]
        return [(e["processes"], e["traffic"]["requests"], e["traffic"]["errors"]) for e in edges]

    only_edge(cluster, "shop")
    poll_until(lambda: totals() == [(0, 200, 50)] * 3, totals)
