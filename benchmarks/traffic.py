"""Measure the CPU time of traffic metrics, in a client and in the nodes.

The client part alternates calls by name with and without metrics, and calls to a fixed address.
In the node part, all consumers are connected to one node of a secured cluster, which relays their
reports.
"""

import asyncio
import logging
import multiprocessing
import random
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import Any

import aiohttp
import grpc
import httpx
import httpx2
import requests
import urllib3

import waypost
from benchmarks import tls
from benchmarks.clusters import NAMES, OurCluster
from benchmarks.idle import processor_ns
from benchmarks.servers import ours
from waypost._base.os.open_files import raise_files_max
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.native import wire
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficReport, bucket_of
from waypost._client.link.connection import ClientOrigin, NodeConnection, open_connection

CALL_RATIO_MAX, CORE_SHARE_MAX = 1.03, 0.05
PAIRS, CALLS = 301, 25
CONSUMERS, IDENTITIES, SERVICES, INSTANCES = 1_000, 10, 50, 10
CALLED, ATTEMPTS = 3, 20
"""The number of services that each consumer calls, and its attempts per instance and report."""
SECONDS = 30.0
BODY = b"x" * 1_024
Pair = tuple[Callable[[], Any], Callable[[], Any]]


class Responder(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self._write = transport.write

    def data_received(self, data: bytes) -> None:
        self._write(
            b"HTTP/1.1 200 OK\r\ndate: Thu, 01 Jan 2026 00:00:00 GMT\r\nserver: uvicorn\r\n"
            b"content-length: 1024\r\ncontent-type: text/plain\r\n\r\n" + BODY
        )


def serve(address: str) -> None:
    async def respond(*_: object) -> bytes:
        return BODY

    async def run() -> None:
        methods = {"Get": grpc.unary_unary_rpc_method_handler(respond)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("b", methods)])
        ports = [server.add_insecure_port("127.0.0.1:0") for _ in range(3)]
        await server.start()
        async with waypost.connect(address, cache_dir=None) as registry:
            for port in ports:
                web = await asyncio.get_running_loop().create_server(Responder, "127.0.0.1", 0)
                await registry.register("web", port=web.sockets[0].getsockname()[1])
                await registry.register("rpc", port=port)
            await asyncio.Future()

    asyncio.run(run())


async def pairs(registry: waypost.Registry, stack: AsyncExitStack) -> dict[str, Pair]:
    balancer = waypost.Balancer(registry, idempotent=["/b/Get"])
    web, rpc = (f"127.0.0.1:{registry.service(name).pick().port}" for name in ("web", "rpc"))
    enter, found = stack.enter_async_context, dict[str, Pair]()

    def add(name: str, plain: Any, by_name: Any) -> None:
        found[name] = (
            partial(plain, "GET", f"http://{web}/1"),
            partial(by_name, "GET", "http://web/1"),
        )

    async def read(session: aiohttp.ClientSession, method: str, url: str) -> None:
        async with session.request(method, url) as response:
            await response.read()

    for library, adapter in ((httpx, waypost.httpx), (httpx2, waypost.httpx2)):
        add(
            library.__name__,
            library.Client().request,
            library.Client(transport=adapter.Transport(balancer)).request,
        )
        by_name = library.AsyncClient(transport=adapter.AsyncTransport(balancer))
        add(f"{library.__name__} async", library.AsyncClient().request, by_name.request)
    session = requests.Session()
    session.mount("http://", waypost.requests.Adapter(balancer))
    add("requests", requests.Session().request, session.request)
    add("urllib3", urllib3.PoolManager().request, waypost.urllib3.PoolManager(balancer).request)
    balanced = await enter(aiohttp.ClientSession(middlewares=[waypost.aiohttp.balanced(balancer)]))
    add("aiohttp", partial(read, await enter(aiohttp.ClientSession())), partial(read, balanced))
    for api, ours_api in ((grpc, waypost.grpc), (grpc.aio, waypost.grpc.aio)):
        channels = api.insecure_channel(rpc), ours_api.channel("rpc", balancer)
        stack.callback(len, channels)  # Keep a reference, or the channels would close.
        found[api.__name__] = tuple(partial(each.unary_unary("/b/Get"), b"") for each in channels)
    return found


async def microseconds(call: Callable[[], Any]) -> float:
    began = time.process_time()
    for _ in range(CALLS):
        if hasattr(response := call(), "__await__"):
            await response
    return (time.process_time() - began) / CALLS * 1e6


