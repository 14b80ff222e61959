"""Search for rare bugs with long-running tests (``make prove``).

The stages are mutation tests, the search on virtual time, cluster simulations, random walks of the
consensus code, and a soak test that kills the leaders of a real cluster. Each stage gets a fixed
share of the total time. A long run starts with the tests that have the marker ``prove``, and with
new examples for the property tests and the API fuzzers. Every run also applies faults to the whole
deployment, on Raft and on etcd.
"""

import argparse
import math
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple


class Proof(NamedTuple):
    """One stage of the run: a program, and the option that limits its duration."""

    name: str
    share: float
    """The fraction of the total time that this stage gets."""
    command: Sequence[str]
    seconds: str
    """The option that sets the duration, either ``--seconds`` or ``--seeds``."""


PROOFS = (
    Proof("mutation tests", 0.21, ["-m", "tests.mutants"], "--seconds"),
    Proof("whole system on virtual time", 0.15, ["-m", "tests.virtual"], "--seconds"),
    Proof("changes of access", 0.05, ["-m", "tests.virtual", "access"], "--seconds"),
    Proof("keys and locks", 0.05, ["-m", "tests.virtual", "keys"], "--seconds"),
    Proof("Raft simulation", 0.14, ["-m", "simulator", "--engine", "raft"], "--seeds"),
    Proof("Paxos simulation", 0.14, ["-m", "simulator", "--engine", "paxos"], "--seeds"),
    Proof(
        "Raft random walks",
        0.06,
        ["-m", "tests.unit.consensus.core.walk", "--engine", "raft"],
        "--seconds",
    ),
    Proof(
        "Paxos random walks",
        0.06,
        ["-m", "tests.unit.consensus.core.walk", "--engine", "paxos"],
        "--seconds",
    ),
    Proof("epoch random walks", 0.06, ["-m", "tests.unit.consensus.epochs.walk"], "--seconds"),
    Proof(
        "blocking query soak test",
        0.08,
        ["-m", "tests.compat.consul.interop.soak"],
        "--seconds",
    ),
)
_PYTEST = ("-m", "pytest", "--numprocesses", "2")
_NEW_EXAMPLES = (*_PYTEST, "--hypothesis-profile", "explore")
LONG_STAGES = {
    "long variants": (*_PYTEST, "--dist", "loadgroup", "-m", "prove"),
    "property tests": (
        *_NEW_EXAMPLES,
        "tests/unit",
        "tests/system",
        "tests/compat",
        "-m",
        "hypothesis",
    ),
    "API fuzzers": (
        *_NEW_EXAMPLES,
        "tests/system/api/test_dns_fuzz.py",
        "tests/system/api/test_native_fuzz.py",
        "tests/interop/test_schemathesis.py",
    ),
}
"""The stages with a fixed duration, and the arguments for Python that run them."""
LONG_STAGES_FROM_MINUTES = 20
"""Shorter runs skip ``LONG_STAGES``, which take over an hour."""
SEEDS_PER_S = 10
"""The approximate simulation rate, used to convert a time budget into a number of seeds."""
PAIRS_PER_HOUR = 40
"""The pairs of faults for each engine of the whole deployment. They take about 15 minutes."""
DEPLOYMENTS = 3
"""The number of concurrent deployments, which leaves two cores idle enough for their timeouts."""


def deployment_stages(minutes: float) -> dict[str, tuple[str, ...]]:
    """Return a stage for each engine. Only a long run includes all single faults."""
    pairs = math.ceil(PAIRS_PER_HOUR * minutes / 60)
    command = ("-m", "tests.system.deployment", "--jobs", str(DEPLOYMENTS), "--pairs", str(pairs))
    singles = ("--singles",) if minutes >= LONG_STAGES_FROM_MINUTES else ()
    return {
        f"whole deployment on {engine}": (*command, *singles, "--engine", engine)
        for engine in ("raft", "etcd")
    }


def passes(name: str, arguments: Sequence[str]) -> bool:
    """Run one stage, and print its result."""
    print(f"\n== {name}", flush=True)
    began = time.monotonic()
    code = subprocess.run([sys.executable, *arguments], check=False).returncode
    print(f"== {name}: {'FAILED' if code else 'passed'}, {time.monotonic() - began:.0f} s")
    return not code


def main() -> int:
    """Run all stages, and list the failed ones at the end. Return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0, help="total duration of all stages")
    minutes = parser.parse_args().minutes
    stages = dict(LONG_STAGES) if minutes >= LONG_STAGES_FROM_MINUTES else {}
    stages |= deployment_stages(minutes)
    for proof in PROOFS:
        seconds = int(max(5.0, minutes * 60 * proof.share))
        amount = seconds * SEEDS_PER_S if proof.seconds == "--seeds" else seconds
        jobs = ["--jobs", "2"] if proof.seconds == "--seeds" else []
        name = f"{proof.name} (about {seconds} s)"
        stages[name] = (*proof.command, proof.seconds, str(amount), *jobs)
    failed = [name for name, arguments in stages.items() if not passes(name, arguments)]
    print("\nAll stages passed." if not failed else f"\nFailed stages: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
