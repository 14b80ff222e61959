"""A seed determines a run, regardless of the process and its hash seed."""

import os
import subprocess
import sys

import pytest

from simulator.plan import Engine
from simulator.run import run_seed

SEEDS = (3, 11, 29)
_PROGRAM = """
import sys
from simulator.run import run_seed
for seed in map(int, sys.argv[2:]):
    print(seed, run_seed(seed, sys.argv[1]).trace)
"""


def traces(engine: str, hash_seed: str) -> list[str]:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, "-c", _PROGRAM, engine, *map(str, SEEDS)]
    done = subprocess.run(command, env=environment, check=True, capture_output=True, text=True)
    return done.stdout.splitlines()


@pytest.mark.parametrize("engine", ["raft", pytest.param("paxos", marks=pytest.mark.prove)])
def test_seed_gives_the_same_trace_in_every_process(engine: Engine) -> None:
    first, second = traces(engine, "1"), traces(engine, "2")
    assert first == second
    assert first == [f"{seed} {run_seed(seed, engine).trace}" for seed in SEEDS]
