"""Print the p99 latency and the rejected calls of each policy, as the median of all seeds."""

import argparse
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from statistics import median

from benchmarks.balancing.rivals import LeastRequest, PeakEwma, Prequal
from benchmarks.balancing.simulation import Ours, Setting, Simulation, unequal, with_antagonists

SETTINGS = {
    f"antagonists, load {load}": Setting(100, load, 0.080, with_antagonists)
    for load in (0.75, 0.93, 1.14, 1.41, 1.74)
} | {"20 unequal, load 0.7": Setting(20, 0.7, 0.050, unequal)}
SHEDDING = {
    "queues of 4, unequal": Setting(20, 0.7, 0.050, unequal, open_max=lambda _: 8),
    "one is full": Setting(5, 0.6, 0.050, lambda *_: 1.0, 10, lambda number: 16 if number else 0),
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


if __name__ == "__main__":
    main()
