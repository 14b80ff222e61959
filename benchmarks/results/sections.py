"""The sections of RESULTS.md. Each runs an existing benchmark at a size that takes few minutes."""

import os
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from benchmarks import (
    capacity,
    deployed,
    dns,
    etcd,
    failover,
    hosting,
    keys,
    load,
    notifications,
    overload,
    quiet,
    servers,
    shipping,
)
from benchmarks.against import ROOT, Build
from benchmarks.balancing.__main__ import p99_ms
from benchmarks.calls import LIBRARIES, mutual_tls, parts, proxy
from benchmarks.calls.deployment import Deployment
from benchmarks.calls.report import Table, format_table
from benchmarks.deployed import report
from benchmarks.deployed.servers import Processes
from benchmarks.fleet import CLIENTS, costs
from benchmarks.rounds import OURS, Figures, alternate, format_comparison

RESULTS, CHART = "benchmarks/RESULTS.md", "benchmarks/deployed.svg"
DOCS = "docs/explanation/performance.md"
Pages = dict[str, str]
"""The new text for each file."""
HERE = Build(OURS, ROOT, sys.executable)
ETCD = os.environ.get("WAYPOST_BENCH_ETCD", "etcd").split(",")[-1]
LOAD_S = 2
SINGLE, IN_BULK = "500 concurrent writes, per second", "Writes in bulk, per second"


def _etcd_name() -> str:
    if not (version := servers.etcd_version(ETCD)):
        raise RuntimeError("etcd or wrk is not installed. See RESULTS.md for the requirements.")
    return f"etcd {version.split()[-1]}"


def _tables(*tables: Table) -> Pages:
    return {RESULTS: "\n\n".join(format_table(table)[0] for table in tables)}


def _throughput(rounds: int) -> Pages:
    arguments = f"--rounds {rounds} --seconds {LOAD_S} --nodes 1 3 --rows".split()
    options, etcds = deployed.parse([*arguments, *deployed.HTTPS_ROWS]), {_etcd_name(): ETCD}
    return throughput_pages(report.Run(deployed.measure([HERE], etcds, options), "", list(etcds)))


def throughput_pages(run: report.Run) -> Pages:
    image = "![A bar chart of the table](deployed.svg)"
    return {RESULTS: f"{report.table(run)}\n\n{image}", CHART: report.chart(run)}


def _native(rounds: int) -> Pages:
    shapes = {SINGLE: load.SINGLE, IN_BULK: load.IN_BULK}

    def ours(shape: load.Shape) -> float:
        with servers.ours() as node:
            return load.registrations(node.native, shape, LOAD_S).per_second

    def over_grpc(shape: load.Shape) -> float:
        with servers.etcd(ETCD) as address:
            return load.puts(address, shape, LOAD_S).per_second

    def gateway() -> Figures:
        with servers.etcd(ETCD) as address:
            rate, *_ = etcd.posted(address, "/v3/kv/put", etcd.put_bodies(), 500, seconds=LOAD_S)
        return {SINGLE: rate}

    sides = {
        OURS: lambda: {row: ours(shape) for row, shape in shapes.items()},
        f"{_etcd_name()}, gRPC": lambda: {row: over_grpc(shape) for row, shape in shapes.items()},
        f"{_etcd_name()}, gateway": gateway,
    }
    return {RESULTS: format_comparison(alternate(sides, rounds), {})[0]}


def _dns(rounds: int) -> Pages:
    return {RESULTS: format_comparison(dns.measure(rounds), {})[0]}


def _quiet(rounds: int) -> Pages:
    return {RESULTS: format_comparison(*quiet.measure(ETCD, _etcd_name(), rounds))[0]}


def _notifications(rounds: int) -> Pages:
    return {RESULTS: format_comparison(*notifications.measure(rounds))[0]}


def _keys(rounds: int) -> Pages:
    return {RESULTS: keys.compare(ETCD, _etcd_name(), rounds)}


def _fleet(rounds: int) -> Pages:
    results, targets = costs.measure([HERE], CLIENTS["costs"], rounds)
    ours = Table("A Python client with a registration and a watch", {"Cost": results[OURS]}, {})
    return {RESULTS: format_comparison(results, targets)[0], DOCS: format_table(ours)[0]}


