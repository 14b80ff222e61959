"""Explain why services and instances are unhealthy, with the output of failing checks."""

from collections.abc import AsyncGenerator
from itertools import chain
from typing import Final

from waypost._base.protocol.health_checks import SEVERITIES
from waypost._base.protocol.json_views import reason_of
from waypost._base.protocol.native.diagnostics import Failure, ServiceHealth
from waypost._base.protocol.reports.statuses import CANCELED, CONNECT, RESET, TIMEOUT
from waypost._server.catalog.state import Crash
from waypost._server.features.traffic.instance_faults import InstanceFault
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.problems import listed
from waypost.model import Instance, Record, ServiceName

# The states that indicate a fault, the worst first. Starting and draining are part of a deployment.
FAILING: Final = ("critical", "suspect", "warning")

# The length of a check's output in a list. The instance's own checks have the full text.
OUTPUT_CHARS_MAX: Final = 300

_STATUS_TEXTS: Final = {
    CONNECT: "callers cannot connect",
    RESET: "connections break",
    TIMEOUT: "no response in time",
    CANCELED: "callers stop waiting",
}


def explain(health: ServiceHealth, crash: Crash | None) -> str:
    """Explain a service's state by its instance counts, or return "" if they show no fault."""
    if health.state == "registered":
        return "No health check or reported response shows whether the service works."

    is_complete = health.pickable >= max(health.instances, 1) and not health.is_below_minimum
    if health.state == "healthy" or is_complete:
        return ""

    if health.instances:
        counts = ", ".join(f"{count} {state}" for state, count in health.by_health.items())
        usable = f"Usable instances: {health.pickable} of {health.instances} ({counts})."
        if health.zero_weight:
            usable += f" Instances with a weight of 0 get no calls ({health.zero_weight})."
        minimum = f"The declared minimum is {health.min_instances}."
        return f"{usable} {minimum}" if health.is_below_minimum else usable

    if crash is not None:
        return f"The last instance, {crash.id}, was removed ({crash.why})."
    if health.cause == "crashed":
        return "The service has no instances, because they fail to start."
    if health.cause == "called":
        return "The service has no instances, but clients are calling it."
    if health.cause == "declared":
        return "The service is declared, but has no instances."
    return "The service has no instances, and needs none."


def explain_rejected(health: ServiceHealth) -> str:
    """Explain why usable instances do not meet the minimum, or return "" if none is rejected."""
    if not (health.rejected and health.is_below_minimum):
        return ""
    return f"Instances of a rejected version do not count ({health.rejected}). Replace them."


def located(instance: Instance) -> str:
    """Name an instance and its machine, at the start of a sentence."""
    return f"Instance {instance.id} on {instance.node or instance.host}"


def explain_fault(instance: Instance, fault: InstanceFault) -> str:
    if fault.kind == "slow":
        return f"{located(instance)} is much slower than the others (over {fault.detail})."
    if fault.kind == "no response":
        return f"{located(instance)} did not respond to its latest call."
    if fault.kind == "blocked":
        return f"{located(instance)} does not respond to some of its callers."
    share, status = _share_and_status(fault)
    return f"{located(instance)} fails {share} of its calls ({status})."


def explain_common_fault(fault: InstanceFault) -> str:
    """Describe failures that no instance is to blame for."""
    share, status = _share_and_status(fault)
    return f"The service fails {share} of its calls ({status}), and no instance stands out."


def _share_and_status(fault: InstanceFault) -> tuple[str, str]:
    status = _STATUS_TEXTS.get(fault.detail, f"status {fault.detail}")
    return "some" if fault.kind == "flaky" else "many", status


def explain_dependencies(names: list[ServiceName]) -> str:
    """Point to the failing services that a service calls, or return "" if there are none."""
    return f"The cause may be a failing dependency: {listed(names)}." if names else ""


async def failures_of(catalog: CatalogReader, service: ServiceName) -> AsyncGenerator[Failure]:
    """Yield a failure for each unhealthy instance of a service.

    ``catalog`` must be the principal's view, which hides the output of protected checks.
    """
    async for record in cooperatively(catalog.records(service)):
        if _state_of(record) in FAILING:
            yield _failure_of(catalog, record)


async def worst_failure(catalog: CatalogReader, health: ServiceHealth) -> Failure | None:
    """Return the failure of a service's least healthy instance, or None if there is none."""
    state = next((state for state in FAILING if state in health.by_health), None)
    # Failing calls and recent crashes weigh more than a warning.
    if state in (None, "warning") and health.faulty and health.instances:
        return Failure(health.faulty[0], health.why, "")
    if state is None:
        return None

    # The faulty instances come first, because another may be critical only for maintenance.
    faulty = [catalog.find(health.service, instance_id) for instance_id in health.faulty]
    async for record in cooperatively(chain(faulty, catalog.records(health.service))):
        if record is not None and _state_of(record) == state:
            return _failure_of(catalog, record)
    return None


def _state_of(record: Record) -> str:
    return "suspect" if record.suspect else record.health


def _failure_of(catalog: CatalogReader, record: Record) -> Failure:
    instance = record.instance
    checks = catalog.checks
    states = (*checks.own((instance.service, instance.id)), *checks.of_node(instance.node))
    worst = max(states, key=lambda state: SEVERITIES[state.status], default=None)
    output = worst.output if worst and worst.status != "passing" else ""
    return Failure(instance.id, reason_of(record), output[:OUTPUT_CHARS_MAX])
