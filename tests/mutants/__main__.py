"""Run mutation tests, to verify that the test suite detects known bugs.

Each mutant reintroduces one known consensus bug into the real code. The scripts, the random walks,
the simulator or a named test must detect (kill) it. A surviving mutant indicates a gap in the
tests, and makes ``python -m tests.mutants`` exit with code 1.
"""

import argparse
import math
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from .catalogue import MUTANTS, Mutant
from .killers import SECONDS

_DEFAULT = ("scripts", "walk", "member", "simulate")
_HANG_AFTER_S = 600
"""The wall-clock time beyond its CPU budget after which a killer counts as hanging."""


def run(name: str, killer: str) -> str:
    """Run a killer against a mutant. Return the failure, or an empty string if there is none."""
    seconds = SECONDS.get(killer, 300.0)
    command = [sys.executable, "-m", "tests.mutants.killers", name, killer, str(seconds)]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=seconds + _HANG_AFTER_S, check=False
        )
    except subprocess.TimeoutExpired:
        return "timed out"
    if "LookupError" in done.stderr:
        raise LookupError(done.stderr.strip().splitlines()[-1])
    if done.returncode == 0:
        return ""
    return (done.stdout.strip() or done.stderr.strip() or "?").splitlines()[-1]


def attempt(mutant: Mutant, until: float) -> tuple[Mutant, str, str, float] | None:
    """Try the killers on a mutant until one detects it.

    Return the mutant, the successful killer (empty if there is none), its output and the elapsed
    seconds. Return None if the time ``until`` has already passed.
    """
    began = time.monotonic()
    if began > until:
        return None
    for killer in mutant.killers or _DEFAULT:
        try:
            output = run(mutant.name, killer)
        except LookupError as error:
            return mutant, "", str(error), time.monotonic() - began
        if output:
            return mutant, killer, output, time.monotonic() - began
    return mutant, "", "", time.monotonic() - began


def main() -> int:
    """Run the selected mutants and print the results. Return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="the mutants to run (default: all)")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument(
        "--seconds", type=float, help="use random order, and start no mutant after this time"
    )
    args = parser.parse_args()
    chosen = [m for m in MUTANTS if not args.names or m.name in args.names]
    until = math.inf
    if args.seconds is not None:
        random.shuffle(chosen)
        until = time.monotonic() + args.seconds
    tried, killers = 0, set[str]()
    survivors = 0
    with ThreadPoolExecutor(args.jobs) as pool:
        for attempted in pool.map(partial(attempt, until=until), chosen):
            if attempted is None:
                continue
            mutant, killer, output, seconds = attempted
            verdict = f"killed by {killer}" if killer else "SURVIVES"
            tried += 1
            survivors += not killer
            killers |= {killer} - {""}
            print(
                f"{verdict:20} {seconds:6.1f} s  {mutant.bug:>4}  {mutant.name}: {output}",
                flush=True,
            )
        if args.seconds is None and not _all_pass_unchanged(sorted(killers), pool):
            survivors = tried
    print(f"{tried - survivors} of {tried} killed")
    return 1 if survivors else 0


def _all_pass_unchanged(killers: list[str], pool: ThreadPoolExecutor) -> bool:
    """Return True if all killers pass on the unmodified code, as they must for a valid result."""
    passed = True
    for killer, output in zip(killers, pool.map(partial(run, "none"), killers), strict=True):
        if output:
            print(f"{killer} also fails without a mutant, so its results are invalid: {output}")
            passed = False
    return passed


if __name__ == "__main__":
    sys.exit(main())
