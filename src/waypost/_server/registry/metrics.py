"""The definitions of the core's Prometheus metrics, and the type of their samples.

``docs/reference/metrics.md`` is generated from ``GROUPS`` and the metrics of the extensions.
"""

from collections.abc import Callable
from typing import Final, Literal, NamedTuple

import msgspec

Kind = Literal["counter", "gauge", "histogram"]
Samples = list[tuple[dict[str, str], float]]

# Above this many services, healthy ones get no metrics, to bound label cardinality. Unhealthy ones
# always do. Alerts depend on them, so one tenant's services must not displace them.
SERVICES_MAX: Final = 500


class Definition(NamedTuple):
    """The name, type, meaning and label names of a metric family."""

    name: str
    kind: Kind
    help: str
    labels: tuple[str, ...] = ()

    def with_samples(self, samples: Samples | float) -> Metric:
        """Return the metric with its samples, or with its value if it has no labels."""
        if not isinstance(samples, list):
            samples = [({}, samples)]
        if samples:
            labels, _ = samples[0]
            assert labels.keys() - {"le"} == set(self.labels), self.name
        return Metric(self.name, self.kind, self.help, samples)


class Metric(msgspec.Struct, frozen=True, gc=False):
    name: str
    kind: Kind
    help: str
    # The labels and value of each sample. A histogram lists the buckets and then the sum for each
    # set of labels.
    samples: Samples