async def measure_calls(address: str) -> bool:
    ratios: list[float] = []
    async with AsyncExitStack() as stack:
        clients = []
        for is_on in (False, True):
            connector = waypost.connect(address, cache_dir=None, report_traffic=is_on)
            registry = await stack.enter_async_context(connector)
            while min(len(registry.service(name).instances) for name in ("web", "rpc")) < 3:
                await asyncio.sleep(0.1)
            clients.append(await pairs(registry, stack))
        for name, pair in clients[0].items():
            calls = (*pair, clients[1][name][1])
            runs = [[await microseconds(call) for call in calls] for _ in range(PAIRS)]
            ratios.append(statistics.median(on / off for _, off, on in runs))
            to_fixed = statistics.median(on / fixed for fixed, _, on in runs)
            print(
                f"  {name:14}{ratios[-1]:.3f} x without metrics, {to_fixed:.2f} x a fixed address",
                flush=True,
            )
    return max(ratios) <= CALL_RATIO_MAX


def report_of(number: int) -> bytes:
    rng, report = random.Random(number), TrafficReport("", 5_000, {})
    for service in rng.sample(range(SERVICES), CALLED):
        rows = report.services[f"bench-{service}"] = []
        for instance in range(INSTANCES):
            times_ns = (int(rng.lognormvariate(16, 0.5)) for _ in range(ATTEMPTS))
            counts = Counts(ATTEMPTS, 0, dict(Counter(map(bucket_of, times_ns))))
            rows.append(InstanceCounts(f"i-{instance}", str(instance % 2), counts))
    return wire.encode(report)


async def keep_reporting(
    connection: NodeConnection, body: bytes, wait_s: float, intervals_s: set[float]
) -> None:
    while True:
        await asyncio.sleep(wait_s)
        wait_s = wire.decode_number(await connection.request(wire.TRAFFIC, body)) / 1000
        intervals_s.add(wait_s)


async def core_shares(cluster: OurCluster) -> list[float]:
    pids = [cluster.processes[name].pid for name in NAMES]
    before, began_ns = list(map(processor_ns, pids)), time.monotonic_ns()
    await asyncio.sleep(SECONDS)
    elapsed_ns = time.monotonic_ns() - began_ns
    return [(processor_ns(pid) - ns) / elapsed_ns for pid, ns in zip(pids, before, strict=True)]


async def measure_nodes(cluster: OurCluster, provider: str, consumers: list[str]) -> bool:
    bodies = list(map(report_of, range(CONSUMERS)))
    async with AsyncExitStack() as stack:
        registry = await stack.enter_async_context(waypost.connect(provider, cache_dir=None))
        for service, number in (divmod(n, INSTANCES) for n in range(SERVICES * INSTANCES)):
            await registry.register(
                f"bench-{service}", id=f"i-{number}", port=1, version=str(number % 2)
            )
        (address,) = parse_connection_string(cluster.native(NAMES[0])).addresses
        connections: list[NodeConnection] = []
        for number in range(CONSUMERS):
            origin = ClientOrigin(parse_connection_string(consumers[number % IDENTITIES]))
            connections.append(await open_connection(address, 5, origin))
            stack.callback(connections[-1].close)
        idle, intervals_s = await core_shares(cluster), set[float]()
        tasks = [
            asyncio.create_task(
                keep_reporting(connection, bodies[n], 5 * n / CONSUMERS, intervals_s)
            )
            for n, connection in enumerate(connections)
        ]
        await asyncio.sleep(1.5 * SECONDS)  # The nodes adjust the interval meanwhile.
        intervals_s.clear()
        busy = await core_shares(cluster)
        for task in tasks:
            assert task.cancel(), task.exception()
    for name, before, after in zip(NAMES, idle, busy, strict=True):
        print(f"  node {name}: {before:.1%} of a core without reports, {after:.1%} with")
    print(f"  interval between reports: {min(intervals_s):.1f} to {max(intervals_s):.1f} s")
    return busy[0] - idle[0] <= CORE_SHARE_MAX


def main(*only: str) -> int:
    logging.getLogger("waypost").setLevel(logging.CRITICAL)  # Nothing listens on port 1.
    are_met: list[bool] = []
    if "nodes" not in only:
        with ours() as node:
            spawn = multiprocessing.get_context("spawn")
            (server := spawn.Process(target=serve, args=(node.native,))).start()
            try:
                are_met.append(asyncio.run(measure_calls(node.native)))
            finally:
                server.kill()
    if "calls" not in only:
        raise_files_max()
        with ExitStack() as stack:
            cluster, _, secret = tls.start_cluster(stack)
            provider = tls.enforce(address := cluster.native(NAMES[0]), secret)
            grant = ("--resolve", "bench*", *secret, "--server", address)
            consumers = [tls.run_waypost("allow", f"c-{n}", *grant) for n in range(IDENTITIES)]
            are_met.append(asyncio.run(measure_nodes(cluster, provider, consumers)))
    return int(not all(are_met))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
