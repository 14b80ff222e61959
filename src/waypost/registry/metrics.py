"""The metrics of a node, as metric families of Prometheus."""

from typing import TYPE_CHECKING, Literal

import msgspec

from waypost.identities import WARN_OF_END_MS

if TYPE_CHECKING:
    from waypost.registry.node import Node


class Metric(msgspec.Struct, frozen=True, gc=False):
    """One metric family with its samples."""

    name: str
    kind: Literal["counter", "gauge"]
    help: str
    samples: list[tuple[dict[str, str], float]]


def metrics_of(node: "Node") -> list[Metric]:
    """Every metric of a node, including those of its log."""
    status = node.status(names_clients=False)
    ending = sum(left_ms < WARN_OF_END_MS for left_ms in node.tokens_left_ms().values())
    catalog = node.catalog
    syncs, sync_s = node.engine.syncs
    shed: list[tuple[dict[str, str], float]] = [
        ({"kind": kind}, float(n)) for kind, n in node.admission.shed.items()
    ]
    return [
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
        _counter("stalls_total", "Times the event loop was stalled.", node.stalls),
        _counter(
            "watch_coalesced_total",
            "Times a slow watcher got the latest state instead of each change.",
            node.watches.coalesced,
        ),
        Metric("waypost_shed_total", "counter", "Requests refused under load.", shed),
        _gauge("files_max", "Files that this process may have open.", node.files.max),
        Metric(
            "waypost_connections_refused_total",
            "counter",
            "Connections refused because no files were left for clients.",
            [({"door": door}, float(n)) for door, n in node.files.refused.items()],
        ),
    ]


def _counter(name: str, help_: str, value: float) -> Metric:
    return Metric(f"waypost_{name}", "counter", help_, [({}, value)])


def _gauge(name: str, help_: str, value: float) -> Metric:
    return Metric(f"waypost_{name}", "gauge", help_, [({}, value)])
