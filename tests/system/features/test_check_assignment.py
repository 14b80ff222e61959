"""Tests for assigning checks to nodes, especially checks of ``localhost`` targets."""

import socket
from collections import Counter
from pathlib import Path

import pytest

from tests.support.check_targets import ok, target
from tests.support.clusters import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import LogBatch, Register
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost._server.features.checks.assignment import (
    at_instance_host,
    member_for,
    required_node,
    seed_of,
)
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time


async def test_localhost_check_runs_on_the_node_of_its_instance(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        cluster.server_options = {name: {"check_allow": ()} for name in "bc"}
        await cluster.start()
        registry, features = cluster.up["b"].registry, cluster.up["b"].features
        async with target(ok()) as server:
            for number in range(8):  # Hashing alone would assign most of these to other nodes.
                name = f"o-{number}"
                instance = Instance("orders", name, "10.0.0.1", 80, node="a")
                await registry.register(instance, ttl_ms=0)
                check = Check("http", kind="http", target=f"http://localhost:{server.port}/")
                await features.checks.put("orders", name, check)
            await wait_until(
                lambda: all(
                    record.health == "passing"
                    for record in (registry.unfiltered.catalog.service("orders") or {}).values()
                ),
                "all checks pass",
            )


async def test_localhost_check_moves_to_the_instance_address_on_failover(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        registry, features = cluster.up["b"].registry, cluster.up["b"].features
        port = free_port()
        with socket.create_server(("127.0.0.1", port)) as inside, socket.socket() as outside:
            outside.bind(("127.0.0.3", port))
            async with target(ok(), inside), target(ok(b"", "500 Oh"), outside):
                instance = Instance("orders", "o-1", "127.0.0.3", port, node="a")
                await registry.register(instance, ttl_ms=0)
                check = Check(
                    "http", kind="http", target=f"http://localhost:{port}/", interval_ms=1_000
                )
                await features.checks.put("orders", "o-1", check)
                await wait_until(
                    lambda: registry.unfiltered.record("orders", "o-1").health == "passing",
                    "node a has probed the loopback address",
                )
                await cluster.kill("a")
                await wait_until(
                    lambda: registry.unfiltered.record("orders", "o-1").health == "critical",
                    "another node has probed the instance's address",
                )


@pytest.mark.parametrize(
    ("kind", "check_target", "outside"),
    [
        ("http", "http://localhost:8080/health?x=1", "http://[fd00::7]:8080/health?x=1"),
        ("http", "https://me:pw@127.0.0.1/", "https://me:pw@[fd00::7]:443/"),
        ("tcp", "[::1]:80", "[fd00::7]:80"),
        ("grpc", "localhost:50051/some.Service", "[fd00::7]:50051/some.Service"),
        ("tcp", "10.0.0.9:80", ""),
        ("http", "http://localhost.example/", ""),
    ],
)
def test_only_loopback_targets_require_a_specific_node(
    kind: str, check_target: str, outside: str
) -> None:
    catalog = Catalog()
    instance = Instance("orders", "o-1", "fd00::7", 80, node="a")
    apply_entry(catalog, 1, LogBatch(1, [[Register(instance)]]))
    check, key = Check("c", kind=kind, target=check_target), ("orders", "o-1", "", "c")  # type: ignore[arg-type]

    assert required_node(catalog, key, check) == ("a" if outside else "")
    if outside:
        assert at_instance_host(catalog, key, check).target == outside


def test_checks_spread_evenly_and_only_a_lost_members_move() -> None:
    seeds = [seed_of("orders", f"i-{number}", "", "http") for number in range(9_000)]
    before = [member_for(seed, ["a", "b", "c"]) for seed in seeds]
    after = [member_for(seed, ["c", "a"]) for seed in seeds]

    assert all(2_700 < count < 3_300 for count in Counter(before).values())
    moved = [b for a, b in zip(before, after, strict=True) if a == "b"]
    assert all(1_200 < count < 1_800 for count in Counter(moved).values())
    assert all(a == b for a, b in zip(before, after, strict=True) if a != "b")
    assert member_for(1, []) == ""
