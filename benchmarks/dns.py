"""Compare the DNS API of a secured node with CoreDNS, which serves the same records from a file.

dnsperf alternates A and SRV queries for a service with ten instances, and keeps 100 in flight on
four sockets. It needs the Debian package ``dnsperf``, and ``coredns`` on the PATH.
"""

import json
import re
import shlex
import subprocess
from collections.abc import Iterable
from pathlib import Path

from benchmarks import tls
from benchmarks.calls.envoy import Sidecar
from benchmarks.calls.programs import installed
from benchmarks.clusters import wait_for
from benchmarks.deployed.servers import Endpoint, Processes
from benchmarks.idle import processor_ns
from benchmarks.rounds import OURS, Figures, alternate, print_table
from benchmarks.servers import ours
from waypost._net.free_ports import free_ports
from waypost._protocol.access.connection_string import parse_connection_string

CPU, RATE = "CPU time per query, µs", "Queries per second"
SECONDS = 2
HOSTS = [f"127.1.0.{number}" for number in range(1, 11)]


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


def _waypost() -> Figures:
    with tls.secret_option() as secret, ours(*secret) as node:
        token = parse_connection_string(tls.enforce(node.native, secret)).token
        for number, host in enumerate(HOSTS):
            Endpoint(f"http://{node.http}", token).request(
                "PUT",
                f"/api/v1/services/bench/instances/i{number}",
                json.dumps({"host": host, "port": 8080, "ttl": 0}),
            )
        return _load(node.process.pid, int(node.dns.rpartition(":")[2]))


def _coredns() -> Figures:
    with Processes() as processes:
        (port,), hosts = free_ports(1), [("bench", host) for host in HOSTS]
        line = coredns_line(processes.directory, port, "waypost", hosts)
        server = Sidecar(processes.start(*shlex.split(line)).pid, port)
        wait_for(server.listens, "CoreDNS")
        return _load(*server)


def _load(pid: int, port: int) -> Figures:
    options = f"-s 127.0.0.1 -p {port} -l {SECONDS} -c 4 -q 100 -e"
    with Processes() as processes:
        (queries := processes.directory / "queries").write_text(
            "bench.service.waypost A\nbench.service.waypost SRV\n"
        )
        before_ns = processor_ns(pid)
        command = [installed("dnsperf", "dnsperf"), *options.split(), "-d", queries]
        report = subprocess.check_output(command, text=True)
        used_us = (processor_ns(pid) - before_ns) / 1000
    if not (answered := re.search(r"NOERROR (\d+) \(100", report)):
        raise RuntimeError(f"Some queries got an error: {report}")
    return {CPU: used_us / int(answered[1]), RATE: int(answered[1]) / SECONDS}


def measure(rounds: int) -> dict[str, list[Figures]]:
    """Return the rounds of Waypost, and then those of CoreDNS under its name and version."""
    version = subprocess.check_output(["coredns", "-version"], text=True).split()[0]
    return alternate({OURS: _waypost, version.replace("-", " "): _coredns}, rounds)


def main() -> None:
    print_table(measure(5), {})
