"""Measure thousands of secured clients, each with a TLS connection, a registration and a watch.

costs     the CPU time and memory of a client on one node, compared with another build, with etcd
          and with a minimal TLS server
recovery  the CPU time that three members need after the leader is killed, compared with another
          build
kills     three members and two learners: the spread of the clients, and the recovery after a
          learner, a follower and the leader are killed
learners  the cost of a learner, and of its clients, to the leader

Comparisons are medians of alternating rounds. Each build runs its own clients. etcd is included if
WAYPOST_BENCH_ETCD names its executable and Go is installed, which builds its clients.
"""

import argparse
from collections.abc import Sequence

from benchmarks import against
from benchmarks.deployed.report import BASELINE
from benchmarks.fleet import costs, failures, learners
from benchmarks.rounds import OURS
from waypost._base.os.open_files import raise_files_max

CLIENTS = {"costs": 1_000, "recovery": 3_000, "kills": 20_000, "learners": 1_000}
"""The default number of clients in each part."""


def main(arguments: Sequence[str] = ()) -> int:
    """Run the chosen parts. Return 1 if a target is missed, else 0."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks fleet",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(CLIENTS))
    parser.add_argument("--clients", type=int, help=f"the defaults are {CLIENTS}")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--against", default=BASELINE, help="a commit, or a checkout with a .venv")
    parser.add_argument("--on-etcd", action="store_true", help="run 'kills' on the etcd engine")
    options = parser.parse_args(arguments)
    if unknown := set(options.parts) - set(CLIENTS):
        parser.error(f"There is no part named {min(unknown)!r}. Choose from {', '.join(CLIENTS)}.")
    raise_files_max()
    is_met = True
    for part in options.parts or CLIENTS:
        count = options.clients or CLIENTS[part]
        print(f"\n{part}, with {count:,} clients", flush=True)
        if part == "kills":
            is_met &= failures.kill_each_kind(count, on_etcd=options.on_etcd)
        elif part == "learners":
            learners.measure(count, options.rounds)
        else:
            compare = costs.compare if part == "costs" else failures.compare_recovery
            with against.both(OURS, options.against) as (here, other):
                is_met &= compare(here, other, count, options.rounds)
    return 0 if is_met else 1
