"""``python -m tests.mutants``: proves that what the tests claim to catch, they catch.

Every mutant is one known bug of a consensus system, put back into the shipped code.  Each must be
killed by the scripts, the walks, the simulator or a named test.  One that survives is a hole in the
tests, and the exit code is 1.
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


def run(name: str, killer: str) -> str:
    """What the killer says of that mutant; nothing if it finds nothing."""
    seconds = SECONDS.get(killer, 300.0)
    command = [sys.executable, "-m", "tests.mutants.killers", name, killer, str(seconds)]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=seconds + 120, check=False
        )
    except subprocess.TimeoutExpired:
        return "it hangs"
    if "LookupError" in done.stderr:
        raise LookupError(done.stderr.strip().splitlines()[-1])
    if done.returncode == 0:
        return ""
    return (done.stdout.strip() or done.stderr.strip() or "?").splitlines()[-1]


def attempt(mutant: Mutant, until: float) -> tuple[Mutant, str, str, float] | None:
    """The killer that found it and what it said, or nothing; None if it is too late to begin."""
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
    """Run them all, or those named, or as many as there is time for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="these alone")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--seconds", type=float, help="begin none later, and take them at random")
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
            fate = f"killed by {killer}" if killer else "SURVIVES"
            tried += 1
            survivors += not killer
            killers |= {killer} - {""}
            print(
                f"{fate:20} {seconds:6.1f} s  {mutant.row:>4}  {mutant.name}: {output}", flush=True
            )
        if args.seconds is None and not _all_pass_unchanged(sorted(killers), pool):
            survivors = tried
    print(f"{tried - survivors} of {tried} killed")
    return 1 if survivors else 0


def _all_pass_unchanged(killers: list[str], pool: ThreadPoolExecutor) -> bool:
    """Whether the killers find nothing in the code as it is; otherwise they prove nothing."""
    passed = True
    for killer, output in zip(killers, pool.map(partial(run, "none"), killers), strict=True):
        if output:
            print(f"{killer} finds something in the code as it is, so it proves nothing: {output}")
            passed = False
    return passed


if __name__ == "__main__":
    sys.exit(main())
