"""Search for failures of the whole system on virtual time, or repeat one run."""

import argparse
import gc
import itertools
import os
import secrets
import sys
import time
from collections import Counter

from tests.support.async_runner import close_late_connections
from tests.support.network_guard import sitecustomize as network_guard
from tests.virtual.search import KINDS, run, shrink


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.virtual", description=__doc__)
    add = parser.add_argument
    add("kind", nargs="?", choices=KINDS, default="incidents", help="(default: incidents)")
    add("--seed", type=int, help="the first seed (default: new)")
    limit = parser.add_mutually_exclusive_group().add_argument
    limit("--seconds", type=float, default=60, help="how long to search (default: 60)")
    limit("--count", type=int, help="the number of seeds to run")
    limit("--steps", type=int, nargs="*", help="run only these steps, and print the timeline")
    add("--keep-going", action="store_true", help="list all failures instead of shrinking one")
    options = parser.parse_args()
    if options.count is not None and options.count < 1:
        parser.error("--count must be at least 1.")
    if options.seed is None:
        if options.steps is not None:
            parser.error("--steps selects the steps of one seed. Pass --seed too.")
        options.seed = secrets.randbelow(10**9)
    count = len(KINDS[options.kind].generate(options.seed)[1])
    if not set(options.steps or ()) <= set(range(count)):
        parser.error(f"This seed has no such step. Use the numbers from 0 to {count - 1}.")
    return options


def _format(counts: Counter[str]) -> str:
    return " ".join(f"{name}={count}" for name, count in counts.items())


def main() -> int:
    """Return 1 if a run has a finding that no known limit explains."""
    options = _parse_arguments()
    if sys.flags.hash_randomization:  # The order of a set of strings must repeat too.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    network_guard.install()
    close_late_connections()
    gc.freeze()
    if options.steps is not None:
        result = run(options.seed, options.steps, kind=options.kind)
        print(result.report(), _format(result.counts), sep="\n")
        return int(bool(result.unexplained))
    began_s, virtual_s, runs, failures, limits = time.monotonic(), 0.0, 0, 0, Counter[str]()
    totals = Counter[str]()
    for seed in itertools.islice(itertools.count(options.seed), options.count):
        result = run(seed, kind=options.kind)
        runs, virtual_s = runs + 1, virtual_s + result.virtual_s
        limits.update({each.limit for each in result.findings if each.limit})
        verdict = "FAILED" if result.unexplained else "passed"
        totals.update(result.counts)
        outcome = f"seed {seed} {verdict}: {result.virtual_s:.0f} s, digest {result.digest},"
        print(outcome, _format(result.counts), flush=True)
        if result.unexplained:
            failures += 1
            print(result.summary(), flush=True)
            if not options.keep_going:
                print("Shrinking the scenario...", flush=True)
                print(shrink(result).report())
                return 1
        if options.count is None and time.monotonic() - began_s > options.seconds:
            break
    speed = virtual_s / (time.monotonic() - began_s)
    print(f"{failures} of {runs} runs failed, at {speed:.0f} times the speed of real time.")
    print("In total:", _format(totals))
    for limit, count in limits.most_common():
        print(f"{count:6} met a known limit: {limit}")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
