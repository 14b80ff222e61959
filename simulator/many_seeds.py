"""Run many seeds, optionally in parallel, and aggregate their coverage counters.

Seeds are independent, so the results do not depend on the order or the number of jobs.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from multiprocessing import get_context

import msgspec

from simulator.marks import Marks
from simulator.plan import Engine
from simulator.run import Outcome, run_seed

CHUNK = 8
"""Seeds per worker task. This amortizes the task overhead while keeping the progress bar smooth."""


class Summary(msgspec.Struct):
    """The results of all seeds so far."""

    engine: Engine
    seeds: int = 0
    steps: int = 0
    virtual_ns: int = 0
    slowest_convergence_ns: int = 0
    failed: list[int] = []
    marks: dict[str, int] = {}

    def add(self, outcome: Outcome) -> None:
        """Add the outcome of one seed."""
        self.seeds += 1
        self.steps += outcome.steps
        self.virtual_ns += outcome.virtual_ns
        self.slowest_convergence_ns = max(self.slowest_convergence_ns, outcome.convergence_ns)
        if outcome.failure is not None:
            self.failed.append(outcome.seed)
        marks = Marks()
        marks.counts = self.marks
        marks.add(outcome.marks)


def run_all(engine: Engine, seeds: Sequence[int], jobs: int) -> Iterator[Outcome]:
    """Run the seeds and yield each outcome when it is ready."""
    if jobs <= 1:
        for seed in seeds:
            yield run_seed(seed, engine)
        return
    chunks = [seeds[at : at + CHUNK] for at in range(0, len(seeds), CHUNK)]
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
        waiting: set[Future[list[Outcome]]] = set()
        while chunks or waiting:
            while chunks and len(waiting) < 2 * jobs:
                waiting.add(pool.submit(_run_chunk, engine, chunks.pop(0)))
            done, waiting = wait(waiting, return_when=FIRST_COMPLETED)
            for future in done:
                yield from future.result()


def _run_chunk(engine: Engine, seeds: Sequence[int]) -> list[Outcome]:
    return [run_seed(seed, engine) for seed in seeds]
