"""``python -m benchmarks [NAME …]``: run all benchmarks, or those named.

etcd    the same work here and on etcd, side by side (Debian: etcd-server, wrk, gcc)
cluster the same work on three nodes of ours and of etcd (needs them too)
failover how long nobody is answered when the leader of three is killed; beside etcd
crash   from the SIGKILL of a provider to a consumer's view without it; a change to a thousand
        watchers; a hundred SIGKILLs of the registry under load
crowd   thousands of clients on three nodes: how soon all are back when nodes fail
tls     a secured cluster: a flood of handshakes, a node lost with 1,000 clients, a revocation;
        with --against, the CPU time of a request with and without TLS, in both builds
dns     queries a second by dnsperf, and how many are lost (needs it: Debian dnsperf)
scale   a million instances on one node
growth  what each operation of each door costs at 100, 10,000 and 1,000,000 instances
consul  writes through the Consul door, beside a real Consul if there is one
nacos   the Nacos door beside the native one: rates, a push to 1,000 clients, memory for 10,000
checks  10,000 health checks on one node: what they cost, and how soon a failure is known
apis    what others speak to us: answers a second, and what thousands who wait take
micro   the policies, the catalog and the log, each alone
calls   the CPU of a call by name, beside the plain client, for each library
console the history among 100,000 changes; what a page costs on 5,000 services (needs Chromium)

``--against COMMIT`` measures this build beside that one instead: see ``against``.
``python -m benchmarks.balancing`` simulates the tail latency of policies.
"""

import argparse
import importlib
import sys
import time
from collections.abc import Collection

NAMES = (
    "etcd",
    "cluster",
    "failover",
    "crash",
    "crowd",
    "tls",
    "dns",
    "apis",
    "scale",
    "growth",
    "consul",
    "nacos",
    "checks",
    "micro",
    "calls",
    "console",
)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(NAMES))
    parser.add_argument("--against", metavar="COMMIT", help="compare with the build of a commit")
    parser.add_argument("--rounds", type=int, default=5, help="of a comparison")
    options = parser.parse_args()
    requested = options.names or NAMES
    if options.against:
        from benchmarks import against

        known: Collection[str] = against.MEASURES
        requested = options.names or list(known)
    else:
        known = NAMES
    if unknown := [name for name in requested if name not in known]:
        parser.error(f"no benchmark {unknown[0]!r}: choose from {', '.join(known)}")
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
