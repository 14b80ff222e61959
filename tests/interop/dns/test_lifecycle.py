"""Unmodified dig, kdig, HAProxy, nginx and libc follow changes of instances and nodes."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.interop.dns.programs import HOSTS, Backends, Proxy, dig, haproxy, kdig, nginx
from tests.interop.dns.resolved import PROGRAM
from tests.interop.dns.sid import current
from tests.interop.lifecycle import SERVICE, Observations, killer, live_through, usable
from tests.interop.over_http import Api, eventually
from tests.interop.port_53 import run_at_port_53
from tests.interop.program import installed
from tests.support.process_cluster import ClusterProcesses

NAME = f"{SERVICE}.service.waypost"


def see(observed: Observations, found: Callable[[], object]) -> None:
    """Wait until these are found, and nobody else."""
    hosts = {HOSTS[each] for each in usable(observed)}
    eventually(lambda: found() == hosts, lambda: f"{hosts}, not {found()}")


@pytest.mark.parametrize("client", [dig, kdig])
def test_dig_and_kdig_follow_at_every_node(
    client: Callable[..., list[str]], cluster: ClusterProcesses, api: Api
) -> None:
    def sees(observed: Observations) -> None:
        for node in cluster.running:
            see(observed, lambda node=node: set(client(node.dns.rpartition(":")[2], NAME)))

    live_through(api, {each: {"host": host} for each, host in HOSTS.items()}, sees, killer(cluster))


def proxied(cluster: ClusterProcesses, api: Api, start: Callable[..., Proxy]) -> None:
    """Check that a proxy follows instance changes, using all nodes as DNS servers."""
    resolvers = [node.dns for node in cluster.nodes.values()]
    with Backends() as backends, start(backends.port, *resolvers) as proxy:
        places = {each: {"host": host, "port": backends.port} for each, host in HOSTS.items()}
        live_through(api, places, lambda observed: see(observed, proxy.seen), killer(cluster))


def test_haproxy_follows_by_srv(cluster: ClusterProcesses, api: Api, tmp_path: Path) -> None:
    proxied(cluster, api, lambda _, *resolvers: haproxy(tmp_path / "haproxy", *resolvers))


# It is slow: a second a step, and five when it asks the node that is gone.
def test_nginx_follows_by_address(cluster: ClusterProcesses, api: Api, tmp_path: Path) -> None:
    proxied(cluster, api, lambda *where: nginx(tmp_path / "nginx", *where))


def test_libc_follows_whatever_servers_etc_resolv_conf_names(tmp_path: Path) -> None:
    assert run_at_port_53("tests.interop.dns.glibc", tmp_path) == "found, followed, and gone\n"


def test_systemd_resolved_set_up_as_the_page_says_asks_us_beside_other_servers(
    tmp_path: Path,
) -> None:
    current(*PROGRAM)  # in its own network it could not be fetched
    unshare = [installed("unshare", "util-linux"), "--mount", "--net"]
    module = [sys.executable, "-m", "tests.interop.dns.resolved", str(tmp_path)]
    done = subprocess.run([*unshare, *module], capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout) == (0, "both found\n"), done.stderr
