"""Measure the cost of a pick, of the bookkeeping for a whole call, and of a pool update.

    python benchmarks/micro_pick.py [--json]

The output is a table on a terminal, and JSON otherwise. Each figure is the best of many short runs,
because other programs can only make a run slower. A fixed Python workload is measured in the same
rounds as a baseline. Divide by the baseline to compare results between machines or between runs.
"""

import argparse
import json
import platform
import sys
import time
from collections.abc import Callable
from itertools import cycle, repeat
from random import Random

import msgspec

from waypost._client.balance.policy_names import POLICIES
from waypost._client.balance.pool import ServicePool
from waypost.model import Instance, Record

SIZES = (10, 1_000, 10_000)
REPEATS = 60
TIMES = 2_000


class Figure(msgspec.Struct, frozen=True, kw_only=True):
    policy: str
    instances: int
    pick_ns: float
    call_ns: float
    """The combined time of ``pick``, ``start`` and ``finish``."""
    replace_ms: float
    """The time to update the pool after the weight of one instance changes."""
    baseline_ns: float
    """The time of the baseline workload in the same run."""


def records(n: int) -> list[Record]:
    rng = Random(n)
    return [
        Record(
            instance=Instance(
                service="orders", id=f"orders-{i}", host="10.0.0.1", port=8080,
                weight=float(rng.randint(1, 10)), zone="ab"[i >= 8], incarnation=1,
            ),
            health="passing", since_ms=0, why="", suspect=False, session="", revision=1,
        )
        for i in range(n)
    ]  # fmt: skip


def with_weight(record: Record, weight: float) -> Record:
    instance = msgspec.structs.replace(record.instance, weight=weight)
    return msgspec.structs.replace(record, instance=instance)


def busy_pool(policy: str, n: int) -> ServicePool:
    """Return a pool in a typical busy state, with varied latencies and calls in flight.

    The largest pool also has ejected instances, load weights and a zone that spills over.
    """
    rng = Random(1)
    pool = ServicePool(
        policy, random=rng.random, clock=time.perf_counter_ns, zone="a" if n == SIZES[-1] else ""
    )
    pool.replace(records(n))
    for endpoint in pool.endpoints:
        pool.start(endpoint)
        pool.finish(endpoint, rng.randint(10_000_000, 100_000_000), "success")
        if rng.random() < 0.3:
            pool.start(endpoint)
    if n == SIZES[-1]:
        for endpoint in [each for each in pool.endpoints if each.instance.zone == "a"][:6] * 5:
            pool.start(endpoint)
            pool.finish(endpoint, 0, "failed_after_sending")
        pool.weigh({each.id: rng.uniform(0.1, 1) for each in pool.endpoints})
    return pool


def ns_each(run: Callable[[], object], times: int) -> float:
    """Return the mean nanoseconds per call of ``run``, including the loop overhead."""
    began = time.perf_counter_ns()
    for _ in repeat(None, times):
        run()
    return (time.perf_counter_ns() - began) / times


class Baseline:
    """A fixed Python workload of a method call, attribute accesses and arithmetic."""

    __slots__ = ("at", "step")

    def __init__(self) -> None:
        self.at = 1
        self.step = 1.5

    def run(self) -> float:
        self.at = at = self.at % 1_000 + 1
        return self.step * (at + 1) + self.step * (at // 3 - 1)


def best(*runs: Callable[[], object], repeats: int = REPEATS, times: int = TIMES) -> list[float]:
    """Time the functions in alternating rounds, and return each one's best time in nanoseconds."""
    rounds = [[ns_each(run, times) for run in runs] for _ in range(repeats)]
    return [min(figures) for figures in zip(*rounds, strict=True)]


def measure(policy: str, n: int) -> Figure:
    pool = busy_pool(policy, n)

    def call() -> None:
        endpoint = pool.pick()
        pool.start(endpoint)
        pool.finish(endpoint, 50_000_000, "success")

    pick_ns, call_ns, baseline_ns = best(pool.pick, call, Baseline().run)
    one, *others = records(n)
    variants = [[with_weight(one, weight), *others] for weight in (1.0, 2.0)]
    turns = cycle(variants)
    (replace_ns,) = best(lambda: pool.replace(next(turns)), repeats=6, times=2)
    return Figure(
        policy=policy,
        instances=n,
        pick_ns=round(pick_ns, 1),
        call_ns=round(call_ns, 1),
        replace_ms=round(replace_ns / 1e6, 3),
        baseline_ns=round(baseline_ns, 1),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the cost of picking an instance.")
    parser.add_argument("--json", action="store_true", help="print JSON even on a terminal")
    as_json = parser.parse_args().json or not sys.stdout.isatty()
    figures = [measure(policy, n) for policy in POLICIES for n in SIZES]
    python = f"{platform.python_implementation()} {platform.python_version()}"
    if as_json:
        rows = [msgspec.to_builtins(figure) for figure in figures]
        print(json.dumps({"python": python, "figures": rows}, indent=2))
        return
    print(f"{python}, {platform.machine()}\n")
    print(
        f"{'policy':<20} {'instances':>9} {'pick':>9} {'call':>9} {'replace':>11} {'baseline':>9}"
    )
    for f in figures:
        print(
            f"{f.policy:<20} {f.instances:>9,} {f.pick_ns:>6.0f} ns {f.call_ns:>6.0f} ns "
            f"{f.replace_ms:>8.2f} ms {f.baseline_ns:>6.0f} ns"
        )


if __name__ == "__main__":
    main()
