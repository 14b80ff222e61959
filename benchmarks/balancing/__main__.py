"""Print the p99 latency and the rejected calls of each policy, as the median of all seeds."""

import argparse
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import product
from statistics import median

from benchmarks.balancing.rivals import LeastRequest, PeakEwma, Prequal
from benchmarks.balancing.simulation import (
    WORKERS,
    Ours,
    Setting,
    Simulation,
    unequal,
    with_antagonists,
)

SETTINGS = {
    f"antagonists, load {load}": Setting(100, load, 0.080, with_antagonists)
    for load in (0.75, 0.93, 1.14, 1.41, 1.74)
} | {"20 unequal, load 0.7": Setting(20, 0.7, 0.050, unequal)}
SHEDDING = {
    "queues of 4, unequal": Setting(20, 0.7, 0.050, unequal, open_max=lambda _: 8),
    "one is full": Setting(5, 0.6, 0.050, lambda *_: 1.0, 10, lambda number: 16 if number else 0),
}


def _consumers(count: int, rate: float, servers: int, load: float, trip_s: float = 0) -> Setting:
    """Return two minutes of ``rate`` calls per second from each consumer to identical servers."""
    work_s = load * servers * WORKERS / (count * rate)
    return Setting(servers, load, work_s, lambda *_: 1, count, measured_s=120, round_trip_s=trip_s)


CONSUMERS = {
    "1 busy": _consumers(1, 1_000, 20, 0.7),
    "16 quiet, slow calls": _consumers(16, 5, 20, 0.7),
    "16 quiet, fast calls": _consumers(16, 5, 20, 0.005),
    "16 quiet, slow link": _consumers(16, 5, 100, 0.005, 0.1),
    "200 quiet": _consumers(200, 5, 20, 0.7),
    "2,000 quiet": _consumers(2_000, 2, 50, 0.7),
}
POLICIES = {
    "random": partial(Ours, policy="random"),
    "round robin": partial(Ours, policy="round_robin"),
    "least request": LeastRequest,
    "peak EWMA": PeakEwma,
    "Prequal": Prequal,
    "no weights": partial(Ours, policy="least_response_time"),
    "ours": partial(Ours, policy="least_response_time", is_weighed=True),
}


def p99_ms(setting: str, policy: str, seed: int) -> float:
    took = Simulation(SETTINGS[setting], seed).run(POLICIES[policy])
    return 1000 * took[int(0.99 * len(took))]


def rejected_percent(setting: str, policy: str, seed: int) -> float:
    simulation = Simulation(SHEDDING[setting], seed)
    accepted = len(simulation.run(POLICIES[policy]))
    return 100 * simulation.rejected / (simulation.rejected + accepted)


def reuse(setting: str, policy: str, seed: int) -> tuple[float, float, float]:
    """Return the p99 in ms, the percentage of handshakes, and the busiest server's load ratio."""
    simulation = Simulation(CONSUMERS[setting], seed)
    took = simulation.run(POLICIES[policy])
    busiest = max(each.served for each in simulation.servers) * len(simulation.servers) / len(took)
    return 1000 * took[int(0.99 * len(took))], 100 * simulation.handshakes / len(took), busiest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    print(
        f"{'p99 latency in ms':23}",
        *(f"{name:>13}" for name in (*POLICIES, "vs Prequal", "vs least req.")),
    )
    with ProcessPoolExecutor() as workers:
        for setting in SETTINGS:
            runs = {name: workers.map(partial(p99_ms, setting, name), seeds) for name in POLICIES}
            row = {name: median(found) for name, found in runs.items()}
            ratios = (f"{row['ours'] / row[name]:13.2f}" for name in ("Prequal", "least request"))
            print(f"{setting:23}", *(f"{ms:13,.0f}" for ms in row.values()), *ratios, flush=True)
        print("Calls rejected by load shedding")
        for setting in SHEDDING:
            runs = {
                name: workers.map(partial(rejected_percent, setting, name), seeds)
                for name in POLICIES
            }
            print(f"{setting:23}", *(f"{median(each):12.2f}%" for each in runs.values()))
        print("Consumers: p99 latency, calls on a new connection, and the busiest server's calls")
        for setting, name in product(CONSUMERS, ("least request", "no weights", "ours")):
            results = workers.map(partial(reuse, setting, name), seeds)
            ms, new, busiest = map(median, zip(*results, strict=True))
            print(f"{setting:23} {name:13} {ms:8,.0f} ms {new:5.1f}% {busiest:5.2f} x the mean")


if __name__ == "__main__":
    main()
