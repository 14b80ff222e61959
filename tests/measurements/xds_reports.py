"""Measure the CPU time of a node for Envoy's access logs, and during a flood of xDS reports."""

import socket
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import waypost
from benchmarks.checks import cpu_s
from tests.compat.xds.interop.report_load import (
    admin_at,
    counted_calls,
    flood,
    send_requests,
    start_quick_envoy,
)
from tests.support.clients.xds import reports
from tests.support.clients.xds.secured_cluster import SecuredCluster

RATE = 2_000
SECONDS = 15


def cpu_during(cluster: SecuredCluster, action: Callable[[], object]) -> dict[str, float]:
    """Return the CPU seconds that each node uses while a function runs."""
    pids = {name: node.process.pid for name, node in cluster.nodes.items()}
    before_s = {name: cpu_s(pid) for name, pid in pids.items()}
    action()
    return {name: cpu_s(pid) - before_s[name] for name, pid in pids.items()}


def measure_logs(cluster: SecuredCluster) -> None:
    envoy, requests = start_quick_envoy(cluster), RATE * SECONDS
    idle_s = cpu_during(cluster, lambda: time.sleep(5))
    before_s = cpu_s(envoy.process.pid)
    used_s = cpu_during(cluster, lambda: send_requests(envoy, rate=RATE, seconds=SECONDS))
    envoy_s = cpu_s(envoy.process.pid) - before_s
    # Only one node reads the logs. The others show how much it would have used without them.
    *others, reader = sorted(used_s, key=lambda name: used_s[name] / idle_s[name])
    scale = sum(used_s[name] for name in others) / sum(idle_s[name] for name in others)
    logs_s = used_s[reader] - scale * idle_s[reader]
    time.sleep(SECONDS)  # The counts appear only after their slot has closed.
    # A slow node skips the logs that exceed its budget, so compare the cost of one request.
    counted = counted_calls(cluster)
    share = (logs_s / counted) / (envoy_s / requests)
    print(f"logs of {counted:,.0f} requests: {share:.0%} of Envoy's CPU time (goal: 20%)")


def measure_floods(cluster: SecuredCluster) -> None:
    with (
        socket.create_server(("127.1.0.1", 0)) as provider,
        waypost.connect(admin_at(cluster, "a")) as registry,
    ):
        host, port = provider.getsockname()
        registry.register("orders", host=host, port=port, version="1")
        for name, method in (("logs", reports.ACCESS_LOGS), ("load reports", reports.LOAD_REPORTS)):
            used_s = cpu_during(cluster, partial(flood, cluster, method, port, SECONDS))
            print(f"flood of {name}: {used_s['a'] / SECONDS:.0%} of a core (goal: 40%)")


def main() -> None:
    for measure in (measure_logs, measure_floods):
        with (
            tempfile.TemporaryDirectory() as name,
            SecuredCluster(Path(name), apis=("xds",)) as cluster,
        ):
            measure(cluster)


if __name__ == "__main__":
    main()
