"""Unmodified dig, kdig, HAProxy, nginx and libc follow changes of instances and nodes."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.interop.dns.programs import HOSTS, Backends, Proxy, dig, haproxy, kdig, nginx
from tests.interop.dns.resolved import PROGRAM
from tests.interop.dns.sid import current
from tests.interop.lifecycle import SERVICE, Observations, killer, run_lifecycle, usable
from tests.interop.port_53 import run_at_port_53
from tests.interop.rest_client import Api
from tests.support.downloads import installed
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It needs DNS clients that the gate does not install.")

NAME = f"{SERVICE}.service.waypost"


def expect_hosts(observed: Observations, found: Callable[[], object]) -> None:
    """Wait until a lookup returns exactly the usable instances."""
    hosts = {HOSTS[each] for each in usable(observed)}
    poll_until(lambda: found() == hosts, lambda: f"{hosts}, not {found()}")


@pytest.mark.parametrize("client", [dig, kdig])
def test_dig_and_kdig_follow_at_every_node(
    client: Callable[..., list[str]], cluster: ClusterProcesses, api: Api
) -> None:
    def expect(observed: Observations) -> None:
        for node in cluster.running:
            expect_hosts(observed, lambda node=node: set(client(node.dns.rpartition(":")[2], NAME)))

    run_lifecycle(
        api, {each: {"host": host} for each, host in HOSTS.items()}, expect, killer(cluster)
    )


def proxied(cluster: ClusterProcesses, api: Api, start: Callable[..., Proxy]) -> None:
    """Check that a proxy follows instance changes, using all nodes as DNS servers."""
    resolvers = [node.dns for node in cluster.nodes.values()]
    with Backends() as backends, start(backends.port, *resolvers) as proxy:
        places = {each: {"host": host, "port": backends.port} for each, host in HOSTS.items()}
        run_lifecycle(
            api, places, lambda observed: expect_hosts(observed, proxy.seen), killer(cluster)
        )


def test_haproxy_follows_by_srv(cluster: ClusterProcesses, api: Api, tmp_path: Path) -> None:
    proxied(cluster, api, lambda _, *resolvers: haproxy(tmp_path / "haproxy", *resolvers))


# nginx caches each answer for a second, and waits five seconds for the killed node.
def test_nginx_follows_by_address(cluster: ClusterProcesses, api: Api, tmp_path: Path) -> None:
    proxied(cluster, api, lambda *where: nginx(tmp_path / "nginx", *where))


def test_glibc_follows_a_service(tmp_path: Path) -> None:
    assert run_at_port_53("tests.interop.dns.glibc", tmp_path) == "passed\n"


def test_documented_systemd_resolved_setup_works(
    tmp_path: Path,
) -> None:
    current(*PROGRAM)  # Download it now, because the namespace has no outside access.
    unshare = [installed("unshare", "util-linux"), "--mount", "--net"]
    module = [sys.executable, "-m", "tests.interop.dns.resolved", str(tmp_path)]
    done = subprocess.run([*unshare, *module], capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout) == (0, "passed\n"), done.stderr
