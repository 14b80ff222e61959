"""Unmodified Consul clients register and discover services, and survive a leader failure."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.interop.rest_client import Api
from tests.support.clients.consul.programs import (
    PY_CONSUL,
    PYTHON_CONSUL2,
    LineProgram,
    Make,
    Traefik,
    js_program,
    python_program,
)
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


@pytest.fixture
def follower(cluster: ClusterProcesses) -> NodeProcess:
    """A node that is not the leader, and that the test will not kill."""
    leader = asyncio.run(cluster.leader())
    return next(node for node in cluster.nodes.values() if node is not leader)


def kill_the_leader(cluster: ClusterProcesses, follower: NodeProcess) -> None:
    asyncio.run(cluster.leader_but(follower.http)).kill()


def change_over_rest(api: Api, expect: Any, one: Any, other: Any) -> None:
    """Register, fail, restore, drain, deregister and register an instance over REST."""
    api.register("web", "n-1", host="127.1.0.7", port=8007)
    expect(one, other)
    api.set_health("web", "n-1", "critical")
    expect(one)
    api.set_health("web", "n-1", "passing")
    expect(one, other)
    api.set_health("web", "n-1", "draining")
    expect(one)
    api.deregister("web", "n-1")
    expect(one)
    api.register("web", "n-1", host="127.1.0.7", port=8007)
    expect(one, other)


@pytest.mark.parametrize("package", [PY_CONSUL, PYTHON_CONSUL2])
def test_python_client_registers_and_watches(
    package: str,
    cluster: ClusterProcesses,
    follower: NodeProcess,
    api: Api,
    tmp_path: Path,
) -> None:
    make = python_program(package)
    with (
        make(tmp_path / "watcher", follower.http, "watch", "web") as watcher,
        make(tmp_path / "client", follower.http, "do") as client,
    ):
        watcher.expect([])
        ttl = {"check": "ttl", "with": ["30s"]}
        where = {"address": "127.1.0.8", "port": 8008, "service_id": "p-1", "tags": ["v1"]}
        assert client.request("agent.service.register", ["web"], {**where, "check": ttl}) is True
        scenario(
            api,
            cluster,
            watcher,
            follower,
            Operations(
                report=lambda how: client.request(f"agent.check.ttl_{how}", ["service:p-1"], {}),
                maintenance=lambda is_on: client.request(
                    "agent.service.maintenance", ["p-1", is_on], {}
                ),
                services=lambda: client.request("catalog.services", [], {})[1],
                own=lambda: list(client.request("agent.services", [], {})),
                leave=lambda: client.request("agent.service.deregister", ["p-1"], {}),
                leader=lambda: client.request("status.leader", [], {}),
            ),
        )


def test_js_client_registers_and_watches(
    cluster: ClusterProcesses, follower: NodeProcess, api: Api, tmp_path: Path
) -> None:
    make: Make = js_program
    with (
        make(tmp_path / "watcher", follower.http, "watch", "web") as watcher,
        make(tmp_path / "client", follower.http, "do") as client,
    ):
        watcher.expect([])
        service = {"name": "web", "id": "p-1", "address": "127.1.0.8", "port": 8008, "tags": ["v1"]}
        assert (
            client.request("agent.service.register", {**service, "check": {"ttl": "30s"}}) is None
        )
        scenario(
            api,
            cluster,
            watcher,
            follower,
            Operations(
                report=lambda how: client.request(f"agent.check.{how}", {"id": "service:p-1"}),
                maintenance=lambda on: client.request(
                    "agent.service.maintenance", {"id": "p-1", "enable": on}
                ),
                services=lambda: client.request("catalog.service.list", {}),
                own=lambda: list(client.request("agent.service.list", {})),
                leave=lambda: client.request("agent.service.deregister", {"id": "p-1"}),
                leader=lambda: client.request("status.leader", {}),
            ),
        )


class Operations(NamedTuple):
    """The operations of the scenario, as one library spells them."""

    report: Callable[[str], Any]
    maintenance: Callable[[bool], Any]
    services: Callable[[], Any]
    own: Callable[[], Any]
    leave: Callable[[], Any]
    leader: Callable[[], Any]


def scenario(
    api: Api,
    cluster: ClusterProcesses,
    watcher: LineProgram,
    follower: NodeProcess,
    operations: Operations,
) -> None:
    """Change the instance ``p-1`` and kill the leader, while a program watches ``web``."""

    def expect(*ids: str) -> None:
        watcher.expect(sorted(ids))

    assert operations.own() == ["p-1"]
    operations.report("pass")
    expect("p-1")
    assert operations.services() == {"consul": [], "web": ["v1"]}
    operations.report("fail")
    expect()
    operations.report("warn")
    operations.report("pass")
    expect("p-1")
    operations.maintenance(True)
    expect()
    operations.maintenance(False)
    expect("p-1")
    change_over_rest(api, expect, "p-1", "n-1")
    assert operations.leader() in cluster.addresses

    kill_the_leader(cluster, follower)

    api.register("web", "n-2", host="127.1.0.9", port=8009)
    expect("n-1", "n-2", "p-1")
    operations.leave()
    expect("n-1", "n-2")
    assert operations.own() == []


@pytest.mark.parametrize("watches", [True, False], ids=["watch", "poll"])
def test_traefik_follows_the_catalog(
    watches: bool, cluster: ClusterProcesses, follower: NodeProcess, api: Api, tmp_path: Path
) -> None:
    api.register("web", "n-0", host="127.1.0.6", port=8006)
    with Traefik(tmp_path / "traefik", follower.http, watches=watches) as traefik:
        one, other, third = (f"http://127.1.0.{n}:800{n}" for n in (6, 7, 8))

        def expect(*servers: str) -> None:
            traefik.expect("web", *servers)

        expect(one)
        change_over_rest(api, expect, one, other)
        kill_the_leader(cluster, follower)
        api.register("web", "n-2", host="127.1.0.8", port=8008)
        expect(one, other, third)
        api.deregister("web", "n-2")
        expect(one, other)
