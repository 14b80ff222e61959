"""Build the Prometheus metrics of a node."""

import os
import time
from collections import Counter
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final

from waypost._protocol.diagnostics import ServiceHealth
from waypost._protocol.exact_version import exact_version
from waypost._protocol.identities import WARN_OF_END_MS
from waypost._protocol.problems import KINDS
from waypost._server.catalog import speedups
from waypost._server.registry.diagnostics.consensus_trace import SYNC_BUCKETS_S
from waypost._server.registry.metrics import Metric
from waypost._server.registry.node import Node
from waypost._server.registry.status import status_of

SERVICES_MAX: Final = 500
"""The maximum number of services for which per-service metrics are exported.

The limit bounds label cardinality. If there are more services, the least healthy ones are exported.
"""


def metrics_of(node: Node) -> list[Metric]:
    """Return the node, consensus and process metrics."""
    status = status_of(node, names_clients=False)
    ending = sum(left_ms < WARN_OF_END_MS for left_ms in node.tokens_left_ms().values())
    catalog = node.catalog
    return [
        _problem_metric(node),
        *_consensus_metrics(node),
        *_of_process(),
        _counter(
            "leases_expired_total", "Sessions that this node has expired.", node.leases_expired
        ),
        _gauge("revision", "Log index of the last applied entry.", status.revision),
        _gauge("services", "Services with at least one instance.", status.services),
        _gauge("instances", "Registered instances.", status.instances),
        _gauge(
            "suspects",
            "Instances whose removal is delayed by the eviction guard.",
            catalog.services.orphan_count,
        ),
        _gauge(
            "eviction_paused",
            "Instances that stay registered because many providers fell silent together.",
            status.eviction_paused,
        ),
        _gauge("sessions", "Sessions that this node owns.", status.sessions),
        _gauge("connections", "Open native connections.", status.connections),
        _gauge("watchers", "Open watches across all APIs.", status.watchers),
        _gauge("keys", "Keys in the key-value store.", len(catalog.keys)),
        _gauge(
            "keys_bytes",
            "Size of the key-value store in bytes, as limited by --keys-max.",
            catalog.keys.size,
        ),
        _gauge("holders", "Open lock sessions.", len(catalog.lock_sessions)),
        _gauge("tokens_ending", "Identities whose last token expires within 7 days.", ending),
        _gauge("writable", "1 if this node accepts writes, otherwise 0.", float(status.writable)),
        _gauge(
            "hears_majority",
            "1 if this node is in contact with a quorum, otherwise 0.",
            float(not node.is_cut_off),
        ),
        _gauge(
            "is_leader",
            "1 if this node is the leader, otherwise 0.",
            float(status.role == "leader"),
        ),
        _gauge(
            "waiting_commands",
            "Commands that are queued but not yet completed.",
            node.replica.waiting_commands,
        ),
        *_load_metrics(node),
    ]


def _problem_metric(node: Node) -> Metric:
    counts = Counter(problem.kind for problem in node.problems.current())
    samples = [({"kind": kind}, float(counts[kind])) for kind in KINDS]
    return Metric("waypost_problems", "gauge", "Current problems of this node, by kind.", samples)


def _load_metrics(node: Node) -> list[Metric]:
    """Return the metrics that show how busy the node is and how much work it rejects."""
    syncs, sync_s = node.engine.syncs
    shed: list[tuple[dict[str, str], float]] = [
        ({"kind": kind}, float(n)) for kind, n in node.admission.shed.items()
    ]
    return [
        _counter("commands_total", "Commands applied to the catalog.", node.commands_applied),
        _counter("log_syncs_total", "Number of times the log was synced to disk.", syncs),
        _counter(
            "log_sync_seconds_total",
            "Total time spent syncing the log to disk, in seconds.",
            sync_s,
        ),
        _counter("stalls_total", "Number of times the event loop stalled.", node.ticker.stalls),
        _gauge(
            "longest_stall_seconds",
            "CPU time of the longest event loop iteration in the last one to two minutes.",
            node.ticker.scheduler.longest_stall_s,
        ),
        _counter(
            "watch_coalesced_total",
            "Number of times a slow watcher received the latest state instead of each change.",
            node.observers.watches.coalesced,
        ),
        Metric(
            "waypost_shed_total",
            "counter",
            "Requests rejected because the node was overloaded.",
            shed,
        ),
        _gauge("files_max", "Maximum number of open file descriptors.", node.files.max),
        Metric(
            "waypost_connections_refused_total",
            "counter",
            "Connections rejected because no file descriptors were available for clients.",
            [({"protocol": protocol}, float(n)) for protocol, n in node.files.refused.items()],
        ),
    ]


