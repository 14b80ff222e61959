"""The measurements and their targets. Ratios and differences are calculated within each round."""

import os
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

from benchmarks.calls.deployment import (
    HTTP,
    HTTPS,
    LARGE,
    MEDIUM,
    SHORT_HTTPS,
    SMALL,
    Consumer,
    Deployment,
    Listener,
)
from benchmarks.calls.envoy import Sidecar, sidecar
from benchmarks.calls.report import Table
from benchmarks.checks import rss_mb
from benchmarks.idle import processor_ns
from benchmarks.rounds import Figures

QUIET_PAUSE_S, QUIET_WARM_UP, QUIET_CALLS = 0.2, 50, 100
"""The rate is that of one worker of a web server. The warm-up lasts for two idle timeouts."""
BUSY_CALLS = 600
"""The calls of a warm-up or round. The policy adapts to the rate, so they have no pause."""
RESUME_CALLS = 200
"""The unmeasured calls that restore a consumer's rate after it has waited for the other sides."""
ENVOY_CALLS = 200
"""Envoy does not adapt to the rate and has no target, so shorter rounds are enough."""
ENVOY_WARM_UP = 5
"""Envoy's first calls per instance, after which it has a connection to 99% of the instances."""
STARTS = 3
"""The processes per side and round. A single start-up varies more than a series of calls."""
CHURN_PAUSE_S, CHURN_WARM_UP, CHURN_CALLS = 0.03, 300, 100
"""The pause lets each replacement reach the consumer before its next call."""

CPU = "CPU time, \N{MULTIPLICATION SIGN} fixed address"
MEMORY = "Added memory, MiB"
NEW = "Calls on a new connection, %"
DESCRIPTORS = "Open descriptors"
SideKey = tuple[str, int]
"""The way in which a consumer reaches a service, and the number of instances."""
FIXED = ("fixed", 1)


class Sample(NamedTuple):
    """The costs of a consumer and its sidecar in one round. Times are means per call."""

    cpu_us: float
    latency_us: float
    memory_mib: float
    new_percent: float
    descriptors: int


class Side(NamedTuple):
    consumer: Consumer
    sidecar_pids: Sequence[int] = ()

    def measure(self, count: int, pause_s: float = 0) -> Sample:
        before_ns = sum(map(processor_ns, self.sidecar_pids))
        batch = self.consumer.call(count, pause_s)
        sidecar_ns = sum(map(processor_ns, self.sidecar_pids)) - before_ns
        pids = [*self.consumer.pids, *self.sidecar_pids]
        return Sample(
            (batch.cpu_s * 1e6 + sidecar_ns / 1000) / count,
            statistics.fmean(batch.times_s) * 1e6,  # A median would hide occasional handshakes.
            _memory_mib(pids),
            batch.new_connections * 100 / count,
            sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids),
        )


