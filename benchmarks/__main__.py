"""Run the named benchmarks, or all of them: ``python -m benchmarks [NAME …]``.

results   measure and write all published figures (only if named; see its ``--help``)
matrix    every feature at two sizes, beside its peer or floor (only if named; see its ``--help``)
deployed  secured clusters compared with an earlier commit, etcd and Consul
          (has its own options; see ``python -m benchmarks deployed --help``)
fleet     thousands of secured clients: their cost, the failure of a node, and learners
          (has its own options; see ``python -m benchmarks fleet --help``)
quiet     three mostly idle nodes, single writes and a restart, compared with etcd
notifications
          the CPU time of idle nodes with and without --notify-url-file
keys      puts, watches and a lock on three nodes, compared with etcd (requires Go)
capacity  the CPU time and memory of an instance, a request, a watch and a check on a secured node
etcd      one node compared with etcd (requires the Debian packages etcd-server, wrk and gcc)
cluster   three nodes compared with a three-member etcd cluster (same requirements)
failover  the write outage after a client's node fails, compared with etcd
idle      the CPU time of an idle secured client, in the client and in the node
tls       a secured cluster under a handshake flood, a node failure and a revocation
          (with --against, the CPU time per request with and without TLS)
dns       DNS compared with CoreDNS (requires dnsperf and coredns)
scale     one node with a million instances
growth    the cost of every API operation at 100, 10,000 and 1,000,000 instances
consul    writes through the Consul API, compared with Consul if it is installed
checks    the cost and the failure detection time of 10,000 health checks
agents    the cost of an agent, and 200 agent sessions while the leader and an agent are killed
stalls    the longest event loop iteration of every operation, with 50,000 instances
blocking_queries
          10,000 Consul blocking queries on a service that changes twice a second
micro     the balancing policies, the catalog and the write-ahead log in isolation
overload  a simulation of retries when a service stalls or loses an instance
calls     the cost of calls by name to a consumer, compared with a fixed address and with Envoy
          (has its own options; see ``python -m benchmarks calls --help``)
traffic   the CPU time of traffic metrics, in a call by name and in a node with 1,000 consumers
provider  the CPU time of provider reports in a minimal Starlette request under Uvicorn
hosting   the time, CPU and memory that 'waypost run' adds to three servers
shipping  the copy of 'waypost deploy --from', compared with rsync (requires root, rsync and sshd)

``--against COMMIT`` compares this build with another commit. See ``benchmarks/against.py``.
``python -m benchmarks.balancing`` simulates the tail latency of the balancing policies.
``python -m benchmarks.soak`` checks for two hours that nodes and clients do not leak memory.
``python -m benchmarks.soak.hosted`` does the same for 'waypost run' and 'waypost proxy'.
``tests/measurements`` has the benchmarks that need the tests' clients or scenarios.
"""

import argparse
import compileall
import importlib
import sys
import time
from collections.abc import Collection
from pathlib import Path

import waypost

NAMES = (
    "deployed",
    "fleet",
    "quiet",
    "notifications",
    "keys",
    "capacity",
    "etcd",
    "cluster",
    "failover",
    "idle",
    "tls",
    "dns",
    "scale",
    "growth",
    "consul",
    "checks",
    "agents",
    "stalls",
    "blocking_queries",
    "micro",
    "overload",
    "calls",
    "traffic",
    "provider",
    "hosting",
    "shipping",
)


def main() -> int:
    # pip compiles an installed package, but not a checkout. Without that, and with
    # PYTHONDONTWRITEBYTECODE, every process would need more time and memory to start.
    compileall.compile_dir(Path(waypost.__file__).parent, quiet=1)
    if sys.argv[1:2] in (["results"], ["matrix"], ["deployed"], ["fleet"], ["calls"]):
        return importlib.import_module(f"benchmarks.{sys.argv[1]}").main(sys.argv[2:])
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(NAMES))
    parser.add_argument(
        "--against", metavar="COMMIT", help="compare this build with the build of COMMIT"
    )
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds for --against")
    options = parser.parse_args()
    requested = options.names or NAMES
    if options.against:
        from benchmarks import against

        known: Collection[str] = against.MEASURES
        requested = options.names or list(known)
    else:
        known = NAMES
    if unknown := [name for name in requested if name not in known]:
        parser.error(f"There is no benchmark named {unknown[0]!r}. Choose from {', '.join(known)}.")
    if options.against:
        return against.main(requested, options.against, options.rounds)
    for name in requested:
        begun = time.perf_counter()
        print(f"\n== {name}", flush=True)
        importlib.import_module(f"benchmarks.{name}").main()
        print(f"   ({time.perf_counter() - begun:.0f} s)", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