def metrics_of_services(worst_first: list[ServiceHealth]) -> list[Metric]:
    some = worst_first[:SERVICES_MAX]
    by_health = [
        ({"service": each.service, "health": health}, float(count))
        for each in some
        for health, count in each.by_health.items()
    ]
    pickable = [({"service": each.service}, float(each.pickable)) for each in some]
    return [
        Metric(
            "waypost_service_instances",
            "gauge",
            "Instances of a service, by health state.",
            by_health,
        ),
        Metric(
            "waypost_service_pickable",
            "gauge",
            "Instances of a service that consumers may pick.",
            pickable,
        ),
        _gauge(
            "services_unlisted",
            "Services omitted from the per-service metrics.",
            len(worst_first) - len(some),
        ),
    ]


def _consensus_metrics(node: Node) -> list[Metric]:
    status, trace = node.engine.member_status, node.engine.trace
    voters, count = (
        [each for each in (node.peers.members() if node.peers else ()) if each.votes],
        len(node.engine.status.members),
    )
    followers = [each for each in voters if each.role == "follower" and status.role == "leader"]
    lags = [({"peer": each.name}, float(max(0, status.commit - each.held))) for each in followers]
    buckets = zip((*map(str, SYNC_BUCKETS_S), "+Inf"), accumulate(trace.syncs), strict=True)
    syncs = [({"le": bound}, float(below)) for bound, below in buckets]
    syncs.append(({}, node.engine.syncs[1] if any(trace.syncs) else 0))
    build = {"version": exact_version(), "build": speedups.BUILD, "engine": status.epoch.engine}
    return [
        Metric(
            "waypost_build_info", "gauge", "Version, build and engine of this node.", [(build, 1)]
        ),
        _gauge("members", "Voting members of the cluster.", count),
        _gauge(
            "members_up",
            "Voting members that this node can reach.",
            count - sum(each.role == "away" for each in voters),
        ),
        _gauge(
            "quorum",
            "Members required to commit a write.",
            0 if status.epoch.engine == "etcd" else count // 2 + 1,
        ),
        _gauge(
            "has_leader",
            "1 if this node knows the current leader, otherwise 0.",
            float(bool(node.leader)),
        ),
        _gauge(
            "has_disk_space",
            "0 if the disk is full or failing, otherwise 1.",
            float(all(problem.kind != "DiskFull" for problem in node.engine.problems())),
        ),
        _counter("elections_total", "Leader changes seen by this node.", trace.elections),
        Metric(
            "waypost_peer_lag_entries",
            "gauge",
            "Committed entries that a follower has not yet stored.",
            lags,
        ),
        Metric(
            "waypost_disk_sync_seconds",
            "histogram",
            "Duration of log syncs to disk, in seconds.",
            syncs,
        ),
    ]


def _of_process() -> list[Metric]:
    """Return the process metrics, under the standard names of the Prometheus client libraries."""
    found = {"cpu_seconds_total": time.process_time()}
    with suppress(OSError):  # Skip these metrics on systems other than Linux.
        found["max_fds"] = os.sysconf("SC_OPEN_MAX")
        # Since Linux 6.2, the size is the number of entries. Listing thousands of them is slow.
        files = Path("/proc/self/fd")
        found["open_fds"] = files.stat().st_size or len(os.listdir(files))  # noqa: PTH208
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        found["resident_memory_bytes"] = pages * os.sysconf("SC_PAGE_SIZE")
    return [
        Metric(
            f"process_{name}",
            "counter" if "total" in name else "gauge",
            "Standard resource usage metric of this process.",
            [({}, value)],
        )
        for name, value in found.items()
    ]


def _counter(name: str, help_: str, value: float) -> Metric:
    return Metric(f"waypost_{name}", "counter", help_, [({}, value)])


def _gauge(name: str, help_: str, value: float) -> Metric:
    return Metric(f"waypost_{name}", "gauge", help_, [({}, value)])
