"""The cost of a client to one server. Waypost checks tokens. etcd has no users, which favors it."""

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.against import Build
from benchmarks.checks import rss_mb
from benchmarks.deployed import servers
from benchmarks.fleet import processes
from benchmarks.fleet.processes import Clients, idle_usage, usage
from benchmarks.rounds import OURS, Figures, Targets, alternate, print_table
from benchmarks.servers import etcd_version
from waypost._base.net.free_ports import free_ports

NEW = "CPU per new client, µs"
IDLE = "CPU per idle client, µs/s"
MEMORY = "Memory per client, kB"
CHANGE = "CPU per watcher and change, µs"
MINIMAL = "minimal server"
EMPTY_S = 3.0
"""How long a server is measured without clients. That cost is not attributed to the clients."""
IDLE_S = 10.0
"""How long idle clients are measured. It is one lease, and therefore three renewals."""
CHANGES = 30


def compare(here: Build, other: Build, count: int, rounds: int) -> bool:
    """Print the costs of all sides, and return whether the targets are met."""
    results, targets = measure([here, other], count, rounds)
    return print_table(results, targets | dict.fromkeys((IDLE, MEMORY), (other.name, 1.05)))


def measure(
    builds: list[Build], count: int, rounds: int
) -> tuple[dict[str, list[Figures]], Targets]:
    """Return the rounds of the builds and of the other servers, and the targets for the latter."""
    sides: dict[str, Callable[[], Figures]] = {MINIMAL: partial(_minimal, count)}
    sides |= {build.name: partial(_waypost, build, count) for build in builds}
    targets = {CHANGE: (MINIMAL, 1.5)}
    program = os.environ.get("WAYPOST_BENCH_ETCD", "").split(",")[-1]
    with tempfile.TemporaryDirectory() as directory:
        if program and shutil.which("go"):
            etcd = f"etcd {etcd_version(program).split()[-1]}"
            clients = processes.build_go(Path(__file__).with_name("etcd_clients"), directory)
            sides[etcd] = partial(_etcd, program, clients, count)
            targets[NEW] = etcd, 0.6
        else:
            print("Skipped etcd. Install Go, and set WAYPOST_BENCH_ETCD to the path of etcd.")
        results = alternate(sides, rounds)
    return {OURS: results[OURS]} | results, targets


def _measure(pid: int, clients: Clients, count: int) -> Figures:
    clients.run("change")  # The first change opens the writer's connection.
    empty, empty_mb = idle_usage([pid], EMPTY_S), rss_mb(pid)
    connecting = usage([pid], lambda: clients.run("connect"))
    memory_kb = (rss_mb(pid) - empty_mb) * 1000
    time.sleep(processes.SETTLE_S)
    idle = idle_usage([pid], IDLE_S)
    changing = usage([pid], lambda: [clients.run("change") for _ in range(CHANGES)])
    return {
        # On average, half of the clients are connected while the others connect.
        NEW: (connecting.above(empty)[0] + connecting.above(idle)[0]) / 2 / count,
        IDLE: idle.above(empty)[0] / idle.seconds / count,
        MEMORY: memory_kb / count,
        CHANGE: changing.above(idle)[0] / CHANGES / count,
    }


def _waypost(build: Build, count: int) -> Figures:
    with (
        servers.waypost(build.python, 1) as server,
        processes.waypost_clients(build.python, server.connection_string, count) as clients,
    ):
        return _measure(server.pids[0], clients, count)


def _etcd(program: str, clients_program: str, count: int) -> Figures:
    with (
        servers.etcd(program, 1) as server,
        processes.started([clients_program, server.endpoint.url, str(count)]) as clients,
    ):
        return _measure(server.pids[0], clients, count)


def _minimal(count: int) -> Figures:
    port, command = str(*free_ports(1)), processes.script(sys.executable, "minimal.py")
    with (
        servers.Processes() as files,
        processes.started([*command, "serve", port, *files.certificate()]) as server,
        processes.started([*command, "connect", port, str(count)]) as clients,
    ):
        clients.run("connect")
        changing = usage(server.pids, lambda: [clients.run("change") for _ in range(CHANGES)])
    return {CHANGE: changing.us[0] / CHANGES / count}
