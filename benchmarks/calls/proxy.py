"""The cost of three local proxies in front of three instances.

The proxies take turns in each round. Envoy and HAProxy have one thread and a fixed list.
"""

import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from benchmarks.calls.deployment import GRPC, HOSTS, HTTP, SMALL, Deployment, Listener
from benchmarks.calls.envoy import Sidecar, sidecar
from benchmarks.calls.programs import grpc_peer, installed
from benchmarks.calls.report import Table
from benchmarks.checks import rss_mb
from benchmarks.clusters import wait_for
from benchmarks.deployed.servers import Processes
from benchmarks.idle import processor_ns
from benchmarks.rounds import Figures
from waypost._base.net.free_ports import free_ports

CONNECTIONS = 32
"""The connections while the CPU time is measured. The latency is that of a single connection."""
CPU, LATENCY, MEMORY = "CPU time per request", "Added latency", "Resident memory"
UNITS = {CPU: "µs", LATENCY: "µs", MEMORY: "MiB"}
TARGETS = {CPU: 0.9, LATENCY: 1.0, MEMORY: 0.7}
BUSY, ALONE = f"{CONNECTIONS} calls at a time", "One call at a time"
GRPC_TARGETS = {BUSY: 0.85, ALONE: 1.0}


@contextmanager
def _proxies(deployment: Deployment, listener: Listener) -> Iterator[dict[str, Sidecar]]:
    deployment.service(listener, SMALL)
    with Processes() as processes, sidecar(deployment, listener, SMALL) as envoy:
        proxies = {
            "Waypost": start_waypost(deployment, processes, listener.service(SMALL)),
            "Envoy": envoy,
            "HAProxy": _haproxy(deployment, processes, listener),
        }
        for name, proxy in proxies.items():
            wait_for(proxy.listens, name)
        yield proxies


def compare(deployment: Deployment, _libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    with _proxies(deployment, HTTP) as proxies:
        for proxy in proxies.values():
            proxy.call(1_000)
        results: dict[str, list[Figures]] = {name: [] for name in proxies}
        for _ in range(rounds):
            _, direct_us = load(HOSTS[0], deployment.ports[HTTP], 1)
            for name, proxy in proxies.items():
                results[name].append(_measure(proxy, direct_us))
    with_units = {
        name: [{f"{row}, {unit}": each[row] for row, unit in UNITS.items()} for each in figures]
        for name, figures in results.items()
    }
    yield Table("A local proxy", with_units, {})
    yield relative_to_envoy(results, TARGETS)


def compare_grpc(deployment: Deployment, _libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    """Measure unary calls of grpc-go, whose client uses one connection."""
    program = grpc_peer(deployment.directory)

    def cpu_us(proxy: Sidecar, calls: int, concurrency: int) -> float:
        before_ns, address = processor_ns(proxy.pid), f"127.0.0.1:{proxy.port}"
        subprocess.run([program, "call", address, str(calls), str(concurrency)], check=True)
        return (processor_ns(proxy.pid) - before_ns) / 1000 / calls

    def measure(proxy: Sidecar) -> Figures:
        return {BUSY: cpu_us(proxy, 10_000, CONNECTIONS), ALONE: cpu_us(proxy, 2_000, 1)}

    with Processes() as processes:
        addresses = (f"{host}:{deployment.ports[GRPC]}" for host in HOSTS[:SMALL])
        processes.start(program, "serve", *addresses)
        with _proxies(deployment, GRPC) as proxies:
            # The first round is a warm-up.
            _, *rows = ([measure(each) for each in proxies.values()] for _ in range(rounds + 1))
    results = dict(zip(proxies, map(list, zip(*rows, strict=True)), strict=True))
    yield Table("CPU time per gRPC call, µs", results, {})
    yield relative_to_envoy(results, GRPC_TARGETS)


def relative_to_envoy(results: dict[str, list[Figures]], targets: Figures) -> Table:
    pairs = zip(results["Waypost"], results["Envoy"], strict=True)
    ratios = [{row: ours[row] / theirs[row] for row in targets} for ours, theirs in pairs]
    return Table("Relative to Envoy", {"Waypost": ratios}, targets)


def start_waypost(deployment: Deployment, processes: Processes, upstream: str) -> Sidecar:
    (port,) = free_ports(1)
    return Sidecar(deployment.start_waypost(processes, "proxy", f"{upstream}:{port}"), port)


def _haproxy(deployment: Deployment, processes: Processes, listener: Listener) -> Sidecar:
    (port,), option = free_ports(1), "proto h2" if listener is GRPC else ""
    lines = ["global", "nbthread 1", "maxconn 1000", "listen proxy", "mode http"]
    lines += [f"bind 127.0.0.1:{port} {option}"]
    lines += [
        f"server {host} {host}:{deployment.ports[listener]} {option}" for host in HOSTS[:SMALL]
    ]
    (processes.directory / "haproxy.cfg").write_text("\n".join([*lines, ""]))
    return Sidecar(processes.start(installed("haproxy", "haproxy"), "-f", "haproxy.cfg").pid, port)


def _measure(proxy: Sidecar, direct_us: float) -> Figures:
    before_ns = processor_ns(proxy.pid)
    requests, _ = load("127.0.0.1", proxy.port, CONNECTIONS)
    return {
        CPU: (processor_ns(proxy.pid) - before_ns) / 1000 / requests,
        LATENCY: load("127.0.0.1", proxy.port, 1)[1] - direct_us,
        MEMORY: rss_mb(proxy.pid) * 1e6 / 2**20,
    }


def load(host: str, port: int, connections: int, *options: str) -> tuple[int, float]:
    """Send requests for a second. Return their number, and their median latency in µs."""
    options += (*f"--threads 1 --connections {connections} --duration 1 --latency".split(),)
    command = [installed("wrk", "wrk"), *options, f"http://{host}:{port}/"]
    report = subprocess.check_output(command, text=True)
    assert not re.search("Non-2xx|Socket errors", report), report
    median, unit, requests = re.search(
        r"(?s) 50% +([\d.]+)(us|ms).*? (\d+) requests", report
    ).groups()
    return int(requests), float(median) * (1000 if unit == "ms" else 1)