GROUPS: Final = {
    "Health of the node": (
        Definition(
            "waypost_problems", "gauge", "Current problems of this node, by kind.", ("kind",)
        ),
        Definition("waypost_writable", "gauge", "1 if this node accepts writes, otherwise 0."),
        Definition(
            "waypost_disk_free_bytes",
            "gauge",
            "Free space on the disk of the data directory. Present if the node has one.",
        ),
        Definition(
            "waypost_has_disk_space",
            "gauge",
            "0 if the log cannot be written because the disk is full or failing, otherwise 1.",
        ),
        Definition(
            "waypost_build_info",
            "gauge",
            "Always 1. The labels describe this node's software.",
            ("version", "engine"),
        ),
        Definition(
            "waypost_certificate_left_seconds",
            "gauge",
            "Seconds until the certificate of the TLS ports expires. Present if TLS is enabled.",
        ),
        Definition(
            "waypost_tokens_ending", "gauge", "Identities whose last token expires within 7 days."
        ),
        Definition(
            "waypost_backup_age_seconds",
            "gauge",
            "Seconds since the last verified backup. Present with --backup-dir.",
        ),
        Definition(
            "waypost_backup_interval_seconds",
            "gauge",
            "Backup interval in seconds, as set by --backup-every.",
        ),
    ),
    "Cluster": (
        Definition("waypost_members", "gauge", "Voting members of the cluster."),
        Definition("waypost_members_up", "gauge", "Voting members that this node can reach."),
        Definition(
            "waypost_quorum",
            "gauge",
            "Members required to commit a write, or 0 on the etcd engine.",
        ),
        Definition(
            "waypost_hears_majority",
            "gauge",
            "1 if this node is in contact with a quorum, otherwise 0.",
        ),
        Definition(
            "waypost_has_leader", "gauge", "1 if this node knows the current leader, otherwise 0."
        ),
        Definition("waypost_is_leader", "gauge", "1 if this node is the leader, otherwise 0."),
        Definition("waypost_elections_total", "counter", "Leader changes seen by this node."),
        Definition("waypost_revision", "gauge", "Log index of the last applied entry."),
        Definition(
            "waypost_peer_lag_entries",
            "gauge",
            "Committed entries that a follower has not yet stored, as seen by the leader.",
            ("peer",),
        ),
        Definition(
            "waypost_log_syncs_total", "counter", "Number of times the log was synced to disk."
        ),
        Definition(
            "waypost_log_sync_seconds_total",
            "counter",
            "Total time spent syncing the log to disk, in seconds.",
        ),
        Definition(
            "waypost_disk_sync_seconds", "histogram", "Duration of log syncs to disk, in seconds."
        ),
    ),
    "Services": (
        Definition("waypost_services", "gauge", "Services with at least one instance."),
        Definition("waypost_instances", "gauge", "Registered instances."),
        Definition(
            "waypost_service_instances",
            "gauge",
            "Instances of a service, by health state.",
            ("service", "health"),
        ),
        Definition(
            "waypost_service_state",
            "gauge",
            "1 for the state of a service: healthy, registered, degraded or down.",
            ("service", "state"),
        ),
        Definition(
            "waypost_program_state",
            "gauge",
            "1 for the state of a worker (running, absent, degraded or down) or of a job "
            "(succeeded, failed, overdue, missed or never ran). A paused one is absent.",
            ("program", "kind", "state"),
        ),
        Definition(
            "waypost_degraded_by_machine",
            "gauge",
            "1 for a deployed service or worker that is degraded only because a machine is silent.",
            ("service",),
        ),
        Definition(
            "waypost_service_pickable",
            "gauge",
            "Instances of a service that consumers may pick.",
            ("service",),
        ),
        Definition(
            "waypost_service_min_instances",
            "gauge",
            "The declared minimum of instances that consumers may pick.",
            ("service",),
        ),
        Definition(
            "waypost_services_unlisted", "gauge", "Services omitted from the per-service metrics."
        ),
        Definition("waypost_suspects", "gauge", "Instances that are suspect, but not evicted."),
        Definition(
            "waypost_agents",
            "gauge",
            "Agents that are up, silent, or gone (stopped, or silent for more than 15 minutes).",
            ("state",),
        ),
        Definition("waypost_sessions", "gauge", "Sessions that this node owns."),
        Definition(
            "waypost_leases_expired_total",
            "counter",
            "Suspect or dead instances that this node has evicted.",
        ),
        Definition("waypost_keys", "gauge", "Keys in the key-value store."),
        Definition(
            "waypost_keys_bytes",
            "gauge",
            "Size of the key-value store in bytes, as limited by --keys-max.",
        ),
        Definition("waypost_holders", "gauge", "Open lock sessions."),
    ),
    "Traffic": (
        Definition(
            "waypost_traffic_requests_total",
            "counter",
            "Attempts that this node's clients have reported. The source 'provider' has only those "
            "that no consumer accounts for, so the sum counts each attempt once.",
            ("service", "version", "source"),
        ),
        Definition(
            "waypost_traffic_errors_total",
            "counter",
            "Reported attempts that failed, timed out or were rejected because of overload. A call "
            'that found no instance counts as an attempt with the version "(no instance)".',
            ("service", "version", "source"),
        ),
        Definition(
            "waypost_traffic_client_errors_total",
            "counter",
            "Reported attempts that received a client error, such as 404.",
            ("service", "version", "source"),
        ),
        Definition(
            "waypost_traffic_statuses_total",
            "counter",
            "Reported errors and client errors by status, such as 503, UNAVAILABLE or timeout.",
            ("service", "version", "source", "status"),
        ),
        Definition(
            "waypost_traffic_unaccounted_ratio",
            "gauge",
            "The share of the providers' requests that no consumer accounts for, as reported to "
            "any node. A service whose providers do not report has no series.",
            ("service",),
        ),
        Definition(
            "waypost_traffic_overdue_total",
            "counter",
            "Reported attempts that had no response after 5 seconds.",
            ("service", "version", "source"),
        ),
        Definition(
            "waypost_traffic_latency_seconds",
            "histogram",
            "Latency of the reported attempts that did not fail.",
            ("service", "version", "source"),
        ),
        Definition(
            "waypost_traffic_calls_failing",
            "gauge",
            "Services whose calls fail, as reported to any node. Other services have no series.",
            ("service",),
        ),
        Definition(
            "waypost_traffic_unlisted",
            "gauge",
            "Versions of services omitted from the traffic metrics.",
        ),
    ),
    "Rollouts": (
        Definition(
            "waypost_rollout_state",
            "gauge",
            "1 for the state of a service's latest rollout, and 0 for the other states.",
            ("service", "version", "state"),
        ),
        Definition(
            "waypost_rollout_step",
            "gauge",
            "The current or last step, counted from 1, or 0 if the first step has not begun.",
            ("service", "version"),
        ),
        Definition(
            "waypost_rollout_share_ratio",
            "gauge",
            "The new version's share of the calls, from 0 to 1.",
            ("service", "version"),
        ),
        Definition(
            "waypost_rollout_problem",
            "gauge",
            "1 for each problem of a service's rollout or split, such as RolloutRolledBack.",
            ("service", "version", "kind"),
        ),
        Definition(
            "waypost_rollout_notifications_total",
            "counter",
            "Notifications that this node has delivered, or has failed to deliver.",
            ("result",),
        ),
    ),
    "Load": (
        Definition("waypost_connections", "gauge", "Open native connections."),
        Definition("waypost_watchers", "gauge", "Open watches across all APIs."),
        Definition("waypost_commands_total", "counter", "Commands applied to the catalog."),
        Definition(
            "waypost_waiting_commands", "gauge", "Commands that are queued but not yet completed."
        ),
        Definition(
            "waypost_shed_total",
            "counter",
            "Requests rejected because the node was overloaded.",
            ("kind",),
        ),
        Definition(
            "waypost_watch_coalesced_total",
            "counter",
            "Number of times a slow watcher received the latest state instead of each change.",
        ),
        Definition("waypost_stalls_total", "counter", "Number of times the event loop stalled."),
        Definition(
            "waypost_longest_stall_seconds",
            "gauge",
            "CPU time of the longest event loop iteration in the last one to two minutes.",
        ),
        Definition("waypost_files_max", "gauge", "Maximum number of open file descriptors."),
        Definition(
            "waypost_connections_refused_total",
            "counter",
            "Connections rejected because no file descriptors were available for clients.",
            ("protocol",),
        ),
    ),
    "APIs": (
        Definition(
            "waypost_http_requests_total",
            "counter",
            "Requests to the HTTP API.",
            ("route", "method", "status"),
        ),
        Definition(
            "waypost_http_request_seconds",
            "histogram",
            "Time from receiving the request headers to sending the response headers.",
            ("route",),
        ),
        Definition("waypost_http_streams", "gauge", "Open event streams of the HTTP API."),
        Definition(
            "waypost_dns_replies_total", "counter", "DNS replies sent.", ("transport", "code")
        ),
        Definition(
            "waypost_dns_truncated_total", "counter", "UDP replies sent with the truncation flag."
        ),
        Definition(
            "waypost_dns_forwarded_total", "counter", "Queries forwarded to upstream servers."
        ),
        Definition(
            "waypost_dns_limited_total",
            "counter",
            "UDP replies truncated or dropped by rate limiting.",
        ),
        Definition(
            "waypost_dns_ignored_total",
            "counter",
            "Messages ignored because they were not queries.",
        ),
    ),
    "Other sites": (
        Definition(
            "waypost_site_up", "gauge", "1 if the link to the site is up, otherwise 0.", ("site",)
        ),
        Definition(
            "waypost_site_age_seconds",
            "gauge",
            "Maximum age of the local copy of the site, in seconds.",
            ("site",),
        ),
        Definition(
            "waypost_site_revision",
            "gauge",
            "Revision of the local copy in the remote site's log.",
            ("site",),
        ),
        Definition(
            "waypost_site_instances", "gauge", "Instances in the local copy of the site.", ("site",)
        ),
    ),
    "Process": (
        Definition(
            "process_cpu_seconds_total",
            "counter",
            "CPU time that the process has used, in seconds.",
        ),
        Definition(
            "process_resident_memory_bytes", "gauge", "Resident memory in bytes. Present on Linux."
        ),
        Definition("process_open_fds", "gauge", "Open file descriptors. Present on Linux."),
        Definition("process_max_fds", "gauge", "The limit on open file descriptors."),
    ),
}
DEFINITIONS: Final = {
    definition.name: definition for group in GROUPS.values() for definition in group
}


def metric(name: str, samples: Samples | float) -> Metric:
    """Return one of the metrics in ``GROUPS``. See ``Definition.with_samples``."""
    return DEFINITIONS[name].with_samples(samples)


class MetricCollectors:
    """The functions that report the metrics of a node's components."""

    def __init__(self) -> None:
        self._collectors: list[Callable[[], list[Metric]]] = []

    def add(self, collector: Callable[[], list[Metric]]) -> None:
        """Add a function that is called for every scrape."""
        self._collectors.append(collector)

    def collect(self) -> list[Metric]:
        return [family for collector in self._collectors for family in collector()]
