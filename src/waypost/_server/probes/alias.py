"""Evaluate alias checks, which mirror the health of another instance.

An alias check ignores the target's node checks if both instances are on the same node, because node
checks already apply to every instance on that node.
"""

import contextlib

from waypost._protocol.health_checks import Check, CheckState, CheckStatus, worst
from waypost._server.catalog.state import Catalog
from waypost._server.probes.probe_result import ProbeResult
from waypost.errors import Invalid
from waypost.model import InstanceKey, validate_service


def target_of(check: Check) -> InstanceKey:
    """Return the service name and instance id that an alias check refers to.

    The instance does not have to exist.
    """
    service, _, instance_id = check.target.rpartition("/")
    with contextlib.suppress(Invalid):
        service = validate_service(service)
    return service, instance_id


def result_of_alias(catalog: Catalog, state: CheckState) -> ProbeResult:
    """Return the result of an alias check, based on the health of its target instance."""
    target, (service, instance_id) = state.check.target, target_of(state.check)
    record = (catalog.service(service) or {}).get(instance_id)
    if record is None:
        return ProbeResult("critical", f"Instance {target} is not registered.")
    health, held = record.health, catalog.checks.instances.get((service, instance_id))
    owner = (catalog.service(state.service) or {}).get(state.id)
    if held is not None and owner is not None and owner.instance.node == record.instance.node:
        health, _ = worst(held.declared, "", held.checks)
    status: CheckStatus = "critical"
    if health in ("passing", "warning") and not record.suspect:
        status = "passing" if health == "passing" else "warning"
    return ProbeResult(status, f"Instance {target} is {'suspect' if record.suspect else health}.")
