"""Build the Prometheus metrics of a node."""

import os
import sys
import time
from collections import Counter
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

from waypost._base.protocol.access.credentials import WARN_OF_END_MS
from waypost._base.protocol.exact_version import exact_version
from waypost._base.protocol.native.diagnostics import ServiceHealth
from waypost._base.protocol.problems import KINDS
from waypost._server.registry.auth.token_expiry import tokens_left_ms
from waypost._server.registry.consensus_trace import SYNC_BUCKETS_S
from waypost._server.registry.metrics import SERVICES_MAX, Metric, Samples, metric
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.transport.fd_limits import Files


def metrics_of(registry: NodeRegistry) -> list[Metric]:
    node = registry.node
    status = registry.status(with_problems=False)
    ending_tokens = sum(left_ms < WARN_OF_END_MS for left_ms in tokens_left_ms(node).values())
    catalog = node.catalog

    problem_counts = Counter(problem.kind for problem in node.problems.current())
    problems = [({"kind": kind}, float(problem_counts[kind])) for kind in KINDS]

    return [
        metric("waypost_problems", problems),
        *_consensus_metrics(node),
        *_of_process(),
        metric("waypost_leases_expired_total", node.liveness.evicted_count),
        metric("waypost_revision", status.revision),
        metric("waypost_services", status.services),
        metric("waypost_instances", status.instances),
        metric("waypost_suspects", len(catalog.services.suspects)),
        metric("waypost_sessions", status.sessions),
        metric("waypost_connections", status.connections),
        metric("waypost_watchers", status.watchers),
        metric("waypost_keys", len(catalog.keys)),
        metric("waypost_keys_bytes", catalog.keys.size),
        metric("waypost_holders", len(catalog.lock_sessions)),
        metric("waypost_tokens_ending", ending_tokens),
        metric("waypost_writable", float(status.writable)),
        metric("waypost_hears_majority", float(not node.is_cut_off)),
        metric("waypost_is_leader", float(status.role == "leader")),
        metric("waypost_waiting_commands", node.replica.waiting_commands),
        *_load_metrics(node, registry.files),
    ]


def _load_metrics(node: Node, files: Files) -> list[Metric]:
    """Return the metrics that show how busy the node is and how much work it rejects."""
    syncs, sync_s = node.engine.syncs
    shed: Samples = [({"kind": kind}, float(count)) for kind, count in node.admission.shed.items()]
    refused = [({"protocol": name}, float(count)) for name, count in files.refused.items()]

    return [
        metric("waypost_commands_total", node.commands_applied),
        metric("waypost_log_syncs_total", syncs),
        metric("waypost_log_sync_seconds_total", sync_s),
        metric("waypost_stalls_total", node.ticker.stalls),
        metric("waypost_longest_stall_seconds", node.ticker.scheduler.stall_meter.longest_s),
        metric("waypost_watch_coalesced_total", node.observers.watches.coalesced),
        metric("waypost_shed_total", shed),
        metric("waypost_files_max", files.max),
        metric("waypost_connections_refused_total", refused),
    ]


def metrics_of_services(worst_first: list[ServiceHealth]) -> list[Metric]:
    """Return the metrics of the first ``SERVICES_MAX`` services, and of all unhealthy ones."""
    present = [health for health in worst_first if health.state != "absent"]
    listed = present[:SERVICES_MAX]
    listed += (health for health in present[SERVICES_MAX:] if health.state in ("degraded", "down"))

    by_health = [
        ({"service": service.service, "health": health}, float(count))
        for service in listed
        for health, count in service.by_health.items()
    ]
    pickable = [({"service": service.service}, float(service.pickable)) for service in listed]
    minimums = [
        ({"service": service.service}, float(service.min_instances))
        for service in listed
        if service.min_instances
    ]
    states = [({"service": service.service, "state": service.state}, 1.0) for service in listed]

    return [
        metric("waypost_service_state", states),
        metric("waypost_service_min_instances", minimums),
        metric("waypost_service_instances", by_health),
        metric("waypost_service_pickable", pickable),
        metric("waypost_services_unlisted", len(present) - len(listed)),
    ]


def _consensus_metrics(node: Node) -> list[Metric]:
    status = node.engine.member_status
    trace = node.engine.trace
    voters = [member for member in node.peers.members() if member.votes]
    member_count = len(node.engine.status.members)

    lags: list[tuple[dict[str, str], float]] = []
    if status.role == "leader":
        for voter in voters:
            if voter.role == "follower":
                lag = max(0, status.commit - voter.held)
                lags.append(({"peer": voter.name}, float(lag)))

    bounds = [*map(str, SYNC_BUCKETS_S), "+Inf"]
    buckets = zip(bounds, accumulate(trace.syncs), strict=True)
    syncs = [({"le": bound}, float(below)) for bound, below in buckets]
    _, total_sync_s = node.engine.syncs
    syncs.append(({}, total_sync_s if any(trace.syncs) else 0))  # The sum of the histogram.

    build = {"version": exact_version(), "engine": status.epoch.engine}
    return [
        metric("waypost_build_info", [(build, 1)]),
        metric("waypost_members", member_count),
        metric("waypost_members_up", member_count - sum(voter.role == "away" for voter in voters)),
        metric("waypost_quorum", 0 if status.epoch.engine == "etcd" else member_count // 2 + 1),
        metric("waypost_has_leader", float(bool(node.leader))),
        metric(
            "waypost_has_disk_space",
            float(all(problem.kind != "DiskFull" for problem in node.engine.problems())),
        ),
        metric("waypost_elections_total", trace.elections),
        metric("waypost_peer_lag_entries", lags),
        metric("waypost_disk_sync_seconds", syncs),
    ]


def _of_process() -> list[Metric]:
    """Return the process metrics, under the standard names of the Prometheus client libraries."""
    values = {"cpu_seconds_total": time.process_time()}
    if sys.platform == "linux":
        with suppress(OSError):  # A sandbox may hide /proc.
            values["max_fds"] = os.sysconf("SC_OPEN_MAX")
            # Since Linux 6.2, the size is the number of entries. Listing thousands of them is slow.
            files = Path("/proc/self/fd")
            values["open_fds"] = files.stat().st_size or len(os.listdir(files))  # noqa: PTH208
            _size, resident_pages, *_ = Path("/proc/self/statm").read_text().split()
            values["resident_memory_bytes"] = int(resident_pages) * os.sysconf("SC_PAGE_SIZE")

    return [metric(f"process_{name}", value) for name, value in values.items()]
