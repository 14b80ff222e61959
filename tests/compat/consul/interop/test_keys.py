"""Unmodified Consul clients store keys, hold locks and run transactions."""

import asyncio
import itertools
import subprocess
from pathlib import Path

import httpx2
import pytest

from tests.compat.consul.interop.lockers import Locker
from tests.support.clients.consul.programs import (
    PY_CONSUL,
    PYTHON_CONSUL2,
    Traefik,
    js_command,
    python_command,
)
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


def follower(cluster: ClusterProcesses) -> str:
    """Return the HTTP address of a node that is not the leader."""
    leader = asyncio.run(cluster.leader())
    return next(node.http for node in cluster.nodes.values() if node is not leader)


def run(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr[-4000:]


@pytest.mark.parametrize(("package", "more"), [(PY_CONSUL, ["ttl"]), (PYTHON_CONSUL2, [])])
def test_python_client_stores_keys_and_holds_locks(
    package: str, more: list[str], cluster: ClusterProcesses
) -> None:
    run([*python_command(package, "py_keys.py"), follower(cluster), *more])


def test_js_client_stores_keys_and_holds_locks(cluster: ClusterProcesses, tmp_path: Path) -> None:
    run([*js_command(tmp_path / "js", "js_keys.js"), follower(cluster)])


def test_traefik_takes_its_configuration_from_keys(
    cluster: ClusterProcesses, tmp_path: Path
) -> None:
    at = follower(cluster)
    servers = "traefik/http/services/web/loadbalancer/servers"

    def put(key: str, value: str) -> None:
        assert httpx2.put(f"http://{at}/v1/kv/{key}", content=value).json() is True

    put("traefik/http/routers/web/rule", "Host(`web.example`)")
    put("traefik/http/routers/web/service", "web")
    put(f"{servers}/0/url", "http://127.1.0.1:80")
    with Traefik(tmp_path / "traefik", at, from_keys=True) as traefik:
        traefik.expect("web", "http://127.1.0.1:80")
        put(f"{servers}/1/url", "http://127.1.0.2:80")
        traefik.expect("web", "http://127.1.0.1:80", "http://127.1.0.2:80")
        asyncio.run(cluster.leader_but(at)).kill()
        asyncio.run(cluster.leader())
        removed = httpx2.delete(f"http://{at}/v1/kv/{servers}/1?recurse", timeout=10)
        assert removed.json() is True
        traefik.expect("web", "http://127.1.0.1:80")


def test_lock_has_one_holder_while_leaders_are_killed(
    cluster: ClusterProcesses, tmp_path: Path
) -> None:
    nodes = [node.http for node in cluster.nodes.values()]
    lockers = [
        Locker(python_command(PY_CONSUL, "py_locker.py"), nodes, "p"),
        Locker(js_command(tmp_path / "js", "js_locker.js"), nodes[::-1], "j"),
    ]
    try:

        def all_held(times: int) -> None:
            before = [len(locker.held()) for locker in lockers]
            poll_until(
                lambda: all(
                    len(locker.held()) >= count + times
                    for locker, count in zip(lockers, before, strict=True)
                ),
                lambda: [locker.process for locker in lockers],
            )

        all_held(10)
        leader = asyncio.run(cluster.leader())
        leader.kill()
        all_held(10)
        leader.begin()
        leader.wait_ready()
        asyncio.run(cluster.leader()).kill()
        all_held(10)

        held = sorted(time for locker in lockers for time in locker.held())
    finally:
        for locker in lockers:
            locker.process.kill()
    for (_, until), (since, _) in itertools.pairwise(held):
        assert until <= since, "Two clients held the lock at the same time."
