"""Compare secured Waypost clusters with an earlier commit, with etcd and with Consul.

The benchmark needs the Debian packages etcd-server, wrk, gcc, libssl-dev and openssl, and takes
about 12 minutes. Set WAYPOST_BENCH_ETCD to a comma-separated list of etcd executables. The targets
refer to the last one, on which the etcd engine also runs. Consul is included if it is on the
PATH or in WAYPOST_BENCH_CONSUL.
"""

import argparse
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from benchmarks import against, consul, idle, load
from benchmarks.against import Build
from benchmarks.deployed import report, servers
from benchmarks.deployed.report import BASELINE, ON_ETCD, OURS, UNSECURED, Figures, Key
from benchmarks.servers import WITH_CONSUL, etcd_version, ours

HTTPS_ROWS = ("register", "consul", "renew", "resolve")
ROWS = (*HTTPS_ROWS, "native", "idle")
SETUPS = ("1", "3", ON_ETCD)
Step = Callable[[], Figures]


def main(arguments: Sequence[str] = ()) -> int:
    """Run the benchmark and print its table. Return 1 if a target is missed, else 0."""
    options = parse(arguments)
    etcds = {
        f"etcd {etcd_version(program).split()[-1]}": program for program in options.etcd_programs
    }
    with against.both(OURS, options.against) as (here, other):
        if ON_ETCD in options.nodes:
            for build in (here, other):
                build.run("-m", "pip", "install", "--quiet", "grpcio")
        rounds = measure([other, here], etcds, options)
    run = report.Run(rounds, other.name, list(etcds))
    print(f"\n{report.table(run)}")
    return 0 if all(row.is_met for row in report.rows(run)) else 1


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks deployed", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument(
        "--nodes", nargs="+", choices=SETUPS, default=SETUPS, help="'etcd' is three nodes on etcd"
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="the duration of each load")
    parser.add_argument("--against", default=BASELINE, help="a commit, or a checkout with a .venv")
    options = parser.parse_args(arguments)
    options.etcd_programs = os.environ.get("WAYPOST_BENCH_ETCD", "etcd").split(",")
    for program in (*options.etcd_programs, "wrk", "cc", "openssl"):
        if not shutil.which(program):
            parser.error(f"{program} is not installed. See --help for the requirements.")
    return options


def measure(
    builds: Sequence[Build], etcds: dict[str, str], options: argparse.Namespace
) -> list[Figures]:
    """Return the figures of each round. This build is the last of ``builds``."""
    if "consul" in options.rows:
        os.environ.update(WITH_CONSUL)
    steps = _steps(builds, etcds, options)
    rounds: list[Figures] = [{} for _ in range(options.rounds)]
    began = time.monotonic()

    def record(number: int, figures: Figures) -> None:
        rounds[number] |= figures
        for key, value in figures.items():
            where = f"{time.monotonic() - began:4.0f} s, round {number + 1} of {len(rounds)}"
            print(f"{where}: {key.row}, {key.side}, nodes: {key.setup}: {value:,.0f}", flush=True)

    for number in range(options.rounds):
        # Reverse the order in every other round, so that a drift in speed cancels out.
        for step in reversed(steps) if number % 2 else steps:
            record(number, step())
    if "idle" in options.rows:
        print("Measuring idle clients …", flush=True)
        for number, figures in enumerate(_idle(builds, options.rounds)):
            record(number, figures)
    return rounds


def _steps(
    builds: Sequence[Build], etcds: dict[str, str], options: argparse.Namespace
) -> list[Step]:
    """Return the steps of one round. Steps whose results are compared run close together."""
    steps: list[Step] = []
    rows, seconds = set(options.rows), options.seconds
    if rows.intersection(HTTPS_ROWS):
        # The etcd engine is also compared with etcd itself, which runs with three members.
        for nodes in sorted({1 if setup == "1" else 3 for setup in options.nodes}):
            steps += [partial(_waypost, build, nodes, rows, seconds) for build in builds]
            steps += [partial(_etcd, *each, nodes, rows, seconds) for each in etcds.items()]
            if nodes == 1 and consul.PROGRAM and rows & {"consul", "resolve"}:
                steps.append(partial(_consul, consul.PROGRAM, rows, seconds))
        if ON_ETCD in options.nodes:
            program = [*etcds.values()][-1]
            steps += [partial(_on_etcd, build, program, rows, seconds) for build in builds]
    if "native" in rows:
        steps += [partial(_native, build, seconds) for build in builds]
        steps.append(partial(_unsecured, builds[-1], seconds))
    return steps


def _rates(
    server: servers.Server, side: str, setup: str, rows: Collection[str], seconds: int
) -> Figures:
    loads = {row: request for row, request in server.loads.items() if row in rows}
    rates = server.endpoint.rates(list(loads.values()), seconds) if loads else []
    return {Key(row, setup, side): rate for row, rate in zip(loads, rates, strict=True)}


def _waypost(build: Build, nodes: int, rows: set[str], seconds: int) -> Figures:
    with servers.waypost(build.python, nodes) as server:
        return _rates(server, build.name, str(nodes), rows, seconds)


def _on_etcd(build: Build, program: str, rows: set[str], seconds: int) -> Figures:
    with (
        servers.etcd(program, 3) as store,
        servers.waypost(build.python, 3, *store.options) as server,
    ):
        return _rates(server, build.name, ON_ETCD, rows - {"consul"}, seconds)


def _etcd(side: str, program: str, members: int, rows: set[str], seconds: int) -> Figures:
    setup, has_consul_row = str(members), "consul" in rows
    with servers.etcd(program, members) as server:
        rates = _rates(
            server, side, setup, rows | {"register"} if has_consul_row else rows, seconds
        )
    if has_consul_row:  # Both kinds of registration are compared with a put.
        rates[Key("consul", setup, side)] = rates[Key("register", setup, side)]
    return rates


def _consul(program: str, rows: set[str], seconds: int) -> Figures:
    version = subprocess.check_output([program, "version"], text=True).split()[1]
    with servers.consul(program) as server:
        return _rates(server, f"Consul {version.removeprefix('v')}", "1", rows, seconds)


def _native(build: Build, seconds: int) -> Figures:
    with servers.waypost(build.python, 1) as server:
        return {Key("native", "1", build.name): servers.native_rate(server, seconds)}


def _unsecured(build: Build, seconds: int) -> Figures:
    with ours(python=build.python) as node:
        loaded = load.registrations(node.native, load.Shape(servers.CONNECTIONS, 1, 1), seconds)
    return {Key("native", "1", UNSECURED): loaded.per_second}


def _idle(builds: Sequence[Build], count: int) -> list[Figures]:
    """Measure all builds at the same time. Idle clients leave most of the CPU free."""
    rounds: list[Figures] = [{} for _ in range(count)]
    with ThreadPoolExecutor() as pool:
        results = pool.map(lambda build: idle.rounds(build.python, count), builds)
        for build, result in zip(builds, results, strict=True):
            for figures, costs in zip(rounds, result, strict=True):
                for shape, cost in costs.items():
                    figures[Key(f"idle: {shape}", "1", build.name)] = sum(cost)
    return rounds
