"""Explain why instances are unhealthy, with the output of their failing checks."""

from collections.abc import AsyncGenerator
from typing import Final

from waypost._protocol.diagnostics import Failure
from waypost._protocol.health_checks import SEVERITIES
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import cooperatively
from waypost.model import ServiceName

FAILING: Final = frozenset(("warning", "critical", "suspect"))
"""The states that indicate a fault. Starting and draining are part of a normal deployment."""
OUTPUT_CHARS_MAX: Final = 300
"""The length of a check's output in a list. The instance's own checks have the full text."""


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
            yield Failure(instance.id, record.why, output[:OUTPUT_CHARS_MAX])
