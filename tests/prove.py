"""``make prove``: what finds rare faults by doing much, and is worth as many minutes as there are.

Known bugs are put back and must be noticed; cores and members walk at random; whole clusters run
on virtual time; a real cluster loses leaders under load.  Each proof gets its share of the minutes.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple


class Proof(NamedTuple):
    """One program, and how it is told to take so many seconds."""

    name: str
    share: float
    """Of the whole time."""
    command: Sequence[str]
    seconds: str
    """The option that takes them."""


PROOFS = (
    Proof("known bugs, put back", 0.32, ["-m", "tests.mutants"], "--seconds"),
    Proof(
        "compiled or not",
        0.04,
        ["-m", "tests.server.catalog.speedups.test_against_python"],
        "--seconds",
    ),
    Proof("raft, simulated", 0.14, ["-m", "simulator", "--engine", "raft"], "--seeds"),
    Proof("paxos, simulated", 0.14, ["-m", "simulator", "--engine", "paxos"], "--seeds"),
    Proof(
        "raft, walking", 0.06, ["-m", "tests.consensus.core.walk", "--engine", "raft"], "--seconds"
    ),
    Proof(
        "paxos, walking",
        0.06,
        ["-m", "tests.consensus.core.walk", "--engine", "paxos"],
        "--seconds",
    ),
    Proof("epochs, walking", 0.06, ["-m", "tests.consensus.epochs.walk"], "--seconds"),
    Proof("blocking queries", 0.18, ["-m", "tests.system.real_clients.consul.soak"], "--seconds"),
)
TESTS_FROM_MINUTES = 20
"""With fewer, new examples and the tests marked ``prove`` are left out: they take more than ten."""
SEEDS_PER_S = 10
"""What one processor simulates; two of them work side by side."""


def main() -> int:
    """Run each proof, with what it prints; tell at the end which failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0, help="all proofs together")
    minutes = parser.parse_args().minutes
    failed = []
    if minutes >= TESTS_FROM_MINUTES:
        tests = [sys.executable, "-m", "pytest", "-m", "prove", "--numprocesses", "2"]
        if subprocess.run(tests, check=False).returncode:
            failed.append("tests at length")
        anywhere = "hypothesis and not clients and not prove"
        tests = [sys.executable, "-m", "pytest", "-m", anywhere, "--numprocesses", "2"]
        if subprocess.run([*tests, "--hypothesis-profile", "explore"], check=False).returncode:
            failed.append("properties, with new examples")
    for proof in PROOFS:
        seconds = int(max(5.0, minutes * 60 * proof.share))
        amount = seconds * SEEDS_PER_S if proof.seconds == "--seeds" else seconds
        jobs = ["--jobs", "2"] if proof.seconds == "--seeds" else []
        print(f"\n== {proof.name}: about {seconds} s", flush=True)
        began = time.monotonic()
        command = [sys.executable, *proof.command, proof.seconds, str(amount), *jobs]
        code = subprocess.run(command, check=False).returncode
        print(f"== {proof.name}: {'FAILED' if code else 'holds'}, {time.monotonic() - began:.0f} s")
        if code:
            failed.append(proof.name)
    print("\nall holds" if not failed else f"\nfailed: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
