"""The cost of mutual TLS between services, for both proxies and for Python callers."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial

import psutil

from benchmarks.calls import proxy
from benchmarks.calls.deployment import HTTP, HTTPS, SMALL, Deployment
from benchmarks.calls.envoy import Sidecar, mutual_tls_pair
from benchmarks.calls.parts import BUSY_CALLS, RESUME_CALLS
from benchmarks.calls.report import Table
from benchmarks.clusters import wait_for
from benchmarks.deployed.servers import Processes
from benchmarks.idle import processor_ns
from benchmarks.rounds import Figures, alternate
from waypost._base.net.free_ports import free_ports

PER_REQUEST, PER_CONNECTION = "CPU time per request, µs", "CPU time per new connection, µs"
PYTHON = "CPU time, \N{MULTIPLICATION SIGN} HTTPS by name"


def compare(deployment: Deployment, libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    with Processes() as processes:
        yield from _proxies(deployment, processes, rounds)
        for _ in range(SMALL):
            _serve(deployment, processes, "bench-mtls-python")
        results = {library: _python(deployment, library, rounds) for library in libraries}
    yield Table("A Python caller", results, {PYTHON: 1.15})


def _proxies(deployment: Deployment, processes: Processes, rounds: int) -> Iterator[Table]:
    inbound = _serve(deployment, processes, "bench-mtls")
    http = proxy.start_waypost(deployment, processes, "bench-mtls")
    tcp = proxy.start_waypost(deployment, processes, "tcp://bench-mtls")
    wait_for(lambda: http.call(1) and tcp.listens(), "the outbound proxies")

    def cpu_us(port: int, *pids: int, closes: bool = False) -> float:
        before_ns = sum(map(processor_ns, pids))
        shape = (1, "--header", "Connection: close") if closes else (proxy.CONNECTIONS,)
        requests, _ = proxy.load("127.0.0.1", port, *shape)
        return (sum(map(processor_ns, pids)) - before_ns) / 1000 / requests

    with mutual_tls_pair(deployment) as (outer, inner):
        sides = {
            "Waypost": lambda: {PER_REQUEST: cpu_us(http.port, http.pid, *inbound)},
            "Envoy": lambda: {PER_REQUEST: cpu_us(outer.port, outer.pid, inner.pid)},
        }
        alternate(sides, 1)  # This round opens the connections.
        results = alternate(sides, rounds)
    yield Table("Both proxies", results, {})
    yield proxy.relative_to_envoy(results, {PER_REQUEST: 0.65})
    closing = partial(cpu_us, tcp.port, tcp.pid, *inbound, closes=True)
    yield Table(
        "Both proxies", {"Waypost": [{PER_CONNECTION: closing()} for _ in range(rounds)]}, {}
    )


def _python(deployment: Deployment, library: str, rounds: int) -> list[Figures]:
    with ExitStack() as stack:
        ordinary = stack.enter_context(deployment.by_name(library, HTTPS, SMALL))
        ours = stack.enter_context(
            deployment.consumer(library, "http://bench-mtls-python/", "name")
        )
        ratios = []
        for _ in range(rounds + 1):  # The first round is a warm-up.
            costs = []
            for consumer in ours, ordinary:
                consumer.call(RESUME_CALLS)
                costs.append(consumer.call(BUSY_CALLS).cpu_s)
            ratios.append({PYTHON: costs[0] / costs[1]})
    return ratios[1:]


def _serve(deployment: Deployment, processes: Processes, service: str) -> list[int]:
    """Start nginx behind an inbound proxy, and return the processes of ``waypost run``."""
    own, (inner, outer) = processes.enter_context(Processes()), free_ports(2)
    nginx = deployment.nginx_command(own.directory, {HTTP: [f"127.0.0.1:{inner}"]})
    run = "run", service, "--mtls", "--mtls-port", str(outer)
    launcher = psutil.Process(deployment.start_waypost(own, *run, "--", *nginx))
    wait_for(Sidecar(launcher.pid, outer).listens, "the inbound proxy")
    return [e.pid for e in (launcher, *launcher.children(recursive=True)) if e.name() != "nginx"]
