"""Measure the CPU time of traffic metrics, in a client and in the nodes.

The client part alternates calls by name with and without metrics, as ``calls`` does. In the node
part, all consumers are connected to one node of a secured cluster, which relays their reports.
"""

import asyncio
import logging
import multiprocessing
import random
import statistics
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack

import waypost
from benchmarks import calls, tls
from benchmarks.clusters import NAMES, OurCluster
from benchmarks.idle import processor_ns
from benchmarks.servers import ours
from waypost._client.connection import ClientOrigin, Connection, open_connection
from waypost._protocol import wire
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.traffic import Counts, InstanceCounts, TrafficReport, bucket_of
from waypost._server.transport.fd_limits import raise_files_max

CALL_RATIO_MAX, CORE_SHARE_MAX = 1.03, 0.05
PAIRS = 301
CONSUMERS, IDENTITIES, SERVICES, INSTANCES = 1_000, 10, 50, 10
CALLED, ATTEMPTS = 3, 20
"""The number of services that each consumer calls, and its attempts per instance and report."""
SECONDS = 30.0


async def measure_calls(address: str) -> bool:
    ratios: list[float] = []
    async with AsyncExitStack() as stack:
        by_name = []
        for is_on in (False, True):
            connector = waypost.connect(address, cache_dir=None, report_traffic=is_on)
            registry = await stack.enter_async_context(connector)
            while min(len(registry.service(name).instances) for name in ("web", "rpc")) < 3:
                await asyncio.sleep(0.1)
            pairs = await calls.pairs(registry, stack)
            by_name.append({name: call for name, (_, call) in pairs.items()})
        for name in by_name[0]:
            runs = [
                [await calls.microseconds(each[name]) for each in by_name] for _ in range(PAIRS)
            ]
            ratios.append(statistics.median(on / off for off, on in runs))
            off_us = statistics.median(off for off, _ in runs)
            print(
                f"  {name:14}{off_us:6.0f} µs without metrics, {ratios[-1]:.3f} x with", flush=True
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
    connection: Connection, body: bytes, wait_s: float, intervals_s: set[float]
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
        connections: list[Connection] = []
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
            (server := spawn.Process(target=calls.serve, args=(node.native,))).start()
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
