"""Three-node Waypost and etcd clusters for benchmarks.

Each member is a process with its own data directory. Both kinds of cluster can report their leader
and restart a member that was killed.
"""

import base64
import contextlib
import json
import os
import shutil
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from benchmarks.servers import PYTHON
from waypost._base.net.free_ports import free_ports

NAMES = ("a", "b", "c")
START_S = 30.0
"""The time limit for a server to start, with a wide margin for a busy machine."""


class Machine(NamedTuple):
    """The place of a member."""

    host: str = "127.0.0.1"
    prefix: tuple[str, ...] = ()
    """The command that runs a program there."""


Machines = Mapping[str, Machine]
LOOPBACK: Machines = dict.fromkeys(NAMES, Machine())


class Cluster(Protocol):
    """A cluster of three members."""

    engine: str
    processes: dict[str, subprocess.Popen[bytes]]

    def start(self, name: str) -> None:
        """Start or restart a member."""
        ...

    def leader(self) -> str:
        """Return the name of the leader, or an empty string if there is no leader."""
        ...

    def native(self, name: str) -> str:
        """Return the client address of a member, as host:port."""
        ...


class OurCluster:
    """Three ``waypost serve --cluster`` processes."""

    def __init__(
        self,
        engine: str,
        directory: Path,
        python: str = PYTHON,
        *options: str,
        machines: Machines = LOOPBACK,
    ) -> None:
        self._machines = machines
        self._options = options
        self.engine = engine
        self._python = python
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._directory = directory
        self._ports = {name: tuple(free_ports(2)) for name in NAMES}

    def start(self, name: str) -> None:
        port, http = self._ports[name]
        log = (self._directory / f"{name}.log").open("ab")
        self.processes[name] = subprocess.Popen(
            [
                *self._machines[name].prefix,
                *(self._python, "-m", "waypost", "serve", "--name", name),
                *("--data-dir", str(self._directory / name)),
                *(
                    "--port",
                    str(port),
                    "--http-port",
                    str(http),
                    "--dns-port",
                    "0",
                    "--engine",
                    self.engine,
                ),
                *("--cluster", ",".join(f"{each}={self.native(each)}" for each in NAMES)),
                *self._options,
            ],
            stdout=log,
            stderr=log,
        )
        log.close()

    def leader(self) -> str:
        for name in NAMES:
            with contextlib.suppress(OSError, ValueError):
                status = _json(f"http://{self.http(name)}/api/v1/status")
                if status.get("leader"):
                    return str(status["leader"])
        return ""

    def native(self, name: str) -> str:
        return f"{self._machines[name].host}:{self._ports[name][0]}"

    def http(self, name: str) -> str:
        return f"{self._machines[name].host}:{self._ports[name][1]}"

    def listeners(self, name: str) -> dict[str, str]:
        """Wait until a member has started, and return the address of each of its APIs."""

        def ready_lines() -> list[str]:
            lines = (self._directory / f"{name}.log").read_text().splitlines()
            return [line for line in lines if line.startswith("{") and line.endswith("}")]

        wait_for(lambda: bool(ready_lines()), f"node {name}")
        return json.loads(ready_lines()[-1])


class EtcdCluster:
    """Three etcd processes with the default heartbeat (100 ms) and election timeout (1,000 ms)."""

    engine = "etcd"

    def __init__(self, directory: Path, program: str, machines: Machines) -> None:
        self._machines = machines
        self._program = program
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._directory = directory
        self._ports = {name: tuple(free_ports(2)) for name in NAMES}

    def start(self, name: str) -> None:
        urls = {
            each: f"http://{self._machines[each].host}:{self._ports[each][1]}" for each in NAMES
        }
        client, peer = f"http://{self.native(name)}", urls[name]
        peers = ",".join(f"{each}={url}" for each, url in urls.items())
        self.processes[name] = subprocess.Popen(
            [
                *self._machines[name].prefix,
                *(self._program, f"--name={name}", f"--data-dir={self._directory / name}"),
                *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
                *(f"--initial-cluster={peers}", "--log-level=error"),
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def leader(self) -> str:
        for name in NAMES:
            with contextlib.suppress(OSError, ValueError):
                status = _json(f"http://{self.native(name)}/v3/maintenance/status", {})
                if status.get("leader") == status["header"]["member_id"]:
                    return name
        return ""

    def native(self, name: str) -> str:
        return f"{self._machines[name].host}:{self._ports[name][0]}"


@contextlib.contextmanager
def our_cluster(
    engine: str, python: str = PYTHON, *options: str, machines: Machines = LOOPBACK
) -> Iterator[OurCluster]:
    """Run a three-node Waypost cluster, using the build that is installed in ``python``."""
    with (
        _directory() as directory,
        _running(OurCluster(engine, directory, python, *options, machines=machines)) as cluster,
    ):
        yield cluster


@contextlib.contextmanager
def etcd_cluster(program: str = "etcd", machines: Machines = LOOPBACK) -> Iterator[EtcdCluster]:
    with _directory() as directory, _running(EtcdCluster(directory, program, machines)) as cluster:
        yield cluster


@contextlib.contextmanager
def _running[C: Cluster](cluster: C) -> Iterator[C]:
    try:
        for name in NAMES:
            cluster.start(name)
        wait_for(lambda: takes_writes(cluster), "a leader")
        yield cluster
    finally:
        for process in cluster.processes.values():
            process.kill()
        for process in cluster.processes.values():
            process.wait()


def takes_writes(cluster: Cluster) -> bool:
    """Return True if the cluster has a leader that accepts a write."""
    leader = cluster.leader()
    if not leader:
        return False
    try:
        if isinstance(cluster, EtcdCluster):
            key = base64.b64encode(b"/warm").decode()
            _json(f"http://{cluster.native(leader)}/v3/kv/put", {"key": key, "value": key})
        elif isinstance(cluster, OurCluster):
            url = f"http://{cluster.http(leader)}/api/v1/services/warm/instances/warm"
            _json(url, {"host": "127.0.0.1", "port": 1, "ttl": 0}, "PUT")
    except OSError, ValueError:
        return False
    return True


def wait_for(is_so: Callable[[], bool], what: str) -> None:
    until = time.monotonic() + START_S
    while not is_so():
        if time.monotonic() > until:
            raise RuntimeError(f"Timed out after {START_S:g} s while waiting for {what}.")
        time.sleep(0.05)


def _json(url: str, body: dict[str, Any] | None = None, method: str = "POST") -> dict[str, Any]:
    request = urllib.request.Request(url)
    if body is not None:
        head = {"Content-Type": "application/json"}
        request = urllib.request.Request(url, json.dumps(body).encode(), head, method=method)
    with urllib.request.urlopen(request, timeout=2) as response:
        return json.loads(response.read() or b"{}")


@contextlib.contextmanager
def _directory() -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(dir=os.environ.get("WAYPOST_BENCH_DIR") or None))
    try:
        yield path
    except BaseException:
        for log in path.glob("*.log"):
            print(f"--- {log.name}\n{log.read_text()[-2000:]}")
        raise
    finally:
        shutil.rmtree(path, ignore_errors=True)
