"""Run scenarios in one network namespace, and print each result as a line of JSON."""

import itertools
import os
import random
import sys
import traceback
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import msgspec

from tests.support.namespaces import Network
from tests.system.deployment.deployment import MACHINES, Deployment, Engine
from tests.system.deployment.faults import FAULTS
from tests.system.deployment.scenario import Result, note, run_scenario
from tests.system.deployment.soak import soak


class Job(msgspec.Struct, frozen=True):
    """The only argument of this program, as JSON."""

    engine: Engine
    logs: str
    """The path of each deployment's directory, without its number."""
    is_quick: bool
    scenarios: list[str] = []
    soak_minutes: float = 0.0
    seed: int = 0


def _run_scenarios(job: Job, network: Network) -> Iterator[Result]:
    """Use one deployment for as long as it heals, because a start takes much CPU time."""
    waiting, numbers = deque(job.scenarios), itertools.count(1)
    while waiting:
        directory = Path(f"{job.logs}.{next(numbers)}")
        try:
            with Deployment(network, directory, job.engine, is_quick=job.is_quick) as d:
                while waiting:
                    result = run_scenario(d, [FAULTS[name] for name in waiting[0].split("+")])
                    waiting.popleft()
                    yield _noted(d, result)
                    if result.heal_s is None:
                        break
        except Exception as error:
            traceback.print_exc()
            yield Result(waiting.popleft(), [f"The scenario broke off: {error}"], str(directory))


def _run_soak(job: Job, network: Network) -> Iterator[Result]:
    with Deployment(network, Path(job.logs), job.engine, is_quick=job.is_quick) as d:
        for result in soak(d, job.soak_minutes, random.Random(job.seed)):
            yield _noted(d, result)


def _noted(d: Deployment, result: Result) -> Result:
    outcome = "FAILED" if result.findings else "passed"
    note(d, "\n    ".join([f"{result.name} {outcome}", *result.findings]))
    return result


def main(job: Job) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    with Network(MACHINES) as network:
        for result in (_run_soak if job.soak_minutes else _run_scenarios)(job, network):
            print(msgspec.json.encode(result).decode(), flush=True)


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Job))
