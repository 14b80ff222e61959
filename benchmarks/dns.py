"""Compare the DNS API of a secured node with CoreDNS, which serves the same records from a file.

dnsperf alternates A and SRV queries for a service with ten instances, and keeps 100 in flight on
four sockets. It needs the Debian package ``dnsperf``, and ``coredns`` on the PATH.

The first table needs no CoreDNS. It compares a pick name with the cached list of the same service,
on a node and on an agent. A query to an agent also counts the CPU time of its node.
"""

import json
import re
import shlex
import statistics
import subprocess
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from benchmarks import tls
from benchmarks.calls.envoy import Sidecar
from benchmarks.calls.programs import installed
from benchmarks.clusters import wait_for
from benchmarks.deployed.servers import Endpoint, Processes
from benchmarks.idle import processor_ns
from benchmarks.rounds import OURS, Figures, alternate, format_median, markdown, print_table
from benchmarks.servers import PYTHON, ours
from waypost._base.net.free_ports import free_ports
from waypost._base.protocol.access.connection_string import parse_connection_string

CPU, RATE = "CPU time per query, µs", "Queries per second"
SECONDS = 2
HOSTS = [f"127.1.0.{number}" for number in range(1, 11)]
PICK_RATIO_MAX = 2


def coredns_line(directory: Path, port: int, domain: str, hosts: Iterable[tuple[str, str]]) -> str:
    """Configure CoreDNS for pairs of a service and a host, and return its command line."""
    records = [f"$ORIGIN {domain}.", "@ 0 SOA ns hostmaster 1 3600 600 86400 0"]
    for number, (service, host) in enumerate(hosts):
        records += [f"{service}.service 0 A {host}", f"i{number}.addr 0 A {host}"]
        records.append(f"{service}.service 0 SRV 1 1 8080 i{number}.addr")
    (directory / "records").write_text("\n".join([*records, ""]))
    plugins = "bind 127.0.0.1\nfile records\nloadbalance"  # Waypost also shuffles the records.
    (directory / "Corefile").write_text(f"{domain}:{port} {{\n{plugins}\n}}\n")
    return "coredns -quiet"


def _register(http: str, token: str, service: str, hosts: Iterable[str]) -> None:
    endpoint = Endpoint(f"http://{http}", token)
    for number, host in enumerate(hosts):
        body = json.dumps({"host": host, "port": 8080, "ttl": 0})
        endpoint.request("PUT", f"/api/v1/services/{service}/instances/i{number}", body)


def _port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def _waypost() -> Figures:
    with tls.secret_option() as secret, ours(*secret) as node:
        token = parse_connection_string(tls.enforce(node.native, secret)).token
        _register(node.http, token, "bench", HOSTS)
        return _load([node.process.pid], _port_of(node.dns))


def _coredns() -> Figures:
    with Processes() as processes:
        (port,), hosts = free_ports(1), [("bench", host) for host in HOSTS]
        line = coredns_line(processes.directory, port, "waypost", hosts)
        server = Sidecar(processes.start(*shlex.split(line)).pid, port)
        wait_for(server.listens, "CoreDNS")
        return _load([server.pid], port)


def _load(pids: list[int], port: int, name: str = "bench.service.waypost") -> Figures:
    options = f"-s 127.0.0.1 -p {port} -l {SECONDS} -c 4 -q 100 -e"
    with Processes() as processes:
        (queries := processes.directory / "queries").write_text(f"{name} A\n{name} SRV\n")
        before_ns = sum(map(processor_ns, pids))
        command = [installed("dnsperf", "dnsperf"), *options.split(), "-d", queries]
        report = subprocess.check_output(command, text=True)
        used_us = (sum(map(processor_ns, pids)) - before_ns) / 1000
    if not (answered := re.search(r"NOERROR (\d+) \(100", report)):
        raise RuntimeError(f"Some queries got an error: {report}")
    return {CPU: used_us / int(answered[1]), RATE: int(answered[1]) / SECONDS}


def measure(rounds: int) -> dict[str, list[Figures]]:
    """Return the rounds of Waypost, and then those of CoreDNS under its name and version."""
    version = subprocess.check_output(["coredns", "-version"], text=True).split()[0]
    return alternate({OURS: _waypost, version.replace("-", " "): _coredns}, rounds)


def _pick_row(title: str, pids: list[int], port: int, service: str, rounds: int) -> list[str]:
    sides = {
        kind: partial(_load, pids, port, f"{service}.{kind}.waypost")
        for kind in ("service", "pick")
    }
    alternate(sides, 1)  # Fill the caches.
    results = alternate(sides, rounds)

    lists, picks = ([figures[CPU] for figures in results[kind]] for kind in sides)
    ratios = [pick / listed for pick, listed in zip(picks, lists, strict=True)]
    verdict = "met" if statistics.median(ratios) <= PICK_RATIO_MAX else "**missed**"
    return [title, *map(format_median, (lists, picks, ratios)), verdict]


def compare_picks(rounds: int) -> str:
    """Return a table of the CPU time per query for lists and for pick names."""
    rows = [["", "List, µs", "Pick, µs", "Ratio", f"≤ {PICK_RATIO_MAX}"], ["---"] * 5]
    with tls.secret_option() as secret, ours(*secret) as node, Processes() as processes:
        token = parse_connection_string(tls.enforce(node.native, secret)).token
        waypost = [PYTHON, "-m", "waypost"]
        allow = [*waypost, "allow", "agents", "--agent", "m1", "--resolve", "*", *secret]
        line = subprocess.check_output([*allow, "--server", node.native], text=True).strip()

        (port,) = free_ports(1)
        options = f"--name m1 --http-port 0 --dns-port {port} --data-dir agent"
        agent = processes.start(*waypost, "agent", "--server", line, *options.split())
        wait_for(Sidecar(agent.pid, port).listens, "the agent")

        servers = {
            "Node": ([node.process.pid], _port_of(node.dns)),
            "Agent": ([node.process.pid, agent.pid], port),
        }
        for count in 10, 5_000:
            service = f"bench-{count}"
            hosts = (f"127.1.{number // 250}.{number % 250 + 1}" for number in range(count))
            _register(node.http, token, service, hosts)
            for name, server in servers.items():
                rows.append(_pick_row(f"{name}, {count:,} instances", *server, service, rounds))
    return markdown(rows)


def main() -> None:
    print(compare_picks(5))
    print_table(measure(5), {})
