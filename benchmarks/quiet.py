"""Measure the costs of an ordinary team's registry: three secured nodes that mostly wait.

The nodes have 30 instances. One writer sends a request every 50 ms, to each node in turn. Every
figure covers all three nodes.
"""

import asyncio
import contextlib
import http.client
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial

import waypost
from benchmarks.checks import rss_mb
from benchmarks.deployed import servers
from benchmarks.deployed.servers import INSTANCE, UNVERIFIED, Server
from benchmarks.etcd import base64_of
from benchmarks.idle import processor_ns
from benchmarks.rounds import OURS, Figures, Targets, alternate, print_table

INSTANCES, WRITES, PAUSE_S = 30, 90, 0.05
SETTLE_S, IDLE_S = 3, 6
IDLE, CONNECTED = "Idle CPU, ms/s", "Idle CPU with 30 connected providers, ms/s"
WRITE, LATENCY = "CPU per single write, ms", "Latency of a single write, ms"
RESTART, MEMORY = "CPU from a restart until the first write, s", "Resident memory, MiB"
_Request = tuple[str, str, str]


def measure(etcd: str, etcd_name: str, rounds: int) -> tuple[dict[str, list[Figures]], Targets]:
    sides = {OURS: _waypost, etcd_name: partial(_etcd, etcd)}
    limits = {IDLE: 1.0, WRITE: 1.25, LATENCY: 1.15, MEMORY: 1.05}
    targets = {row: (etcd_name, limit) for row, limit in limits.items()}
    return alternate(sides, rounds), targets


def main() -> None:
    print_table(*measure(os.environ.get("WAYPOST_BENCH_ETCD", "etcd").split(",")[-1], "etcd", 5))


def _waypost() -> Figures:
    def request(number: int) -> _Request:
        path = f"/api/v1/services/s{number % 10}/instances/i{number % INSTANCES}"
        return "PUT", path, INSTANCE % (10_000 + number)

    with servers.waypost(sys.executable, 3) as server:
        figures = _costs(server, [node.url for node in server.nodes], request)
        command = sys.executable, "-m", __spec__.name, server.connection_string
        with subprocess.Popen(command, stdout=subprocess.PIPE) as providers:
            providers.stdout.readline()
            figures[CONNECTED] = _idle_ms_per_s(server.pids)
            providers.kill()
        for node in server.nodes:
            node.kill()
        for node in server.nodes:
            node.start(sys.executable)
        server.nodes[0].wait_until_ready()
        servers.Endpoint(server.nodes[0].url, server.endpoint.token).request(*request(0))
        return figures | {RESTART: _cpu_ms([node.process.pid for node in server.nodes]) / 1000}


def _etcd(program: str) -> Figures:
    def request(number: int) -> _Request:
        texts = {"key": f"/s/i{number % INSTANCES}", "value": INSTANCE % (10_000 + number)}
        return (
            "POST",
            "/v3/kv/put",
            json.dumps({k: base64_of(v.encode()) for k, v in texts.items()}),
        )

    with servers.etcd(program, 3) as server:
        return _costs(server, server.options[1].split(","), request)


def _costs(server: Server, urls: list[str], request: Callable[[int], _Request]) -> Figures:
    token = server.endpoint.token
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    hosts = (url.removeprefix("https://") for url in urls)
    connections = [http.client.HTTPSConnection(host, context=UNVERIFIED) for host in hosts]

    def write_ms(number: int) -> float:
        time.sleep(PAUSE_S)
        began_s, connection = time.perf_counter(), connections[number % len(connections)]
        connection.request(*request(number), headers)
        with connection.getresponse() as response:
            assert response.read(), response.status
            assert response.status < 300, response.status
        return (time.perf_counter() - began_s) * 1000

    for number in range(INSTANCES):
        write_ms(number)
    idle = _idle_ms_per_s(server.pids)
    before_ms, began_s = _cpu_ms(server.pids), time.perf_counter()
    latencies = [write_ms(INSTANCES + number) for number in range(WRITES)]
    used_ms = _cpu_ms(server.pids) - before_ms - idle * (time.perf_counter() - began_s)
    for each in connections:
        each.close()
    memory = sum(map(rss_mb, server.pids)) * 1e6 / 2**20
    return {
        IDLE: idle,
        WRITE: used_ms / WRITES,
        LATENCY: statistics.median(latencies),
        MEMORY: memory,
    }


def _cpu_ms(pids: Sequence[int]) -> float:
    return sum(map(processor_ns, pids)) / 1e6


def _idle_ms_per_s(pids: Sequence[int]) -> float:
    time.sleep(SETTLE_S)
    before_ms = _cpu_ms(pids)
    time.sleep(IDLE_S)
    return (_cpu_ms(pids) - before_ms) / IDLE_S


async def _providers(address: str) -> None:
    """Run providers that each renew a lease, watch a service, and report one call per second."""
    async with contextlib.AsyncExitStack() as stack:
        services = []
        for number in range(INSTANCES):
            listener = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
            port = listener.sockets[0].getsockname()[1]
            client = await stack.enter_async_context(waypost.connect(address, cache_dir=None))
            await client.register(f"p{number % 10}", host="127.0.0.1", port=port)
            services.append(client.service(f"p{(number + 1) % 10}"))
        print("ready", flush=True)
        for _ in range(10 * (SETTLE_S + IDLE_S)):
            for each in services:
                async with each.call():
                    pass
            await asyncio.sleep(1)


if __name__ == "__main__":
    asyncio.run(_providers(sys.argv[1]))
