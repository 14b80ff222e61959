"""The cost of three local proxies in front of three instances.

The proxies take turns in each round. Envoy and HAProxy have one thread and a fixed list.
"""

import re
import subprocess
import sys
from collections.abc import Iterator, Sequence

from benchmarks.calls.deployment import HOSTS, HTTP, SMALL, Deployment
from benchmarks.calls.envoy import Sidecar, sidecar
from benchmarks.calls.report import Table
from benchmarks.checks import rss_mb
from benchmarks.clusters import wait_for
from benchmarks.deployed.servers import Processes
from benchmarks.idle import processor_ns
from benchmarks.rounds import Figures
from tests.support.downloads import installed
from waypost._cli.demo.ports import free_ports

CONNECTIONS = 32
"""The connections while the CPU time is measured. The latency is that of a single connection."""
CPU, LATENCY, MEMORY = "CPU time per request", "Added latency", "Resident memory"
UNITS = {CPU: "µs", LATENCY: "µs", MEMORY: "MiB"}
TARGETS = {CPU: 0.9, LATENCY: 1.0, MEMORY: 0.7}


def compare(deployment: Deployment, _libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    with Processes() as processes, sidecar(deployment, HTTP, SMALL) as envoy:
        proxies = {
            "Waypost": _waypost(deployment, processes),
            "Envoy": envoy,
            "HAProxy": _haproxy(deployment, processes),
        }
        for name, proxy in proxies.items():
            wait_for(lambda proxy=proxy: proxy.call(1_000), name)
        results: dict[str, list[Figures]] = {name: [] for name in proxies}
        for _ in range(rounds):
            _, direct_us = _load(HOSTS[0], deployment.ports[HTTP], 1)
            for name, proxy in proxies.items():
                results[name].append(_measure(proxy, direct_us))
    with_units = {
        name: [{f"{row}, {unit}": each[row] for row, unit in UNITS.items()} for each in figures]
        for name, figures in results.items()
    }
    yield Table("A local proxy", with_units, {})
    pairs = zip(results["Waypost"], results["Envoy"], strict=True)
    ratios = [{row: ours[row] / theirs[row] for row in UNITS} for ours, theirs in pairs]
    yield Table("Relative to Envoy", {"Waypost": ratios}, TARGETS)


def _waypost(deployment: Deployment, processes: Processes) -> Sidecar:
    deployment.service(HTTP, SMALL)
    (port,) = free_ports(1)
    variables = (f"{name}={value}" for name, value in deployment.environment.items())
    command = sys.executable, "-m", "waypost", "proxy", f"{HTTP.service(SMALL)}:{port}"
    return Sidecar(processes.start("env", *variables, *command).pid, port)


def _haproxy(deployment: Deployment, processes: Processes) -> Sidecar:
    (port,) = free_ports(1)
    lines = ["global", "nbthread 1", "maxconn 1000", "listen proxy", "mode http"]
    lines += [f"bind 127.0.0.1:{port}"]
    lines += [f"server {host} {host}:{deployment.ports[HTTP]}" for host in HOSTS[:SMALL]]
    (processes.directory / "haproxy.cfg").write_text("\n".join([*lines, ""]))
    return Sidecar(processes.start(installed("haproxy", "haproxy"), "-f", "haproxy.cfg").pid, port)


def _measure(proxy: Sidecar, direct_us: float) -> Figures:
    before_ns = processor_ns(proxy.pid)
    requests, _ = _load("127.0.0.1", proxy.port, CONNECTIONS)
    return {
        CPU: (processor_ns(proxy.pid) - before_ns) / 1000 / requests,
        LATENCY: _load("127.0.0.1", proxy.port, 1)[1] - direct_us,
        MEMORY: rss_mb(proxy.pid) * 1e6 / 2**20,
    }


def _load(host: str, port: int, connections: int) -> tuple[int, float]:
    """Send requests for a second. Return their number, and their median latency in µs."""
    options = f"--threads 1 --connections {connections} --duration 1 --latency".split()
    command = [installed("wrk", "wrk"), *options, f"http://{host}:{port}/"]
    report = subprocess.check_output(command, text=True)
    assert not re.search("Non-2xx|Socket errors", report), report
    median, unit, requests = re.search(
        r"(?s) 50% +([\d.]+)(us|ms).*? (\d+) requests", report
    ).groups()
    return int(requests), float(median) * (1000 if unit == "ms" else 1)
