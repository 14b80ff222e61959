"""Explain why services and instances are unhealthy, with the output of failing checks."""

from collections.abc import AsyncGenerator
from typing import Final

from waypost._protocol.diagnostics import Failure, ServiceHealth
from waypost._protocol.health_checks import SEVERITIES
from waypost._protocol.json_views import reason_of
from waypost._server.catalog.state import Crash
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import cooperatively
from waypost.model import ServiceName

FAILING: Final = frozenset(("warning", "critical", "suspect"))
"""The states that indicate a fault. Starting and draining are part of a normal deployment."""
OUTPUT_CHARS_MAX: Final = 300
"""The length of a check's output in a list. The instance's own checks have the full text."""


def explain(health: ServiceHealth, crash: Crash | None) -> str:
    """Return the reason for a service's state, or "" if the service is healthy."""
    if health.state == "healthy":
        return ""
    if health.instances:
        counts = ", ".join(f"{count} {state}" for state, count in health.by_health.items())
        usable = f"Usable instances: {health.pickable} of {health.instances} ({counts})."
        is_short = health.pickable < (health.min_instances or 0)
        return f"{usable} The declared minimum is {health.min_instances}." if is_short else usable
    if crash is not None:
        return f"The last instance, {crash.id}, was removed ({crash.why})."
    if health.cause == "called":
        return "The service has no instances, but clients are calling it."
    if health.cause == "declared":
        return "The service is declared, but has no instances."
    return "The service has no instances, and needs none."


async def failures_of(
    catalog: CatalogReader, service: ServiceName
) -> AsyncGenerator[Failure, None]:
    """Yield a failure for each unhealthy instance of a service.

    ``catalog`` must be the principal's view, which hides the output of protected checks.
    """
    checks = catalog.checks
    async for record in cooperatively(catalog.records(service)):
        if record.suspect or record.health in FAILING:
            instance = record.instance
            states = (*checks.own((service, instance.id)), *checks.of_node(instance.node))
            worst = max(states, key=lambda state: SEVERITIES[state.status], default=None)
            output = worst.output if worst and worst.status != "passing" else ""
            yield Failure(instance.id, reason_of(record), output[:OUTPUT_CHARS_MAX])