def _capacity(rounds: int) -> Pages:
    table = Table("Unit", alternate({"Cost": capacity.measure}, rounds), {})
    return dict.fromkeys((RESULTS, DOCS), format_table(table)[0])


def _calls(rounds: int) -> Pages:
    with Processes() as processes:
        arguments = Deployment(processes), LIBRARIES, rounds
        tables = [*parts.quiet(*arguments), *parts.busy(*arguments), *parts.start(*arguments)]
    for table in tables:
        for figures in (each for column in table.rounds.values() for each in column):
            for row in figures.keys() - table.targets.keys():
                if "fixed address" not in row and "latency" not in row:
                    del figures[row]
    return _tables(*tables)


def _proxy(rounds: int) -> Pages:
    with Processes() as processes:
        return _tables(*proxy.compare(Deployment(processes), (), rounds))


def _grpc(rounds: int) -> Pages:
    with Processes() as processes:
        return _tables(*proxy.compare_grpc(Deployment(processes), (), rounds))


def _mtls(rounds: int) -> Pages:
    with Processes() as processes:
        return _tables(*mutual_tls.compare(Deployment(processes), LIBRARIES, rounds))


def _hosting(rounds: int) -> Pages:
    return _tables(*hosting.compare(rounds))


def _shipping(rounds: int) -> Pages:
    return {RESULTS: format_comparison(*shipping.measure(rounds))[0]}


def _balancing(rounds: int) -> Pages:
    settings = {"Shared machines": "antagonists, load 0.75", "Unequal": "20 unequal, load 0.7"}
    policies = {"Round robin": "round robin", "Least request": "least request"}
    policies |= {"Prequal": "Prequal", "Waypost without weights": "no weights", OURS: "ours"}
    results = {}
    with ProcessPoolExecutor() as pool:
        for column, setting in settings.items():
            runs = [pool.map(partial(p99_ms, setting, p), range(rounds)) for p in policies.values()]
            results[column] = [
                dict(zip(policies, ms, strict=True)) for ms in zip(*runs, strict=True)
            ]
    return _tables(Table("p99 latency, ms", results, {}))


def _failover(rounds: int) -> Pages:
    return {RESULTS: failover.compare(ETCD, _etcd_name(), rounds)[0]}


def _overload(rounds: int) -> Pages:
    stall = overload.Scenario("stall", 1, 0.65)
    rows = {
        "Default settings": stall,
        "Attempt timeout of 2 s in 4 s": stall._replace(attempt_timeout_s=2, timeout_s=4),
    }

    def ratio(scenario: overload.Scenario, seed: int) -> float:
        seeds, control = range(seed, seed + 1), scenario._replace(max_attempts=1)
        ours, without = (overload.simulate(each, seeds).recovery_s for each in (scenario, control))
        return ours / without

    results = {
        str(count or "One per call"): [
            {row: ratio(each._replace(processes=count), seed) for row, each in rows.items()}
            for seed in range(overload.SEEDS.start, overload.SEEDS.start + rounds)
        ]
        for count in overload.PROCESSES
    }
    return _tables(Table("Consumer processes", results, dict.fromkeys(rows, 1.2)))


SECTIONS: dict[str, tuple[Callable[[int], Pages], int]] = {
    "throughput": (_throughput, 5),
    "native": (_native, 3),
    "dns": (_dns, 5),
    "quiet": (_quiet, 5),
    "notifications": (_notifications, 3),
    "keys": (_keys, 5),
    "fleet": (_fleet, 3),
    "capacity": (_capacity, 3),
    "calls": (_calls, 3),
    "proxy": (_proxy, 5),
    "grpc": (_grpc, 5),
    "mtls": (_mtls, 5),
    "hosting": (_hosting, 3),
    "shipping": (_shipping, 5),
    "balancing": (_balancing, 3),
    "failover": (_failover, 5),
    "overload": (_overload, 5),
}
"""The function and the number of rounds of each section."""
