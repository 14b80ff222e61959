"""The metrics of a node, as metric families of Prometheus."""

import os
import time
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final

from waypost import __version__
from waypost._protocol.diagnostics import ServiceHealth
from waypost._protocol.identities import WARN_OF_END_MS
from waypost._server.catalog import speedups
from waypost._server.registry.diagnostics.consensus_trace import SYNC_BUCKETS_S
from waypost._server.registry.metrics import Metric
from waypost._server.registry.node import Node
from waypost._server.registry.status import status_of

SERVICES_MAX: Final = 500
"""So many services have series of their own, the worst first."""


def metrics_of(node: Node) -> list[Metric]:
    """Every metric of a node, including those of its log."""
    status = status_of(node, names_clients=False)
    ending = sum(left_ms < WARN_OF_END_MS for left_ms in node.tokens_left_ms().values())
    catalog = node.catalog
    syncs, sync_s = node.engine.syncs
    shed: list[tuple[dict[str, str], float]] = [
        ({"kind": kind}, float(n)) for kind, n in node.admission.shed.items()
    ]
    return [
        *_consensus_metrics(node),
        *_of_process(),
        _counter("leases_expired_total", "Sessions that this node has ended.", node.leases_expired),
        _gauge("revision", "Log index of the state served.", status.revision),
        _gauge("services", "Services with at least one instance.", status.services),
        _gauge("instances", "Instances registered.", status.instances),
        _gauge(
            "suspects", "Instances that wait for the eviction guard.", catalog.services.orphan_count
        ),
        _gauge("sessions", "Sessions that this node owns.", status.sessions),
        _gauge("connections", "Native connections open.", status.connections),
        _gauge("watchers", "Watches open, over all doors.", status.watchers),
        _gauge("keys", "Keys that are set.", len(catalog.keys)),
        _gauge("keys_bytes", "What they take, of what --keys-max allows.", catalog.keys.size),
        _gauge("holders", "Holders of keys that are open.", len(catalog.lock_sessions)),
        _gauge("tokens_ending", "Identities whose last token ends within 7 days.", ending),
        _gauge("writable", "1 while writes are taken.", float(status.writable)),
        _gauge(
            "hears_majority",
            "0 while this node hears no majority of the members.",
            float(not node.is_cut_off),
        ),
        _gauge("is_leader", "1 while this node leads.", float(status.role == "leader")),
        _gauge(
            "waiting_commands",
            "Commands offered and not yet answered.",
            node.replica.waiting_commands,
        ),
        _counter("commands_total", "Commands applied.", node.commands_applied),
        _counter("log_syncs_total", "Times the log was made durable.", syncs),
        _counter("log_sync_seconds_total", "Seconds that this took in total.", sync_s),
        _counter("stalls_total", "Times the event loop was stalled.", node.ticker.stalls),
        _counter(
            "watch_coalesced_total",
            "Times a slow watcher got the latest state instead of each change.",
            node.observers.watches.coalesced,
        ),
        Metric("waypost_shed_total", "counter", "Requests refused under load.", shed),
        _gauge("files_max", "Files that this process may have open.", node.files.max),
        Metric(
            "waypost_connections_refused_total",
            "counter",
            "Connections refused because no files were left for clients.",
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
        Metric("waypost_service_instances", "gauge", "Instances by their health.", by_health),
        Metric("waypost_service_pickable", "gauge", "Instances that consumers may pick.", pickable),
        _gauge("services_unlisted", "Services without these series.", len(worst_first) - len(some)),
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
    build = {"version": __version__, "build": speedups.BUILD, "engine": status.epoch.engine}
    return [
        Metric("waypost_build_info", "gauge", "What this node runs.", [(build, 1)]),
        _gauge("members", "Members that vote.", count),
        _gauge(
            "members_up",
            "Those that this node hears.",
            count - sum(each.role == "away" for each in voters),
        ),
        _gauge(
            "quorum",
            "Members that a write needs.",
            0 if status.epoch.engine == "etcd" else count // 2 + 1,
        ),
        _gauge("has_leader", "1 while this node knows a leader.", float(bool(node.leader))),
        _gauge(
            "has_disk_space",
            "0 while the disk is full or failing.",
            float(node.engine.status.writable or status.epoch.engine == "etcd"),
        ),
        _counter("elections_total", "Times that this node got a new leader.", trace.elections),
        Metric(
            "waypost_peer_lag_entries", "gauge", "Committed entries that a follower lacks.", lags
        ),
        Metric("waypost_disk_sync_seconds", "histogram", "Time to make the log durable.", syncs),
    ]


def _of_process() -> list[Metric]:
    """By the names that all of Prometheus' client libraries use."""
    found = {"cpu_seconds_total": time.process_time()}
    with suppress(OSError):  # only Linux tells these
        found["max_fds"] = os.sysconf("SC_OPEN_MAX")
        found["open_fds"] = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        found["resident_memory_bytes"] = pages * os.sysconf("SC_PAGE_SIZE")
    return [
        Metric(
            f"process_{name}",
            "counter" if "total" in name else "gauge",
            "Of this process.",
            [({}, value)],
        )
        for name, value in found.items()
    ]


def _counter(name: str, help_: str, value: float) -> Metric:
    return Metric(f"waypost_{name}", "counter", help_, [({}, value)])


def _gauge(name: str, help_: str, value: float) -> Metric:
    return Metric(f"waypost_{name}", "gauge", help_, [({}, value)])
