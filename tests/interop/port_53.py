"""A cluster that serves DNS on port 53, at the addresses listed in ``/etc/resolv.conf``.

This requires a private network and a private copy of that file, so the client code runs as a
separate module inside new namespaces.
"""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.interop.rest_client import Api
from tests.support.downloads import installed
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import NodeProcess


class Loopback:
    """Places each node at its own loopback address."""

    hosts = {"a": "127.0.0.1", "b": "127.0.0.2", "c": "127.0.0.3"}  # noqa: RUF012

    def at(self, name: str) -> list[str]:
        """Return no command prefix, because all nodes share one namespace."""
        return []


class Cluster:
    """Three nodes that serve DNS on port 53."""

    def __init__(self, directory: Path) -> None:
        self._resolv_conf = directory / "resolv.conf"
        self.processes = ClusterProcesses(directory, "--dns-port", "53", network=Loopback())
        self.api = Api(self.processes)
        self.name_servers("a")

    def name_servers(self, first: str) -> None:
        """List all nodes in ``resolv.conf``, starting with ``first``."""
        names = sorted(Loopback.hosts, key=lambda name: name != first)
        lines = [f"nameserver {Loopback.hosts[name]}\n" for name in names]
        self._resolv_conf.write_text("".join(lines))  # A new file would not be mounted.

    def kill_the_leader(self, spared: str = "") -> None:
        """Make the leader the first name server and kill it. ``spared`` is an HTTP address."""
        leader = asyncio.run(self.processes.leader_but(spared))
        self.name_servers(leader.name)
        leader.kill()

    @property
    def follower(self) -> NodeProcess:
        """A node that is not the leader."""
        leader = asyncio.run(self.processes.leader())
        return next(node for node in self.processes.nodes.values() if node is not leader)


@contextmanager
def inside(directory: Path) -> Iterator[Cluster]:
    """Start the cluster. Only a module that ``run_at_port_53`` runs can call this."""
    cluster = Cluster(directory)
    try:
        cluster.processes.start()
        yield cluster
    finally:
        cluster.api.close()
        cluster.processes.stop()


def run_at_port_53(module: str, directory: Path) -> str:
    """Run a module in new namespaces with the directory as its argument. Return its output."""
    (directory / "resolv.conf").touch()
    unshare = [installed("unshare", "util-linux"), "--map-root-user", "--mount", "--net"]
    script = (
        f"ip link set lo up; mount --bind {directory}/resolv.conf /etc/resolv.conf; "
        f"exec {sys.executable} -m {module} {directory}"
    )
    done = subprocess.run(
        [*unshare, "sh", "-ec", script], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
