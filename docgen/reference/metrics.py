"""The reference of the Prometheus metrics."""

from collections.abc import Iterator

from docgen.reference.markdown import code, codes, prose, table
from waypost._base.extensions import extensions, load
from waypost._server.features.traffic.views import EXPORTED_MAX
from waypost._server.registry.metrics import GROUPS, SERVICES_MAX


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Metrics"
    yield (
        "Every node serves these Prometheus metrics at `/metrics` on its HTTP port. A secured "
        "registry needs a token, and reports only the services that the token may see. The "
        "metrics of an API or of other sites are present if that feature is enabled. The "
        "[runbook](runbook.md) explains each `kind` of `waypost_problems`."
    )
    yield (
        "The `waypost_service_` metrics cover every service that is down or degraded, and healthy "
        f"ones up to a total of {SERVICES_MAX}. The "
        f"`waypost_traffic_` metrics cover up to {EXPORTED_MAX:,} versions. The "
        f"`waypost_rollout_` metrics cover {SERVICES_MAX} rollouts, the active ones first, and "
        "all problems. They are "
        "the same on every node, except for the notifications. Each node counts the "
        "traffic of its own clients, so add up the counters of all nodes and "
        "[sources](traffic.md#the-sources)."
    )
    others = {
        f"{each.title} API": load(name, each.metrics)
        for name, each in extensions().items()
        if each.metrics
    }
    for title, group in (GROUPS | others).items():
        yield f"## {title}"
        yield table(
            ("Metric", "Type", "Labels", "Meaning"),
            ((code(each.name), each.kind, codes(each.labels), prose(each.help)) for each in group),
        )
