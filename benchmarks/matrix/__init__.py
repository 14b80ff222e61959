"""Measure each feature through its interface, at a small and a large size.

A figure is the CPU time of all of Waypost's processes for one unit of work, in the best of three
rounds. Load generators and instances are not counted. Growth is the figure at the large size,
divided by that at the small size. Nodes are secured and durable.

Each group runs in its own network namespace, which needs Linux and root. Peers are compared if they
are on the PATH: consul, coredns, etcd and haproxy. Some groups need chromium, dnsperf, nginx,
postgresql, redis or wrk. 'python -m tests.measurements.deploys' has the rows that need systemd.
"""

from collections.abc import Sequence

from benchmarks.matrix import (
    commands,
    keys,
    locks,
    lookups,
    notifications,
    proxies,
    python,
    registries,
    runner,
)

GROUPS = [*commands.GROUPS, *python.GROUPS, *lookups.GROUPS, *registries.GROUPS, *proxies.GROUPS]
GROUPS += [*keys.GROUPS, *locks.GROUPS, *notifications.GROUPS]


def main(arguments: Sequence[str] = ()) -> int:
    """Return 1 if a row failed. A gap is only a result."""
    return runner.main(["benchmarks", "matrix"], __doc__, GROUPS, arguments)
