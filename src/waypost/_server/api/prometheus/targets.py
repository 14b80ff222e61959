"""Render an instance as a target group for Prometheus HTTP service discovery.

Each instance gets its own group, because labels apply to a whole group. Every label starts with
``__meta_``. Prometheus makes such labels available for relabeling and then drops them, so they only
reach a time series if the user wants them to. The format requires all values to be strings.

No library is used, because the format is plain JSON and ``prometheus_client`` does not support it.

Source: prometheus.io/docs/prometheus/latest/http_sd.
"""

import re
from typing import Final

import msgspec

from waypost._net.host_port import join_host_port
from waypost._protocol.calls.destinations import destination_of
from waypost._protocol.schemes import scheme_of
from waypost._server.registry.namespaces import short_name
from waypost.model import Instance, Record

METRICS_PORT: Final = "metrics"
"""The name of the port that Prometheus should scrape.

If an instance has no port with this name, the port for HTTP calls is used.
"""

_NOT_IN_LABELS = re.compile(r"[^a-zA-Z0-9_]")


class Group(msgspec.Struct, frozen=True, gc=False):
    """One target group in an ``http_sd`` response."""

    targets: list[str]
    labels: dict[str, str]


def group_of(record: Record, namespace: str = "") -> Group:
    instance = record.instance
    labels = {
        "__meta_waypost_service": short_name(instance.shown_service, namespace),
        "__meta_waypost_id": instance.id,
        "__meta_waypost_host": instance.host,
        "__meta_waypost_port": str(instance.port),
        "__meta_waypost_node": instance.node or instance.host,
        "__meta_waypost_zone": instance.zone,
        "__meta_waypost_version": instance.version,
        "__meta_waypost_health": record.health,
        "__meta_waypost_suspect": "true" if record.suspect else "false",
    }

    if scheme := scheme_of(instance):
        labels["__meta_waypost_scheme"] = scheme
    if record.site:
        labels["__meta_waypost_site"] = record.site
    if instance.tags:
        # Add leading and trailing commas, so that a relabeling rule can match any tag with the
        # pattern ",tag,".
        labels["__meta_waypost_tags"] = f",{','.join(instance.tags)},"

    for tag in instance.tags:
        labels.setdefault(f"__meta_waypost_tag_{_in_label(tag)}", "true")
    for name, port in sorted(instance.ports.items()):
        labels.setdefault(f"__meta_waypost_port_{_in_label(name)}", str(port))
    for key, value in sorted(instance.meta.items()):
        labels.setdefault(f"__meta_waypost_meta_{_in_label(key)}", value)

    return Group([address_of(instance)], labels)


def address_of(instance: Instance) -> str:
    """Return the host and port that Prometheus should scrape."""
    port = instance.ports.get(METRICS_PORT) or destination_of(instance, "").port
    return join_host_port(instance.host, port)


def _in_label(name: str) -> str:
    return _NOT_IN_LABELS.sub("_", name)