def quiet(deployment: Deployment, libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    """Run all consumers at the same time, because they mostly sleep. No two share a sidecar."""
    sizes = MEDIUM, LARGE
    with ExitStack() as stack:
        sides: dict[tuple[str, SideKey], Side] = {}
        for library in libraries:
            envoys = {n: stack.enter_context(sidecar(deployment, SHORT_HTTPS, n)) for n in sizes}
            for key, side in _sides(stack, deployment, library, SHORT_HTTPS, envoys).items():
                side.consumer.call(1)
                sides[library, key] = side

        def run(number: int, side: Side) -> list[Sample]:
            time.sleep(QUIET_PAUSE_S * number / len(sides))  # Simultaneous calls would queue.
            side.consumer.call(QUIET_WARM_UP, QUIET_PAUSE_S)
            return [side.measure(QUIET_CALLS, QUIET_PAUSE_S) for _ in range(rounds)]

        with ThreadPoolExecutor(len(sides)) as pool:
            results = list(pool.map(run, range(len(sides)), sides.values()))
    samples: dict[str, dict[SideKey, list[Sample]]] = {library: {} for library in libraries}
    for (library, key), result in zip(sides, results, strict=True):
        samples[library][key] = result
    for size in sizes:
        yield _table("5 calls/s over HTTPS", size, samples, {CPU: 1.4, NEW: 5})


def busy(deployment: Deployment, libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    """Run one consumer at a time. The consumers of a library take turns in each round."""
    targets = {SMALL: {CPU: 1.2}, LARGE: {CPU: 1.4, DESCRIPTORS: 80}}
    for listener in (HTTP, HTTPS):
        samples = {}
        with ExitStack() as stack:
            envoys = {n: stack.enter_context(sidecar(deployment, listener, n)) for n in targets}
            for size, envoy in envoys.items():
                envoy.call(ENVOY_WARM_UP * size)
            for library in libraries:
                with ExitStack() as consumers:
                    sides = _sides(consumers, deployment, library, listener, envoys)
                    samples[library] = _take_turns(sides, rounds)
        for size, limits in targets.items():
            yield _table(
                f"Back-to-back calls over {listener.scheme.upper()}", size, samples, limits
            )


def start(deployment: Deployment, libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    def compare(library: str) -> Figures:
        costs = []
        for process in (deployment.fixed(library, HTTP), deployment.by_name(library, HTTP, SMALL)):
            with process as consumer:
                costs.append((consumer.call(1).cpu_since_start_s, _memory_mib(consumer.pids)))
        (fixed_s, fixed_mib), (cpu_s, mib) = costs
        return {
            "CPU time with a fixed address, ms": fixed_s * 1000,
            CPU: cpu_s / fixed_s,
            MEMORY: mib - fixed_mib,
        }

    results = {}
    for library in libraries:
        compare(library)  # Fill the file caches.
        results[library] = [compare(library) for _ in range(rounds * STARTS)]
    yield Table("A process that makes one call", results, {CPU: 1.4, MEMORY: 14})


def churn(deployment: Deployment, libraries: Sequence[str], rounds: int) -> Iterator[Table]:
    """Subtract the CPU time of calls without replacements. Both sizes run at the same time."""
    library = libraries[-1]
    services = {size: deployment.service(HTTP, size) for size in (SMALL, LARGE)}

    def step_us(consumer: Consumer, size: int, *, replaces: bool) -> float:
        before_s = consumer.call(0).cpu_since_start_s
        for _ in range(CHURN_CALLS):
            if replaces:
                services[size].replace_oldest()
            time.sleep(CHURN_PAUSE_S)
            consumer.call(1)
        return (consumer.call(0).cpu_since_start_s - before_s) * 1e6 / CHURN_CALLS

    def replacement_us(size: int) -> float:
        with deployment.by_name(library, HTTP, size) as consumer:
            consumer.call(CHURN_WARM_UP)
            unchanged_us = step_us(consumer, size, replaces=False)
            return step_us(consumer, size, replaces=True) - unchanged_us

    ratio, results = f"{LARGE:,} instances, \N{MULTIPLICATION SIGN} {SMALL} instances", []
    with ThreadPoolExecutor() as pool:
        for _ in range(rounds):
            small_us, large_us = pool.map(replacement_us, services)
            figures = {f"{SMALL} instances, µs": small_us, f"{LARGE:,} instances, µs": large_us}
            results.append(figures | {ratio: large_us / small_us})
    yield Table("CPU time for one replaced instance", {library: results}, {ratio: 1.5})


def _sides(
    stack: ExitStack,
    deployment: Deployment,
    library: str,
    listener: Listener,
    envoys: Mapping[int, Sidecar],
) -> dict[SideKey, Side]:
    """Start the consumers of a library. The fixed address is next to both sides with targets."""
    enter, (smaller, larger) = stack.enter_context, envoys
    sides = {
        ("Waypost", smaller): Side(enter(deployment.by_name(library, listener, smaller))),
        FIXED: Side(enter(deployment.fixed(library, listener))),
        ("Waypost", larger): Side(enter(deployment.by_name(library, listener, larger))),
    }
    for size, envoy in envoys.items():
        consumer = enter(deployment.consumer(library, f"http://127.0.0.1:{envoy.port}/"))
        sides["Envoy", size] = Side(consumer, [envoy.pid])
    return sides


def _take_turns(sides: Mapping[SideKey, Side], rounds: int) -> dict[SideKey, list[Sample]]:
    for side in sides.values():
        side.consumer.call(0)  # Wait for the imports.
    samples: dict[SideKey, list[Sample]] = {key: [] for key in sides}
    for number in range(rounds):
        for key, side in sides.items():
            resume, count = (0, ENVOY_CALLS) if side.sidecar_pids else (RESUME_CALLS, BUSY_CALLS)
            side.consumer.call(resume if number else count)
            samples[key].append(side.measure(count))
    return samples


def _table(
    title: str, size: int, samples: Mapping[str, Mapping[SideKey, list[Sample]]], limits: Figures
) -> Table:
    rounds = {
        library: list(
            map(_compare, sides[FIXED], sides["Waypost", size], sides["Envoy", size], strict=True)
        )
        for library, sides in samples.items()
    }
    targets = {f"{row}: Waypost": limit for row, limit in limits.items()}
    return Table(f"{title}, {size:,} instances", rounds, targets)


def _compare(fixed: Sample, by_name: Sample, by_envoy: Sample) -> Figures:
    ours, envoy = (
        {
            "Total CPU time, µs": sample.cpu_us,
            CPU: sample.cpu_us / fixed.cpu_us,
            "Added latency, µs": sample.latency_us - fixed.latency_us,
            MEMORY: sample.memory_mib - fixed.memory_mib,
            NEW: sample.new_percent,
            DESCRIPTORS: sample.descriptors,
        }
        for sample in (by_name, by_envoy)
    )
    figures = {"Total CPU time, µs: fixed address": fixed.cpu_us}
    for row, value in ours.items():
        figures |= {f"{row}: Waypost": value, f"{row}: Envoy": envoy[row]}
    return figures


def _memory_mib(pids: Sequence[int]) -> float:
    return sum(map(rss_mb, pids)) * 1e6 / 2**20
