"""Measure the cost of every API operation at 100, 10,000 and 1,000,000 instances.

Three durable registries are queried in turn. The cost is the CPU time of the event loop, as the
median of all rounds. Lazily built indexes are built before the first round. For responses that grow
with the registry, the benchmark reports how long they block another client.
"""

import contextlib
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

from benchmarks.operations import ApiClients, contents
from benchmarks.servers import Ours, ours
from waypost._base.protocol.native import wire

SIZES = (100, 10_000, int(os.environ.get("WAYPOST_SCALE", "1000000")))
ROUNDS = 21
GROWTH_MAX = 2.0
"""The highest acceptable cost ratio between sizes. It allows for CPU cache misses."""


def main() -> None:
    with contextlib.ExitStack() as stack:
        registries = [stack.enter_context(ours("--with", "consul,eureka,xds")) for _ in SIZES]
        for registry, size in zip(registries, SIZES, strict=True):
            print(f"Registering {size:,} instances …", flush=True)
            with _api_clients(registry) as clients:
                commands = contents(size)
                while some := list(islice(commands, 500)):
                    clients.native(wire.WRITE, some)
        print(f"\n{f'slow first calls at {SIZES[-1]:,} instances':72}   time blocks others")
        with _api_clients(registries[-1]) as clients:
            for name, operation in clients.short():
                _show_wait(registries[-1], name, operation, from_s=0.2)
        _show_growth(registries)
        print(f"\n{f'large responses at {SIZES[-1]:,} instances':72}   time blocks others")
        with _api_clients(registries[-1]) as clients:
            for name, operation in clients.long():
                _show_wait(registries[-1], name, operation)


def _api_clients(registry: Ours) -> ApiClients:
    return ApiClients(registry.native, registry.http, registry.dns, registry.xds)


def _show_growth(registries: list[Ours]) -> None:
    costs: dict[str, list[list[float]]] = {}
    for _ in range(ROUNDS):
        for column, registry in enumerate(registries):
            with _api_clients(registry) as clients:
                for name, operation in clients.short():
                    before = _loop_us(registry)
                    operation()
                    row = costs.setdefault(name, [[] for _ in SIZES])
                    row[column].append(_loop_us(registry) - before)
    print(f"\n{'microseconds':72}", *(f"{size:9,}" for size in SIZES), "   growth")
    for name, row in costs.items():
        medians = list(map(statistics.median, row))
        growth = medians[-1] / medians[0]
        note = f"   above {GROWTH_MAX:g}" if growth > GROWTH_MAX else ""
        print(f"{name:72}", *(f"{each:9,.0f}" for each in medians), f"{growth:9.2f}{note}")


def _loop_us(registry: Ours) -> float:
    time.sleep(0.0005)  # The kernel updates the counter only when the thread sleeps.
    return int(Path(f"/proc/{registry.process.pid}/schedstat").read_text().split()[0]) / 1000


def _show_wait(
    registry: Ours, name: str, operation: Callable[[], object], from_s: float = 0.0
) -> None:
    with _api_clients(registry) as other, ThreadPoolExecutor(1) as thread:
        began, longest_s = time.perf_counter(), 0.0
        running = thread.submit(operation)
        while not running.done():
            requested_at = time.perf_counter()
            other.native(wire.PING, None)
            longest_s = max(longest_s, time.perf_counter() - requested_at)
            time.sleep(0.002)
        running.result()
    if (took_s := time.perf_counter() - began) >= from_s:
        print(f"{name:72}{took_s:5.1f} s {longest_s * 1000:10.0f} ms", flush=True)
