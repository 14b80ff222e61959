"""Compare keys, watches and locks with etcd's gRPC API and its Go mutex, on three nodes with TLS.

Each side runs ten processes of its own client, which perform the same commands. ``RESULTS.md``
describes the work. ``$WAYPOST_BENCH_ETCD`` names the etcd executable.
"""

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from benchmarks.calls.report import Table, format_table
from benchmarks.deployed import servers
from benchmarks.fleet.processes import Clients, build_go, idle_usage, started, usage
from benchmarks.rounds import OURS, Figures, alternate, format_comparison
from benchmarks.servers import etcd_version
from waypost._base.os.open_files import raise_files_max

NODES = 3
PROCESSES = 10
WRITERS = 500
WATCHERS = 1_000
CHANGES = 20
WARM_UP_S = 0.5
LOAD_S = 2.0
IDLE_S = 1.0

PUTS = "500 concurrent puts, per second"
FEW_KEYS = "One of 10 keys changes under 1,000 watchers, servers' CPU in ms"
MANY_KEYS = "One of 1,000 keys changes under 1,000 watchers, servers' CPU in ms"
TURNS = "Ten processes pass a lock around, turns per second"
FEWEST = "Fewest turns of a process"
MOST = "Most turns of a process"
GROWTH = "CPU for a change among 1,000 keys, divided by that among 10"
UNEVENNESS = "Most turns of a process, divided by the fewest"

_HERE = Path(__file__).parent


def main() -> None:
    program = os.environ.get("WAYPOST_BENCH_ETCD", "etcd").split(",")[-1]
    if not (version := etcd_version(program)) or not shutil.which("go"):
        print("Skipped, because etcd, wrk or Go is missing. See RESULTS.md for the requirements.")
        return

    raise_files_max()
    print(f"\n{compare(program, f'etcd {version.split()[-1]}', rounds=5)}")


def compare(program: str, etcd: str, rounds: int) -> str:
    """Measure both sides, and return the tables. ``etcd`` is the title of ``program``."""
    with tempfile.TemporaryDirectory() as directory:
        etcd_clients = build_go(_HERE / "etcd_clients", directory)
        results = alternate({OURS: _waypost, etcd: partial(_etcd, program, etcd_clients)}, rounds)

    minimums = {PUTS: (etcd, 1.5), TURNS: (etcd, 2.0)}
    comparison, _ = format_comparison(results, {FEW_KEYS: (etcd, 0.5)}, minimums)

    ratios = [
        {GROWTH: each[MANY_KEYS] / each[FEW_KEYS], UNEVENNESS: each[MOST] / each[FEWEST]}
        for each in results[OURS]
    ]
    own, _ = format_table(Table("", {OURS: ratios}, {GROWTH: 1.5, UNEVENNESS: 1.5}))
    return f"{comparison}\n\n{own}"


def _waypost() -> Figures:
    grants = ["--keys=bench/"]
    with servers.waypost(sys.executable, NODES, limits=(), grants=grants, instances=0) as server:
        command = sys.executable, "-P", str(_HERE / "clients.py"), server.connection_string
        return _measure(server.pids, command)


def _etcd(program: str, etcd_clients: str) -> Figures:
    with servers.etcd(program, NODES) as server:
        return _measure(server.pids, (etcd_clients, server.options[1]))


def _measure(pids: Sequence[int], command: Sequence[str]) -> Figures:
    with started(*((*command, str(number)) for number in range(PROCESSES))) as clients:
        locks = _locks(pids, clients)
        puts = _puts(pids, clients)
        watches = {FEW_KEYS: _change_ms(pids, clients, 10)}
        watches[MANY_KEYS] = _change_ms(pids, clients, 1_000)
    return puts | watches | locks


def _locks(pids: Sequence[int], clients: Clients) -> Figures:
    clients.run("connect 1")
    with tempfile.NamedTemporaryFile(buffering=0) as last_token:
        last_token.write(bytes(8))
        turns, rate, servers_us, clients_us = _load(pids, clients, "lock", last_token.name)
    return {
        TURNS: rate,
        FEWEST: min(turns),
        MOST: max(turns),
        "Servers' CPU per turn, µs": servers_us,
        "Clients' CPU per turn, µs": clients_us,
    }


def _puts(pids: Sequence[int], clients: Clients) -> Figures:
    clients.run(f"connect {WRITERS // PROCESSES}")
    _, rate, servers_us, clients_us = _load(pids, clients, "put")
    return {
        PUTS: rate,
        "Servers' CPU per put, µs": servers_us,
        "Clients' CPU per put, µs": clients_us,
    }


def _load(
    pids: Sequence[int], clients: Clients, command: str, argument: str = ""
) -> tuple[list[int], float, float, float]:
    """Return each process's operations, the rate, and the servers' and clients' µs for each."""
    clients.run(f"{command} {WARM_UP_S} {argument}")

    counts: list[int] = []
    line = f"{command} {LOAD_S} {argument}"
    used = usage([*pids, *clients.pids], lambda: counts.extend(map(int, clients.run(line))))
    total = sum(counts)
    return counts, total / used.seconds, sum(used.us[:NODES]) / total, sum(used.us[NODES:]) / total


def _change_ms(pids: Sequence[int], clients: Clients, keys: int) -> float:
    """Return the CPU time of all servers for a change of one key in a prefix of ``keys`` keys."""
    prefix = f"bench/{keys}/"
    clients.run(f"connect {WATCHERS // PROCESSES}")
    clients.run(f"fill {prefix} {keys // PROCESSES}")
    time.sleep(WARM_UP_S)  # A follower that lags would report the last keys as changes.
    clients.run(f"watch {prefix} {keys}")

    def change(versions: range) -> None:
        for version in versions:
            seen = sum(map(int, clients.run(f"change {prefix}0-0 {version}")))
            if seen != WATCHERS:
                raise RuntimeError(f"Only {seen} of {WATCHERS} watchers saw the change.")

    change(range(1, 2))  # The first change warms up the servers.
    idle = idle_usage(pids, IDLE_S)
    changing = usage(pids, lambda: change(range(2, 2 + CHANGES)))
    return sum(changing.above(idle)) / CHANGES / 1000
